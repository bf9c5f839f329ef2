"""Where the tokens of a text travel: from the routers' choice and a placement of the experts to clusters and trips.

Legend: L MoE layers, T tokens, K experts per token, C clusters.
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
class Journeys:
    """Journeys of the tokens of a text that begin and end in one cluster."""

    home: int
    """Index of that cluster."""
    cluster_LTK: npt.NDArray[np.int64]
    """Which cluster computes each chosen expert."""
    visited_LTC: npt.NDArray[np.bool_]
    """Whether a token uses any expert of a cluster."""

    @property
    def trips_LTC(self) -> npt.NDArray[np.bool_]:
        """Rows that cross the WAN: a token travels once to each other cluster, however many experts it uses there."""
        away = np.ones(self.visited_LTC.shape[-1], dtype=bool)
        away[self.home] = False
        return self.visited_LTC & away


def journeys(routed: RoutedText, placement: Placement, home: int, near: Sequence[int] = ()) -> Journeys:
    """Follow the tokens of a text.

    Args:
        routed: what the model's routers chose.
        placement: of the experts; replicated ones are used where they are nearest, as the expert path does.
        home: index of the cluster that reads the text.
        near: all clusters by distance from home; default by index.

    Raises:
        ViewError: the placement is not of this model.
    """
    if placement.num_experts != routed.num_experts or not set(routed.layers) <= set(placement.layers):
        raise ViewError(
            f"the placement is of another model: it places {placement.num_experts} experts in layers "
            f"{_some(tuple(placement.layers))}, this one has {routed.num_experts} in layers {_some(routed.layers)}"
        )
    serving_LE = np.array([placement.serving(layer, home, near) for layer in routed.layers])
    cluster_LTK = np.take_along_axis(serving_LE[:, None], routed.ids_LTK, axis=2)
    visited_LTC = (cluster_LTK[..., None] == np.arange(len(placement.clusters))).any(axis=2)
    return Journeys(home=home, cluster_LTK=cluster_LTK, visited_LTC=visited_LTC)


def _some(layers: Sequence[int]) -> str:
    return ", ".join(map(str, layers)) if len(layers) < 4 else f"{layers[0]} to {layers[-1]}"
