"""What the tokens of one MoE layer chose, and what of it crosses between clusters under a placement.

A token crosses once to each other cluster that has any of its experts, so it matters which experts it chose together. A
run log has that of a few tokens in each step, and the loads of all. Logs of earlier versions have the loads only: there
each (token, expert) pair counts for itself.

Legend: N tokens, K experts of each, E experts, C clusters.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from moe_fragment.observe.runlog import RunLog

Ints = npt.NDArray[np.int64]
Floats = npt.NDArray[np.float64]
Bools = npt.NDArray[np.bool_]
_MAX_TOKENS = 8192
"""Tokens of a layer that are looked at."""


@dataclass(frozen=True, kw_only=True)
class RoutingSample:
    """Some tokens of a layer."""

    source_N: Ints
    """The cluster that read each."""
    ids_NK: Ints
    """The experts it chose."""
    weight_N: Floats
    """How many tokens of a step it stands for."""
    grain_N: Floats
    """What one more observation would add to that: how far chance may move it."""
    clusters: int
    experts: int
    together: bool = True
    """Whether it is known what each token chose together; otherwise each of its choices stands alone."""

    @staticmethod
    def of(log: RunLog, layer: int, steps: Ints) -> RoutingSample:
        """Those of MoE layer `layer` in some steps."""
        load_CE = log.load(layer, steps).mean(axis=0, dtype=np.float64)
        chosen_CTK = np.moveaxis(log.chosen(layer, steps), 1, 0)
        clusters, experts = load_CE.shape
        top_k = chosen_CTK.shape[-1]
        chosen_CTK = chosen_CTK.reshape(clusters, len(steps) * chosen_CTK.shape[-2], top_k)
        seen_CT: Bools = np.asarray((chosen_CTK >= 0).all(axis=-1))
        source_N, place_N = np.nonzero(seen_CT)
        silent_C = np.bincount(source_N, minlength=clusters) == 0
        if not top_k or (load_CE[silent_C] > 0).any():
            return RoutingSample(
                source_N=np.repeat(np.arange(clusters), experts),
                ids_NK=np.tile(np.arange(experts), clusters)[:, None],
                weight_N=load_CE.ravel(),
                grain_N=np.full(load_CE.size, 1 / len(steps)),
                clusters=clusters,
                experts=experts,
                together=False,
            )
        if len(source_N) > _MAX_TOKENS:
            some = np.linspace(0, len(source_N) - 1, _MAX_TOKENS).astype(np.int64)
            source_N, place_N = source_N[some], place_N[some]
        tokens_C = load_CE.sum(axis=1) / top_k
        seen_C = np.maximum(np.bincount(source_N, minlength=clusters), 1)
        weight_N = (tokens_C / seen_C)[source_N]
        return RoutingSample(
            source_N=source_N,
            ids_NK=chosen_CTK[source_N, place_N],
            weight_N=weight_N,
            grain_N=weight_N,
            clusters=clusters,
            experts=experts,
        )

    def load(self) -> Floats:
        """Pairs of a step that each expert computes, [E]."""
        return self.per_expert(np.broadcast_to(self.weight_N[:, None], self.ids_NK.shape))

    def per_expert(self, values_NK: Floats) -> Floats:
        """Sum of a value of each choice over those of the same expert, [E]."""
        return _sums(self.ids_NK, values_NK, self.experts)

    def counts(self, served_NK: Ints) -> Ints:
        """How many of each token's experts are in each cluster, [N, C], if these clusters serve its choices."""
        places_NK = np.arange(len(served_NK))[:, None] * self.clusters + served_NK
        found = np.bincount(places_NK.ravel(), minlength=len(served_NK) * self.clusters)
        return found.reshape(-1, self.clusters)

    def visits(self, serving_CE: Ints) -> Floats:
        """Visits of a step's tokens to clusters, their own included, by who read them, [C, C].

        Args:
            serving_CE: by reading cluster and expert, the cluster that serves it.
        """
        touched_NC = self.counts(serving_CE[self.source_N[:, None], self.ids_NK]) > 0
        found_CC = np.zeros((self.clusters, self.clusters))
        np.add.at(found_CC, self.source_N, touched_NC * self.weight_N[:, None])
        return found_CC

    def trips(self, serving_CE: Ints) -> Ints:
        """How many other clusters each token visits, [N]."""
        touched_NC = self.counts(serving_CE[self.source_N[:, None], self.ids_NK]) > 0
        return np.asarray(touched_NC.sum(axis=1) - touched_NC[np.arange(len(touched_NC)), self.source_N])

    def crossing(self, serving_CE: Ints) -> float:
        """How many trips all tokens of a step take."""
        return float((self.weight_N * self.trips(serving_CE)).sum())

    def work(self, serving_CE: Ints) -> Floats:
        """Pairs of a step that each cluster computes, [C]."""
        served_NK = serving_CE[self.source_N[:, None], self.ids_NK]
        pairs_NK = np.broadcast_to(self.weight_N[:, None], served_NK.shape)
        return _sums(served_NK, pairs_NK, self.clusters)


def _sums(places: Ints, values: Floats, count: int) -> Floats:
    """Sum of the values that belong to each of so many places."""
    return np.asarray(np.bincount(places.ravel(), values.ravel(), minlength=count), dtype=np.float64)
