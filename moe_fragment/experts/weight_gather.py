"""Fetch expert weights from other clusters instead of sending tokens to them (`exchange: weights`).

This saves traffic when micro-batches are very large. The weights are fetched for every layer and micro-batch. Their
gradients return to the cluster that owns the expert, which keeps the master weights and optimizer state.

Weights are cut into equal chunks, called rows, so that the code that transfers tokens can carry them. A row is sent to
only one rank of each receiving cluster. The ranks of that cluster then all-gather their rows.

A failed transfer cannot deadlock the all-gather, because the ranks first agree on the number of rows. Missing rows are
filled with zeros, and the training step is discarded.

Tensor name suffixes: T tokens, K experts per token, E experts, N rows sent, M rows received, W row width.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
import torch.nn.functional as F

from moe_fragment.codecs import to_device
from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.fabric import Fabric
from moe_fragment.placement import Placement

_MAX_ROWS = 64
"""Maximum number of chunks per expert's weights. Chunking lets even a few experts use many parallel connections."""

Groups = tuple[dist.ProcessGroup, dist.ProcessGroup]
"""Process groups of a cluster's ranks that run the same layers: one for device tensors and one for CPU tensors."""


@dataclass(frozen=True)
class TransferPlan:
    """Describes the expert weights that this rank sends to and fetches from other clusters.

    A plan is valid only while the same clusters are connected.
    """

    row_N: torch.Tensor
    """Indices of the rows of this rank's expert weights to send, grouped by destination cluster."""
    address_N2: torch.Tensor
    """For each row to send, its expert id and its row index within that expert."""
    sent_C: list[int]
    fetched: int
    slot_E: torch.Tensor
    """Index of each expert among the fetched experts, or `fetched` for an expert that is not fetched."""
    host_slot_E: torch.Tensor

    def slots(self, ids_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Look up each token's selected experts in the list of experts fetched from other clusters.

        `ids_TK` holds global expert ids, with shape [tokens, top-k].

        Returns:
            The list index for each id, and the number of ids that were found. Local experts are not in the list, so
            they get the list's length as their index.
        """
        slots_TK = self.slot_E[ids_TK]
        return slots_TK, (slots_TK < self.fetched).sum().view(1)


class WeightGather:
    """Exchanges one layer's expert weights with other clusters.

    Args:
        held: the ids of the experts that this rank holds.
        shapes: the shape of each weight of a single expert, by parameter name.
        index: the decoder layer index.
        expert_parallel: whether the cluster's ranks divide its experts, so that this rank alone sends those in `held`.
    """

    def __init__(
        self,
        fabric: Fabric,
        placement: Placement,
        held: Sequence[int],
        shapes: Mapping[str, torch.Size],
        groups: Groups,
        *,
        index: int,
        expert_parallel: bool,
    ) -> None:
        self._fabric = fabric
        self._placement = placement
        self._held = held
        self._shapes = shapes
        self._index = index
        self._expert_parallel = expert_parallel
        self._group, self._host_group = groups
        self._rows = math.gcd(_MAX_ROWS, *(shape.numel() for shape in shapes.values()))
        self._widths = [shape.numel() // self._rows for shape in shapes.values()]
        self._plans: dict[tuple[int, ...], TransferPlan] = {}

    def plan(self, present: tuple[int, ...], owner_E: torch.Tensor, device: torch.device) -> TransferPlan:
        """Return the transfers among the `present` clusters. `owner_E` is the cluster that serves each expert."""
        if present not in self._plans:
            rows = [self._rows_for(cluster, present) for cluster in range(self._fabric.clusters)]
            row_N = torch.tensor([row for cluster_rows in rows for row in cluster_rows], dtype=torch.int64)
            expert_N = torch.tensor(self._held, dtype=torch.int64)[row_N // self._rows]
            remote_E = owner_E != self._fabric.cluster
            fetched = int(remote_E.sum())
            slot_E = torch.where(remote_E, remote_E.cumsum(0) - 1, fetched)
            address_N2 = torch.stack([expert_N, row_N % self._rows], 1)
            self._plans[present] = TransferPlan(
                row_N.to(device), address_N2.to(device), [*map(len, rows)], fetched, slot_E.to(device), slot_E
            )
        return self._plans[present]

    def _rows_for(self, cluster: int, present: tuple[int, ...]) -> list[int]:
        """Return the indices of the weight chunks that this rank sends to `cluster`.

        This rank's expert weights are cut into equal chunks, numbered consecutively. Only experts that `cluster` lacks
        are sent. If several connected clusters hold such an expert, the cluster with the lowest index sends it.
        """
        rows: list[int] = []
        for slot, expert in enumerate(self._held if cluster in present else ()):
            holders = {*self._placement.holders(self._index, expert)} & {*present}
            if cluster not in holders and min(holders) == self._fabric.cluster:
                rows += range(slot * self._rows, (slot + 1) * self._rows)
        return rows if self._expert_parallel else rows[self._group.rank() :: self._group.size()]

    def send(
        self,
        plan: TransferPlan,
        module: Any,
        like: torch.Tensor,
        new_exchange: Callable[[torch.Tensor, torch.Tensor], Exchange],
    ) -> tuple[Exchange, torch.Tensor]:
        """Start sending this rank's expert weights to the clusters that lack them.

        The weights are cast to `like.dtype`. Returns an `Exchange` that tracks the transfer, and a tensor that links
        the transfer into the autograd graph. Pass both to `receive` to finish the transfer.
        """
        parts = [
            getattr(module, name).reshape(-1, width).index_select(0, plan.row_N)
            for name, width in zip(self._shapes, self._widths, strict=True)
        ]
        rows_NW = torch.cat(parts, 1).to(like.dtype)
        # Dummy routing weights. They require grad so that a rank with nothing to train still joins backward.
        unused_N2 = like.new_zeros(len(rows_NW), 2).requires_grad_()
        exchange = new_exchange(rows_NW, unused_N2)
        return exchange, exchange.token_dispatch(rows_NW, plan.address_N2, unused_N2, plan.sent_C)

    def receive(
        self, plan: TransferPlan, module: Any, exchange: Exchange, ticket: torch.Tensor
    ) -> tuple[Any, torch.Tensor]:
        """Wait for the expert weights from other clusters.

        `exchange` and `ticket` are the two values that `send` returned.

        Returns:
            A copy of `module` that holds the fetched experts, and a zero scalar to add to the layer's output.
            Backpropagating through the scalar triggers the exchange of weight gradients. Every rank must join that
            exchange, even a rank that fetched no experts.
        """
        rows_MW, address_M2, unused_M2 = exchange.dispatched_rows(ticket)
        index_M = plan.host_slot_E[address_M2[:, 0]] * self._rows + address_M2[:, 1]
        total = plan.fetched * self._rows
        if total and self._group.size() > 1:
            rows_MW, index_M = self._gather(rows_MW, index_M, total)
        gathered = rows_MW.new_zeros(total + 1, rows_MW.shape[1])
        gathered = gathered.index_put((to_device(index_M, gathered.device),), rows_MW)[:total]
        replica = copy.copy(module)
        replica.num_experts = plan.fetched
        for (name, shape), part in zip(self._shapes.items(), gathered.split(self._widths, 1), strict=True):
            replica.__dict__[name] = part.contiguous().view(plan.fetched, *shape)
        return replica, unused_M2.sum()

    def _gather(
        self, rows_MW: torch.Tensor, index_M: torch.Tensor, padding_index: int
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """All-gather the chunks of expert weights that this cluster's ranks received from other clusters.

        Ranks may have received different numbers of chunks, so each rank first pads its input.

        Args:
            rows_MW: the chunks that this rank received, one per row.
            index_M: the position of each chunk in the reassembled weights.
            padding_index: the position to give to padding chunks.

        Returns:
            The chunks of all ranks and their positions, including the padding.
        """
        longest = torch.tensor([max(1, len(index_M))])
        dist.all_reduce(longest, dist.ReduceOp.MAX, group=self._host_group)
        missing = int(longest) - len(index_M)
        return (
            _AllGather.apply(F.pad(rows_MW, (0, 0, 0, missing)), self._group),
            _AllGather.apply(F.pad(index_M, (0, missing), value=padding_index), self._host_group),
        )


class _AllGather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, shard: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
        ctx.group, ctx.shape = group, shard.shape
        gathered = shard.new_empty(group.size() * len(shard), *shard.shape[1:])
        dist.all_gather([*gathered.chunk(group.size())], shard.contiguous(), group=group)
        return gathered

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        shard = gradient.new_empty(ctx.shape)
        dist.reduce_scatter(shard, [*gradient.contiguous().chunk(ctx.group.size())], group=ctx.group)
        return shard, None
