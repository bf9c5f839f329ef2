"""Experts that come to their tokens (`exchange: weights`): fewer bytes where a micro-batch has very many tokens.

An expert stays pinned: one cluster has its master weights and moments. In each layer and micro-batch its weights go to
the clusters that lack it, cut into rows that take the way of dispatched tokens, and their gradients come back on it.
Each row crosses a link once: the ranks of a cluster send a part each, and hand each other what has come.

How it does not deadlock: ranks tell each other which rows they have before they gather them, so that they agree on
sizes also when an exchange has failed for some. What has not come is zero; the step is discarded.

Legend: T tokens, K experts per token, E experts, F of them fetched, N rows sent, M rows arrived, W numbers of a row.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
import torch.nn.functional as F

from moe_fragment.codecs import to_device
from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.placement import Placement

if TYPE_CHECKING:
    from moe_fragment.experts.dispatcher import ExpertPath

_MOST_ROWS = 64
"""Of one expert: enough for few experts to keep many rails busy."""

Groups = tuple[dist.ProcessGroup, dist.ProcessGroup]
"""The ranks of a cluster that run the same layers: where they train, and over host memory."""


@dataclass(frozen=True)
class _Errand:
    """What a rank sends and gets while the same clusters are present."""

    row_N: torch.Tensor
    """Rows of its own stacks, grouped by cluster."""
    address_N2: torch.Tensor
    """Expert, and which of its rows."""
    sent_C: list[int]
    fetched: int
    slot_E: torch.Tensor
    """Place among those that are fetched; `fetched` for the others."""
    host_slot_E: torch.Tensor


class Fetching:
    """Of one layer on one rank.

    Args:
        path: of the layer.
        placement: of all experts.
        held: ids of the experts in this rank's stacks.
        shapes: of one expert's part of each stack, by attribute.
        groups: see there.
    """

    def __init__(
        self,
        path: ExpertPath,
        placement: Placement,
        held: Sequence[int],
        shapes: Mapping[str, torch.Size],
        groups: Groups,
    ) -> None:
        self._path, self._placement, self._held, self._shapes = path, placement, held, shapes
        self._group, self._host_group = groups
        self._rows = math.gcd(_MOST_ROWS, *(shape.numel() for shape in shapes.values()))
        self._widths = [shape.numel() // self._rows for shape in shapes.values()]
        self._errands: dict[tuple[int, ...], _Errand] = {}

    def _errand(self, device: torch.device) -> _Errand:
        path = self._path
        if path.present not in self._errands:
            rows = [self._rows_for(cluster) for cluster in range(path.fabric.clusters)]
            row_N = torch.tensor([row for of_cluster in rows for row in of_cluster], dtype=torch.int64)
            expert_N = torch.tensor(self._held, dtype=torch.int64)[row_N // self._rows]
            elsewhere_E = path.placement.owner_E != path.fabric.cluster
            fetched = int(elsewhere_E.sum())
            slot_E = torch.where(elsewhere_E, elsewhere_E.cumsum(0) - 1, fetched)
            address_N2 = torch.stack([expert_N, row_N % self._rows], 1)
            self._errands[path.present] = _Errand(
                row_N.to(device), address_N2.to(device), [*map(len, rows)], fetched, slot_E.to(device), slot_E
            )
        return self._errands[path.present]

    def _rows_for(self, cluster: int) -> list[int]:
        """What this rank sends to a cluster; of several that hold an expert the first one does."""
        path, rows = self._path, list[int]()
        for slot, expert in enumerate(self._held if cluster in path.present else ()):
            holders = {*self._placement.holders(path.index, expert)} & {*path.present}
            if cluster not in holders and min(holders) == path.fabric.cluster:
                rows += range(slot * self._rows, (slot + 1) * self._rows)
        holds_alone = path.local_path is not None
        return rows if holds_alone else rows[self._group.rank() :: self._group.size()]

    def slots(self, ids_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Places of the chosen experts among those that are fetched [T, K], and how many have one, int64 [1]."""
        errand = self._errand(ids_TK.device)
        slots_TK = errand.slot_E[ids_TK]
        return slots_TK, (slots_TK < errand.fetched).sum().view(1)

    def send(self, module: Any, like: torch.Tensor) -> tuple[Exchange, torch.Tensor]:
        """Start sending this rank's rows of the experts, in the dtype of `like`; the exchange and its ticket."""
        errand = self._errand(like.device)
        parts = [
            getattr(module, name).reshape(-1, width).index_select(0, errand.row_N)
            for name, width in zip(self._shapes, self._widths, strict=True)
        ]
        rows_NW = torch.cat(parts, 1).to(like.dtype)
        # Where routing weights would be. With them a rank that has nothing to train takes part in backward too.
        unused_N2 = like.new_zeros(len(rows_NW), 2).requires_grad_()
        exchange = self._path.exchange(rows_NW, unused_N2)
        return exchange, exchange.token_dispatch(rows_NW, errand.address_N2, unused_N2, errand.sent_C)

    def arrive(self, module: Any, exchange: Exchange, ticket: torch.Tensor) -> tuple[Any, torch.Tensor]:
        """Wait for the experts of other clusters: a module like the own that has them; and a zero to add to the layer's
        output, by which backward comes here where none was fetched.
        """
        errand = self._errand(ticket.device)
        rows_MW, address_M2, unused_M2 = exchange.dispatched_rows(ticket)
        place_M = errand.host_slot_E[address_M2[:, 0]] * self._rows + address_M2[:, 1]
        total = errand.fetched * self._rows
        if total and self._group.size() > 1:
            rows_MW, place_M = self._gather(rows_MW, place_M, total)
        whole = rows_MW.new_zeros(total + 1, rows_MW.shape[1])
        whole = whole.index_put((to_device(place_M, whole.device),), rows_MW)[:total]
        guest = copy.copy(module)
        guest.num_experts = errand.fetched
        for (name, shape), part in zip(self._shapes.items(), whole.split(self._widths, 1), strict=True):
            guest.__dict__[name] = part.contiguous().view(errand.fetched, *shape)
        return guest, unused_M2.sum()

    def _gather(
        self, rows_MW: torch.Tensor, place_M: torch.Tensor, nowhere: int
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Rows of all ranks and their places, filled up to as many from each."""
        most = torch.tensor([max(1, len(place_M))])
        dist.all_reduce(most, dist.ReduceOp.MAX, group=self._host_group)
        missing = int(most) - len(place_M)
        return (
            _AllGather.apply(F.pad(rows_MW, (0, 0, 0, missing)), self._group),
            _AllGather.apply(F.pad(place_M, (0, missing), value=nowhere), self._host_group),
        )


class _AllGather(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, own: torch.Tensor, group: dist.ProcessGroup) -> torch.Tensor:
        ctx.group, ctx.shape = group, own.shape
        whole = own.new_empty(group.size() * len(own), *own.shape[1:])
        dist.all_gather([*whole.chunk(group.size())], own.contiguous(), group=group)
        return whole

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> Any:
        own = gradient.new_empty(ctx.shape)
        dist.reduce_scatter(own, [*gradient.contiguous().chunk(ctx.group.size())], group=ctx.group)
        return own, None
