"""Maps the routing decisions for a text to the clusters that compute each token, given an expert placement.

Shape symbols in this module: L MoE layers, T tokens, K experts per token, C clusters.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from moe_fragment.observe.text_routing import RoutedText
from moe_fragment.placement import Placement
from moe_fragment.viz.errors import ViewError


@dataclass(frozen=True, kw_only=True)
class TokenRoutes:
    """The clusters to which each token of a text is dispatched."""

    home: int
    """Index of the cluster on which the tokens originate."""
    cluster_LTK: npt.NDArray[np.int64]
    """Index of the cluster that computes each selected expert."""
    visited_LTC: npt.NDArray[np.bool_]
    """Whether a token uses any expert of a cluster."""

    @property
    def transfers_LTC(self) -> npt.NDArray[np.bool_]:
        """A [layers, tokens, clusters] mask that is True where a token is sent to a remote cluster.

        A token is sent to a cluster once per layer, however many experts it uses there.
        """
        remote = np.ones(self.visited_LTC.shape[-1], dtype=bool)
        remote[self.home] = False
        return self.visited_LTC & remote


def trace_routes(
    routed: RoutedText, placement: Placement, home: int, near: Sequence[int] = ()
) -> TokenRoutes:
    """Determine which clusters process each token of a text.

    `routed` gives the experts that each token selected. If several clusters hold an expert, the cluster nearest to
    `home` runs it, as in training.

    Args:
        home: index of the cluster on which the tokens originate.
        near: all cluster indices by distance from `home`; defaults to index order.

    Raises:
        ViewError: if the placement does not match the model.
    """
    if placement.num_experts != routed.num_experts or not set(routed.layers) <= set(placement.layers):
        raise ViewError(
            f"the placement does not match the model: it places {placement.num_experts} experts in layers "
            f"{_format_layers(tuple(placement.layers))}, but the model has {routed.num_experts} in layers "
            f"{_format_layers(routed.layers)}"
        )
    serving_LE = np.array([placement.serving(layer, home, near) for layer in routed.layers])
    cluster_LTK = np.take_along_axis(serving_LE[:, None], routed.ids_LTK, axis=2)
    visited_LTC = (cluster_LTK[..., None] == np.arange(len(placement.clusters))).any(axis=2)
    return TokenRoutes(home=home, cluster_LTK=cluster_LTK, visited_LTC=visited_LTC)


def _format_layers(layers: Sequence[int]) -> str:
    return ", ".join(map(str, layers)) if len(layers) < 4 else f"{layers[0]} to {layers[-1]}"
