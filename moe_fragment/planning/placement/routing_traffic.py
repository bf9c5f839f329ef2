"""Estimates the cross-cluster traffic of one MoE layer from logged routing decisions.

A token is sent once to each remote cluster that holds any of its experts, so traffic depends on which experts are
selected together. Run logs record the top-k sets of a few tokens per step. Older logs have only expert loads; each
(token, expert) pair then counts separately.

Shape suffixes: N tokens, K experts per token, E experts, C clusters.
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
"""Maximum number of sampled tokens per layer."""


@dataclass(frozen=True, kw_only=True)
class RoutingSample:
    """A sample of tokens and the experts that they selected in one MoE layer.

    Each sampled token has a weight, which is the number of tokens per step that it represents.
    """

    source_N: Ints
    ids_NK: Ints
    """The experts that each token selected."""
    weight_N: Floats
    """The number of tokens per step that each sample represents."""
    grain_N: Floats
    """For each sample, how much one logged token adds to `weight_N`. Used to estimate the sampling error."""
    clusters: int
    experts: int
    together: bool = True
    """Whether samples are complete top-k sets rather than separate (token, expert) pairs."""

    @staticmethod
    def of(log: RunLog, layer: int, steps: Ints) -> RoutingSample:
        """Sample the routing decisions of MoE layer `layer` from the given steps of a run log."""
        load_CE = log.load(layer, steps).mean(axis=0, dtype=np.float64)[: len(log.members)]
        chosen_CTK = np.moveaxis(log.chosen(layer, steps), 1, 0)[: len(log.members)]
        clusters, experts = load_CE.shape
        top_k = chosen_CTK.shape[-1]
        chosen_CTK = chosen_CTK.reshape(clusters, len(steps) * chosen_CTK.shape[-2], top_k)
        seen_CT: Bools = np.asarray((chosen_CTK >= 0).all(axis=-1))
        source_N, index_N = np.nonzero(seen_CT)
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
            subset = np.linspace(0, len(source_N) - 1, _MAX_TOKENS).astype(np.int64)
            source_N, index_N = source_N[subset], index_N[subset]
        tokens_C = load_CE.sum(axis=1) / top_k
        seen_C = np.maximum(np.bincount(source_N, minlength=clusters), 1)
        weight_N = (tokens_C / seen_C)[source_N]
        return RoutingSample(
            source_N=source_N,
            ids_NK=chosen_CTK[source_N, index_N],
            weight_N=weight_N,
            grain_N=weight_N,
            clusters=clusters,
            experts=experts,
        )

    def load(self) -> Floats:
        """Return the tokens per step that each expert processes."""
        return self.per_expert(np.broadcast_to(self.weight_N[:, None], self.ids_NK.shape))

    def per_expert(self, values_NK: Floats) -> Floats:
        """Sum `values_NK` by expert.

        `values_NK[n, k]` is added to the total of the k-th expert that token n selected.
        """
        return _sums(self.ids_NK, values_NK, self.experts)

    def counts(self, served_NK: Ints) -> Ints:
        """Return how many of each token's selected experts run on each cluster, with shape [tokens, clusters].

        `served_NK[n, k]` is the cluster that runs the k-th expert of token n.
        """
        indices_NK = np.arange(len(served_NK))[:, None] * self.clusters + served_NK
        totals = np.bincount(indices_NK.ravel(), minlength=len(served_NK) * self.clusters)
        return totals.reshape(-1, self.clusters)

    def visits(self, serving_CE: Ints) -> Floats:
        """Return a matrix whose entry [i, j] is the number of tokens that cluster i sends to cluster j per step.

        The diagonal counts the tokens that use an expert of their own cluster.

        `serving_CE[source cluster, expert]` is the cluster that runs the expert for tokens from that source.
        """
        touched_NC = self.counts(serving_CE[self.source_N[:, None], self.ids_NK]) > 0
        visits_CC = np.zeros((self.clusters, self.clusters))
        np.add.at(visits_CC, self.source_N, touched_NC * self.weight_N[:, None])
        return visits_CC

    def fan_out(self, serving_CE: Ints) -> Ints:
        """Count the remote clusters to which each token is dispatched.

        `serving_CE[source cluster, expert]` is the cluster that runs the expert for tokens from that source.
        """
        touched_NC = self.counts(serving_CE[self.source_N[:, None], self.ids_NK]) > 0
        return np.asarray(touched_NC.sum(axis=1) - touched_NC[np.arange(len(touched_NC)), self.source_N])

    def crossing(self, serving_CE: Ints) -> float:
        """Return the number of tokens sent between clusters per step.

        A token counts once for each remote cluster that it is sent to.

        `serving_CE[source cluster, expert]` is the cluster that runs the expert for tokens from that source.
        """
        return float((self.weight_N * self.fan_out(serving_CE)).sum())

    def work(self, serving_CE: Ints) -> Floats:
        """Return the number of (token, expert) pairs per step that each cluster computes.

        `serving_CE[source cluster, expert]` is the cluster that runs the expert for tokens from that source.
        """
        served_NK = serving_CE[self.source_N[:, None], self.ids_NK]
        pairs_NK = np.broadcast_to(self.weight_N[:, None], served_NK.shape)
        return _sums(served_NK, pairs_NK, self.clusters)


def _sums(indices: Ints, values: Floats, count: int) -> Floats:
    """Sum `values` into `count` bins selected by `indices`."""
    return np.asarray(np.bincount(indices.ravel(), values.ravel(), minlength=count), dtype=np.float64)
