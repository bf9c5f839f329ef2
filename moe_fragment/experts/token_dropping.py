"""Token dropping, which saves traffic by not sending a token to clusters that matter little to it.

Each remote cluster has an importance between 0 and 1 for each token, called `value` in the code. The token skips
clusters whose importance is below their threshold, least important first. After each skip, importance is recomputed
relative to the token's remaining score or routing weight.

With the built-in FragmentMoe model, the token is rerouted to the next best experts on the clusters that it still uses.
Importance is the fraction of the top-K router score lost by rerouting.

With other models, the skipped experts are dropped and the remaining routing weights are rescaled. Importance is the
dropped fraction of the routing weight.

Shape symbols in this module: T tokens, K experts per token, E experts, C clusters, B histogram bins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from moe_fragment.codecs import to_device
from moe_fragment.experts.counts import replay_choice
from moe_fragment.experts.permutation import occurrences

BINS = 64
"""Number of bins in the histogram of how much routing weight or score each cross-cluster dispatch contributes."""
EDGES = tuple((edge / BINS) ** 2 for edge in range(BINS + 1))
"""Histogram bin edges for the fraction of routing weight or score that a token loses by skipping a remote cluster.

Bins are finer near 0, because most remote experts have a local alternative that is nearly as good.
"""


class TokenDropper:
    """Reduces cross-cluster traffic by letting tokens skip unimportant remote experts.

    A token skips a remote cluster if it loses only a small fraction of its routing weight or router score by doing so.
    Local experts are never dropped. One instance serves all layers of a rank.
    """

    def __init__(self, clusters: int, local_cluster: int) -> None:
        self._clusters, self._local_cluster = clusters, local_cluster
        self._threshold_C = torch.zeros(clusters)
        self._histogram: torch.Tensor | None = None

    def set_thresholds(self, thresholds: Sequence[float]) -> None:
        """Set one token dropping threshold per destination cluster.

        With a threshold of 0.1, a token skips the cluster if that costs less than 10% of the token's routing weight or
        router score. This call also resets the statistics in `histogram()`.
        """
        self._threshold_C = to_device(
            torch.tensor([*thresholds], dtype=torch.float32), self._threshold_C.device
        )
        self._histogram = None

    def histogram(self) -> torch.Tensor:
        """Return a histogram of how much tokens depend on each remote cluster.

        The result holds int64 token counts of shape [clusters, bins]. A token is binned by the fraction of its routing
        weight or router score that it would lose without the cluster. Both sent and dropped tokens are counted.
        """
        if self._histogram is None:
            return torch.zeros(self._clusters, BINS, dtype=torch.int64)
        return self._histogram[: self._clusters * BINS].view(self._clusters, BINS)

    @torch.no_grad()
    def drop_mask(self, owner_TK: torch.Tensor, weights_TK: torch.Tensor, *, counts: bool) -> torch.Tensor:
        """Return a [tokens, top_k] mask that is True for the selected experts to drop.

        A token drops all its experts on a remote cluster if their share of its routing weight is below that cluster's
        threshold.

        Args:
            owner_TK: The cluster that computes each selected expert.
            weights_TK: The routing weight of each selected expert.
            counts: Whether to record the shares in `self.histogram()`.
        """
        threshold_C = self._thresholds_on(owner_TK.device)
        part_TC = torch.zeros(len(owner_TK), self._clusters, device=owner_TK.device)
        part_TC.scatter_add_(1, owner_TK, weights_TK.detach().float())
        left_T = part_TC.sum(1)
        part_TC[:, self._local_cluster] = torch.inf  # Sorts last, so it is never dropped.
        part_TC, cluster_TC = part_TC.sort(dim=1)
        drop_TC = torch.zeros_like(part_TC, dtype=torch.bool)
        bins = []
        for part_T, cluster_T in zip(part_TC.t()[:-1], cluster_TC.t()[:-1], strict=True):
            value_T = part_T / left_T.clamp_min(torch.finfo(torch.float32).tiny)
            drop_T = (part_T > 0) & (value_T < threshold_C[cluster_T])
            drop_TC.scatter_(1, cluster_T[:, None], drop_T[:, None])
            left_T = left_T - part_T * drop_T
            bins.append(self._bins(cluster_T, value_T, part_T > 0))
        if counts:
            self._count(bins)
        return replay_choice(drop_TC.gather(1, owner_TK))

    @torch.no_grad()
    def choose(
        self,
        select: Callable[[torch.Tensor], torch.Tensor],
        choice_TE: torch.Tensor,
        scores_TE: torch.Tensor,
        owner_E: torch.Tensor,
        *,
        counts: bool,
    ) -> torch.Tensor:
        """Select each token's top-K experts while avoiding remote clusters that matter little to it.

        Avoiding a cluster means using the next best experts elsewhere, which loses a fraction of the token's total
        router score. The cluster is avoided if that fraction is below its threshold. The result holds expert ids of
        shape [tokens, K].

        Args:
            select: The router's top-K function, which maps selection scores to expert ids.
            choice_TE: Selection scores, -inf for excluded experts. At least K local experts must be eligible.
            scores_TE: Non-negative scores without the load-balancing bias, used to compute the lost fraction.
            owner_E: The cluster that computes each expert.
            counts: Whether to record the lost fractions in `self.histogram()`.
        """
        threshold_C = self._thresholds_on(owner_E.device)
        ids_TK = select(choice_TE)
        score_T = scores_TE.gather(1, ids_TK).sum(1)
        sent_TC = torch.zeros(len(ids_TK), self._clusters, dtype=torch.bool, device=owner_E.device)
        sent_TC.scatter_(1, owner_E[ids_TK], True)
        sent_TC[:, self._local_cluster] = True
        allowed_TC = sent_TC

        def select_among(allowed_TC: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            ids_TK = select(choice_TE.masked_fill(~allowed_TC[:, owner_E], -torch.inf))
            return ids_TK, scores_TE.gather(1, ids_TK).sum(1)

        bins = []
        for cluster_T in self._clusters_by_value(select_among, allowed_TC):
            left_TC = allowed_TC.scatter(1, cluster_T[:, None], False)
            others_TK, left_T = select_among(left_TC)
            # Clamped because a selection bias can prefer remote experts that score below the local ones.
            value_T = ((score_T - left_T) / score_T.clamp_min(torch.finfo(torch.float32).tiny)).clamp_min(0)
            sent_T = sent_TC.gather(1, cluster_T[:, None])[:, 0]
            drop_T = sent_T & (value_T < threshold_C[cluster_T])
            ids_TK = torch.where(drop_T[:, None], others_TK, ids_TK)
            allowed_TC = torch.where(drop_T[:, None], left_TC, allowed_TC)
            score_T = torch.where(drop_T, left_T, score_T)
            bins.append(self._bins(cluster_T, value_T, sent_T))
        if counts:
            self._count(bins)
        return replay_choice(ids_TK)

    def _clusters_by_value(
        self,
        select_among: Callable[[torch.Tensor], tuple[torch.Tensor, torch.Tensor]],
        allowed_TC: torch.Tensor,
    ) -> Sequence[torch.Tensor]:
        """Sort the remote clusters from least to most important, separately for each token.

        Importance is the router score that the token would lose without the cluster's experts. `result[i][t]` is the
        index of the `i`-th least important cluster for token `t`.
        """
        others = [cluster for cluster in range(self._clusters) if cluster != self._local_cluster]
        remote_TR = torch.cat(
            [torch.full_like(allowed_TC[:, :1], at, dtype=torch.int64) for at in others], dim=1
        )
        if len(others) == 1:
            return remote_TR.unbind(1)
        left_TR = torch.stack(
            [select_among(allowed_TC.scatter(1, at_T1, False))[1] for at_T1 in remote_TR.split(1, 1)], 1
        )
        return remote_TR.gather(1, left_TR.argsort(dim=1, descending=True)).unbind(1)

    def _thresholds_on(self, device: torch.device) -> torch.Tensor:
        if self._threshold_C.device != device:
            self._threshold_C = to_device(self._threshold_C, device)
        return self._threshold_C

    def _bins(self, cluster_T: torch.Tensor, value_T: torch.Tensor, sent_T: torch.Tensor) -> torch.Tensor:
        """Return each token's index into the flattened [clusters, bins] histogram.

        Args:
            cluster_T: Each token's destination cluster, which selects the histogram row.
            value_T: The fraction of routing weight or score lost by skipping that cluster, which selects the bin.
            sent_T: Whether the token was routed to that cluster. If not, its index is one past the histogram's end.
        """
        bin_T = cluster_T * BINS + (value_T.sqrt() * BINS).long().clamp_(0, BINS - 1)
        return torch.where(sent_T, bin_T, self._clusters * BINS)

    def _count(self, bins: Sequence[torch.Tensor]) -> None:
        if bins:
            counts = occurrences(torch.cat([*bins]), self._clusters * BINS + 1)
            self._histogram = counts if self._histogram is None else self._histogram + counts
