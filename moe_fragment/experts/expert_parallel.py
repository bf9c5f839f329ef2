"""Expert parallelism within a cluster: each of the cluster's experts lives on one of its ranks.

A token is sent once to every rank that holds any of its selected experts. Each of these ranks returns the weighted sum
of its experts' outputs. Tokens from other clusters are handled in the same way. Communication is not overlapped with
computation, because the local network is fast.

A slot is an expert's index within the cluster. One extra slot stands for all experts on other clusters.

Shape suffixes: T tokens, K experts per token, D model width, S slots, R ranks, N token copies sent, M token copies
received.
"""

from __future__ import annotations

from collections.abc import Sequence
from fractions import Fraction
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist

from moe_fragment.codecs import RowLayout
from moe_fragment.experts.dispatcher import ClusterDispatcher, LocalDispatcher, RoutedTokens
from moe_fragment.experts.grouped_mlp import PostponedOutputs
from moe_fragment.experts.permutation import add_rows, group_rows, occurrences, wanted_rows
from moe_fragment.fabric import WaitClock
from moe_fragment.placement.policies import apportion

SLOT_DTYPE = torch.int16


class ExpertParallel:
    """Shards a cluster's experts over its ranks in consecutive blocks.

    Args:
        rank: This rank's index within the cluster.
        shares: Positive relative block size of each rank. Every rank gets an expert if there are enough.
        group: Process group of the cluster's ranks. None selects the default group.
        control: Group of the same ranks for CPU tensors. Defaults to `group`.
    """

    def __init__(
        self,
        rank: int,
        shares: Sequence[float],
        group: dist.ProcessGroup | None = None,
        control: dist.ProcessGroup | None = None,
    ) -> None:
        self.rank = rank
        self.shares = tuple(map(Fraction, shares))
        self.group = group
        self.control = group if control is None else control

    def counts(self, experts: int) -> list[int]:
        """Return how many of a layer's `experts` each rank holds."""
        return apportion(experts, self.shares)

    def own(self, experts: Sequence[int]) -> tuple[int, ...]:
        """Return the ids of the experts that this rank holds.

        `experts` lists the ids of all experts that the cluster holds in one layer.
        """
        bounds = [0, *accumulate(self.counts(len(experts)))]
        return tuple(experts[bounds[self.rank] : bounds[self.rank + 1]])


def cluster_dispatcher(parallel: ExpertParallel | None, experts: int, clock: WaitClock) -> ClusterDispatcher:
    """Return the dispatcher for `experts` experts that a cluster holds on every rank, or divides as `parallel` says."""
    return (
        LocalDispatcher(experts) if parallel is None else ExpertParallelDispatcher(parallel, experts, clock)
    )


class ExpertParallelDispatcher:
    """Sends the tokens of one MoE layer to the ranks of this cluster that hold their experts.

    The time spent waiting for other ranks is added to `clock`.
    """

    needs_counts = True

    def __init__(self, parallel: ExpertParallel, experts: int, clock: WaitClock) -> None:
        self._parallel = parallel
        self._clock = clock
        self.ranks = len(parallel.shares)
        self.num_counts = 2 * self.ranks
        counts = parallel.counts(experts)
        self._local = LocalDispatcher(counts[parallel.rank])
        first = sum(counts[: parallel.rank])
        self._rank_S = torch.tensor(
            [rank for rank, count in enumerate(counts) for _ in range(count)] + [self.ranks]
        )
        slots_S = torch.arange(experts + 1) - first
        self._slot_S = torch.where(self._rank_S == parallel.rank, slots_S, counts[parallel.rank])
        self._tables = {self._rank_S.device: (self._rank_S, self._slot_S)}

    def _tables_on(self, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
        if device not in self._tables:
            self._tables[device] = self._rank_S.to(device), self._slot_S.to(device)
        return self._tables[device]

    def count(self, experts_TK: torch.Tensor) -> torch.Tensor:
        """Count the work that this rank's tokens create for each rank of the cluster.

        The first half of the result counts the tokens sent to each rank. The second half counts the token-expert pairs
        that each rank computes.
        """
        rank_TK = self._tables_on(experts_TK.device)[0][experts_TK]
        rows_R = wanted_rows(rank_TK, self.ranks + 1, skip=self.ranks).sum(1)[: self.ranks]
        return torch.cat([rows_R, occurrences(rank_TK, self.ranks + 1)[: self.ranks]])

    def __call__(self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs) -> torch.Tensor:
        hidden_TD, slots_TK, weights_TK, counts = tokens
        assert counts is not None
        rank_S, slot_S = self._tables_on(slots_TK.device)
        rank_TK = rank_S[slots_TK]
        wanted_RT = wanted_rows(rank_TK, self.ranks + 1, skip=self.ranks)
        token_N, served_NK = group_rows(wanted_RT, rank_TK, sum(counts[: self.ranks]))
        slots_NK = torch.where(served_NK, slots_TK[token_N], len(slot_S) - 1)
        splits = _Splits(self._parallel, counts, token_N, self._clock)
        rows_MD, weights_MK, slots_MK = _DispatchRows.apply(
            hidden_TD.index_select(0, token_N),
            weights_TK.index_select(0, token_N),
            slots_NK,
            splits,
        )
        received = RoutedTokens(rows_MD, slot_S[slots_MK.long()], weights_MK, [splits.pairs])
        outputs = PostponedOutputs()  # The all-to-all needs them now.
        sums_MD = self._local(module, received, outputs)
        outputs.compute()
        return _CombineRows.apply(sums_MD, len(hidden_TD), splits)


class _Splits:
    """The number of tokens that this rank sends to and receives from each rank of its cluster.

    These are the split sizes of an all-to-all. The constructor is a collective call: the ranks exchange their counts.
    """

    def __init__(
        self,
        parallel: ExpertParallel,
        counts: Sequence[int],
        token_N: torch.Tensor,
        clock: WaitClock,
    ) -> None:
        self.token_N = token_N
        self.group = parallel.group
        self.clock = clock
        sent_R2 = torch.tensor(counts).view(2, -1).t().contiguous()
        received_R2 = torch.empty_like(sent_R2)
        with clock.waiting(local=True):
            dist.all_to_all_single(received_R2, sent_R2, group=parallel.control)
        self.sent_R: list[int] = sent_R2[:, 0].tolist()
        self.received_R: list[int] = received_R2[:, 0].tolist()
        self.pairs = int(received_R2[:, 1].sum())
        """Number of received token-expert pairs whose expert is on this rank."""

    def dispatch(self, *parts: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Send per-token tensors to the experts' ranks in one all-to-all, and return the tensors received."""
        return self._all_to_all(parts, self.sent_R, self.received_R)

    def combine(self, *parts: torch.Tensor) -> tuple[torch.Tensor, ...]:
        """Send per-token results back to the tokens' ranks in one all-to-all, and return the tensors received."""
        return self._all_to_all(parts, self.received_R, self.sent_R)

    def _all_to_all(
        self, parts: Sequence[torch.Tensor], sent: list[int], received: list[int]
    ) -> tuple[torch.Tensor, ...]:
        layout = RowLayout(tuple((part.shape[1], part.dtype) for part in parts))
        packed = layout.join(*parts)
        moved = packed.new_empty(sum(received), layout.row_bytes)
        with self.clock.waiting(local=True):
            dist.all_to_all_single(moved, packed, received, sent, group=self.group)
        return layout.split(moved)


class _DispatchRows(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, rows_ND: torch.Tensor, weights_NK: torch.Tensor, slots_NK: torch.Tensor, splits: _Splits
    ) -> Any:
        ctx.splits = splits
        rows_MD, weights_MK, slots_MK = splits.dispatch(rows_ND, weights_NK, slots_NK.to(SLOT_DTYPE))
        ctx.mark_non_differentiable(slots_MK)
        return rows_MD, weights_MK, slots_MK

    @staticmethod
    def backward(ctx: Any, grad_rows_MD: torch.Tensor, grad_weights_MK: torch.Tensor, _slots: Any) -> Any:
        grad_rows_ND, grad_weights_NK = ctx.splits.combine(grad_rows_MD, grad_weights_MK)
        return grad_rows_ND, grad_weights_NK, None, None


class _CombineRows(torch.autograd.Function):
    """Sends expert outputs back to each token's rank within the cluster, and sums them per token.

    No tensors are saved for the backward pass, so activation checkpointing need not repeat this all-to-all.
    """

    @staticmethod
    def forward(ctx: Any, sums_MD: torch.Tensor, tokens: int, splits: _Splits) -> torch.Tensor:
        ctx.splits = splits
        (rows_ND,) = splits.combine(sums_MD)
        total_TD = rows_ND.new_zeros(tokens, rows_ND.shape[1])
        add_rows(total_TD, splits.token_N, rows_ND, splits.sent_R)
        return total_TD

    @staticmethod
    def backward(ctx: Any, grad_TD: torch.Tensor) -> Any:
        (grad_MD,) = ctx.splits.dispatch(grad_TD.index_select(0, ctx.splits.token_N))
        return grad_MD, None, None
