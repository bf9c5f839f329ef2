"""Trips that are not worth their bytes: tokens that leave out a cluster whose experts would add little to them.

A trip is one token's way to the experts of one other cluster. The one that is worth least is left out first, and what
the others are worth then follows from what is left.

* A router that can be asked again gives such a token the next best experts of the clusters that it still goes to. The
  worth of a trip is the part of the scores of all K experts that this loses.
* Of another router's choice the experts there are dropped, and the weights of the rest raised to what all had together.
  The worth is the part that they had in the weights.

Legend: T tokens, K experts per token, E experts, C clusters, B bins.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from moe_fragment.codecs import to_device
from moe_fragment.experts.counts import replayed
from moe_fragment.experts.permutation import occurrences

BINS = 64
"""Into which trips are sorted by worth."""
EDGES = tuple((edge / BINS) ** 2 for edge in range(BINS + 1))
"""Of these bins, from 0 to 1: most trips are worth little, where there are experts almost as good at home."""


class Thrift:
    """Of one rank, for all layers of its model.

    Args:
        clusters: C.
        own: index of this rank's cluster, where tokens always may use experts.
    """

    def __init__(self, clusters: int, own: int) -> None:
        self._clusters, self._own = clusters, own
        self._least_C = torch.zeros(clusters)
        self._found: torch.Tensor | None = None

    def ask_for(self, least: Sequence[float]) -> None:
        """From now on trips to each cluster have to be worth so much, at least; what was counted is forgotten."""
        self._least_C = to_device(torch.tensor([*least], dtype=torch.float32), self._least_C.device)
        self._found = None

    def worths(self) -> torch.Tensor:
        """How many trips there would have been, by cluster and worth, taken or not: int64 [C, B]."""
        if self._found is None:
            return torch.zeros(self._clusters, BINS, dtype=torch.int64)
        return self._found[: self._clusters * BINS].view(self._clusters, BINS)

    @torch.no_grad()
    def left_out(self, owner_TK: torch.Tensor, weights_TK: torch.Tensor, *, counts: bool) -> torch.Tensor:
        """Which of the chosen experts a token does without, bool [T, K].

        Args:
            owner_TK: the cluster of each.
            weights_TK: routing weights.
            counts: whether `worths` is to know of them.
        """
        least_C = self._least_on(owner_TK.device)
        part_TC = torch.zeros(len(owner_TK), self._clusters, device=owner_TK.device)
        part_TC.scatter_add_(1, owner_TK, weights_TK.detach().float())
        left_T = part_TC.sum(1)
        part_TC[:, self._own] = torch.inf  # the last one
        part_TC, cluster_TC = part_TC.sort(dim=1)
        out_TC = torch.zeros_like(part_TC, dtype=torch.bool)
        bins = []
        for part_T, cluster_T in zip(part_TC.t()[:-1], cluster_TC.t()[:-1], strict=True):
            worth_T = part_T / left_T.clamp_min(torch.finfo(torch.float32).tiny)
            out_T = (part_T > 0) & (worth_T < least_C[cluster_T])
            out_TC.scatter_(1, cluster_T[:, None], out_T[:, None])
            left_T = left_T - part_T * out_T
            bins.append(self._bins(cluster_T, worth_T, part_T > 0))
        if counts:
            self._count(bins)
        return replayed(out_TC.gather(1, owner_TK))

    @torch.no_grad()
    def choose(
        self,
        freely: Callable[[torch.Tensor], torch.Tensor],
        choice_TE: torch.Tensor,
        scores_TE: torch.Tensor,
        owner_E: torch.Tensor,
        *,
        counts: bool,
    ) -> torch.Tensor:
        """K experts for each token [T, K], without trips that are not worth it.

        Args:
            freely: the router's choice by such scores as the next ones.
            choice_TE: what experts are chosen by, -inf where one is ruled out; each token finds K in its own cluster.
            scores_TE: what they are worth, from 0.
            owner_E: the cluster of each.
            counts: whether `worths` is to know of the trips.
        """
        least_C = self._least_on(owner_E.device)
        ids_TK = freely(choice_TE)
        score_T = scores_TE.gather(1, ids_TK).sum(1)
        goes_TC = torch.zeros(len(ids_TK), self._clusters, dtype=torch.bool, device=owner_E.device)
        goes_TC.scatter_(1, owner_E[ids_TK], True)
        goes_TC[:, self._own] = True
        open_TC = goes_TC

        def among(open_TC: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
            ids_TK = freely(choice_TE.masked_fill(~open_TC[:, owner_E], -torch.inf))
            return ids_TK, scores_TE.gather(1, ids_TK).sum(1)

        bins = []
        for cluster_T in self._by_use(among, open_TC):
            left_TC = open_TC.scatter(1, cluster_T[:, None], False)
            others_TK, left_T = among(left_TC)
            # A selection bias may have chosen worse experts than there are at home.
            worth_T = ((score_T - left_T) / score_T.clamp_min(torch.finfo(torch.float32).tiny)).clamp_min(0)
            goes_T = goes_TC.gather(1, cluster_T[:, None])[:, 0]
            out_T = goes_T & (worth_T < least_C[cluster_T])
            ids_TK = torch.where(out_T[:, None], others_TK, ids_TK)
            open_TC = torch.where(out_T[:, None], left_TC, open_TC)
            score_T = torch.where(out_T, left_T, score_T)
            bins.append(self._bins(cluster_T, worth_T, goes_T))
        if counts:
            self._count(bins)
        return replayed(ids_TK)

    def _by_use(
        self, among: Callable[[torch.Tensor], tuple[torch.Tensor, torch.Tensor]], open_TC: torch.Tensor
    ) -> Sequence[torch.Tensor]:
        """The other clusters, each [T], in the order in which a token is to consider doing without them."""
        others = [cluster for cluster in range(self._clusters) if cluster != self._own]
        every_TR = torch.cat([torch.full_like(open_TC[:, :1], at, dtype=torch.int64) for at in others], dim=1)
        if len(others) == 1:
            return every_TR.unbind(1)
        left_TR = torch.stack(
            [among(open_TC.scatter(1, at_T1, False))[1] for at_T1 in every_TR.split(1, 1)], 1
        )
        return every_TR.gather(1, left_TR.argsort(dim=1, descending=True)).unbind(1)

    def _least_on(self, device: torch.device) -> torch.Tensor:
        if self._least_C.device != device:
            self._least_C = to_device(self._least_C, device)
        return self._least_C

    def _bins(self, cluster_T: torch.Tensor, worth_T: torch.Tensor, goes_T: torch.Tensor) -> torch.Tensor:
        """Where `worths` counts these trips; past its end where there is none."""
        bin_T = cluster_T * BINS + (worth_T.sqrt() * BINS).long().clamp_(0, BINS - 1)
        return torch.where(goes_T, bin_T, self._clusters * BINS)

    def _count(self, bins: Sequence[torch.Tensor]) -> None:
        if bins:
            found = occurrences(torch.cat([*bins]), self._clusters * BINS + 1)
            self._found = found if self._found is None else self._found + found
