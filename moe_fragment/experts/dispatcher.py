"""The way of one layer's tokens to their experts and back, in named stages; only `token_*` communicate.

Legend: T tokens of this rank, K experts per token, D model width, E experts, C clusters, N rows sent to other
clusters (one per token and remote cluster), M rows that arrived from other clusters.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import torch

from moe_fragment.codecs import to_device
from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.experts.counts import counted, kept, recalled
from moe_fragment.experts.delayed_wgrad import Deferred
from moe_fragment.experts.expert_parallel import ExpertParallel, ParallelPath
from moe_fragment.experts.permutation import group_rows, wanted_rows
from moe_fragment.experts.statistics import ExpertStatistics, in_recompute
from moe_fragment.experts.token_dropping import Thrift
from moe_fragment.experts.weight_gather import Fetching
from moe_fragment.fabric import Fabric
from moe_fragment.placement import Placement
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats


@dataclass(frozen=True)
class LayerPlacement:
    """Lookup tables of one layer on one cluster: which cluster computes each expert, and local slot of the own ones."""

    owner_E: torch.Tensor
    """The cluster itself where nobody present holds an expert."""
    slot_E: torch.Tensor
    local: int
    absent_E: torch.Tensor | None = None
    """Which experts nobody present holds; None if there are none."""

    @staticmethod
    def of(
        placement: Placement,
        layer: int,
        cluster: int,
        near: Sequence[int],
        present: Sequence[int] | None = None,
    ) -> LayerPlacement:
        """The placement of decoder layer `layer` of `placement`; foreign experts get the sentinel slot `local`.

        Of a replicated expert a cluster uses its own copy, else the first in `near` (clusters by distance) that is
        `present`; None if all are.
        """
        experts = placement.experts_of(layer, cluster)
        owner_E = torch.tensor(placement.serving(layer, cluster, near, present))
        slot_E = torch.full((placement.num_experts,), len(experts))
        slot_E[list(experts)] = torch.arange(len(experts))
        absent_E = owner_E < 0
        owner_E[absent_E] = cluster
        return LayerPlacement(owner_E, slot_E, len(experts), absent_E if absent_E.any() else None)

    def to(self, device: torch.device) -> LayerPlacement:
        """The same tables on `device`."""
        absent_E = None if self.absent_E is None else self.absent_E.to(device)
        return LayerPlacement(self.owner_E.to(device), self.slot_E.to(device), self.local, absent_E)


@dataclass(frozen=True)
class Dispatch:
    """What leaves this rank: per row its token and expert ids (-1 where not meant), and the rows per cluster."""

    token_N: torch.Tensor
    ids_NK: torch.Tensor
    meant_NK: torch.Tensor
    sent_C: list[int]
    slots_TK: torch.Tensor
    """Local slots of the chosen experts; the sentinel where the expert lives elsewhere."""
    work: list[int]
    """See `ExpertPath.work`."""
    formats: RowFormats
    """Of vectors on their way."""


class ExpertPath:
    """Stages of the expert path of one MoE layer.

    Args:
        fabric: of this rank.
        placement: tables of this layer.
        index: decoder layer, for errors.
        layer: position among the MoE layers, for statistics.
        statistics: counters shared by all layers of the model.
        parallel: how the cluster's experts are spread over its ranks; None where each rank holds them all.
        formats: of vectors on their way to other clusters and back, in training.
    """

    def __init__(
        self,
        fabric: Fabric,
        placement: LayerPlacement,
        *,
        index: int = 0,
        layer: int,
        statistics: ExpertStatistics,
        parallel: ExpertParallel | None = None,
        formats: RowFormats = ROW_LEVELS["exact"],
    ) -> None:
        self.fabric = fabric
        self.formats = formats
        self.placement = placement
        self._of = self._there = placement
        """A placement, and the same where the tokens are."""
        self.index = index
        self.layer = layer
        self.statistics = statistics
        self.local_path: ParallelPath | None = None
        """The path to the cluster's ranks that hold the experts; None where this one holds them all."""
        if parallel is not None:
            self.local_path = ParallelPath(parallel, placement.local, fabric.clock)
        self.present = fabric.everybody
        """The clusters whose experts `placement` counts on."""
        self.local_only = False
        """Whether tokens stay: each uses the experts of this cluster among those it chose (`exchange: local`)."""
        self.fetching: Fetching | None = None
        """Brings other clusters' experts here in training (`exchange: weights`); None where tokens go to them."""
        self.thrift: Thrift | None = None
        """Which trips to other clusters are left out in training; None for none, or where the router sees to it."""
        self.deferred: Deferred | None = None
        """Takes the gradients of the experts' weights out of the backward; None where they are part of it."""
        self.own_last = False
        """Whether own tokens meet the experts after those that came. Where other parts fill the waits, the link
        then has work sooner in a forward, and until later in a backward."""
        self.after_last_rows: Callable[[], None] = lambda: None
        """See `Exchange`."""
        self._exchanges: list[weakref.ref[Exchange]] = []
        """Those whose backward is to come, in order; they live as long as their autograd graphs."""

    def keep_local(
        self, ids_TK: torch.Tensor, weights_TK: torch.Tensor, *, training: bool
    ) -> tuple[torch.Tensor, torch.Tensor, list[int]]:
        """The chosen experts that this cluster holds: local slots [T, K] (the sentinel for others), routing weights
        [T, K], raised to what all chosen ones had together, and what `work` says of the slots.

        A router that knows about clusters chooses from them only; a stock one does not, and a token none of whose
        experts is here passes the layer by.
        """
        slots_TK = self._tables(ids_TK.device).slot_E[ids_TK]
        here_TK = slots_TK < self.placement.local
        parts = {"work": self.work(slots_TK)}
        if counts := training and self.statistics.counts:
            parts |= self.statistics.parts(ids_TK, here_TK, only_here=True)
        found = counted(**parts)
        if counts:
            self.statistics.add(self.layer, found, cluster=self.fabric.cluster)
        return slots_TK, _raised(weights_TK, here_TK), found["work"]

    def keep_present(self, ids_TK: torch.Tensor, weights_TK: torch.Tensor) -> torch.Tensor:
        """Routing weights [T, K] without the experts that nobody present holds, raised as by `keep_local`."""
        absent_E = self._tables(ids_TK.device).absent_E
        return weights_TK if absent_E is None else _raised(weights_TK, ~absent_E[ids_TK])

    def keep_worthy(
        self, ids_TK: torch.Tensor, weights_TK: torch.Tensor, *, training: bool
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Routing weights [T, K] without the experts that are not worth the trip, raised as by `keep_local`, and which
        those are, bool [T, K]; None where all are visited.
        """
        if self.thrift is None or not training:
            return weights_TK, None
        owner_TK = self._tables(ids_TK.device).owner_E[ids_TK]
        out_TK = self.thrift.left_out(owner_TK, weights_TK, counts=self.statistics.counts)
        return _raised(weights_TK, ~out_TK), out_TK

    def choose_worthy(
        self,
        thrift: Thrift,
        freely: Callable[[torch.Tensor], torch.Tensor],
        choice_TE: torch.Tensor,
        scores_TE: torch.Tensor,
    ) -> torch.Tensor:
        """A router's choice in training without trips that are not worth it; see `Thrift.choose`."""
        if self.local_only:
            return freely(choice_TE)
        owner_E = self._tables(choice_TE.device).owner_E
        return thrift.choose(freely, choice_TE, scores_TE, owner_E, counts=self.statistics.counts)

    def _tables(self, device: torch.device) -> LayerPlacement:
        """The lookup tables, where the tokens are."""
        if self._of is not self.placement or self._there.owner_E.device != device:
            self._of, self._there = self.placement, self.placement.to(device)
        return self._there

    def work(self, slots_TK: torch.Tensor) -> torch.Tensor:
        """What has to be known before these slots of this cluster can be computed, int64: how many pairs have one; or
        where experts are spread over ranks, see `ParallelPath.counts`.
        """
        if self.local_path is not None:
            return self.local_path.counts(slots_TK)
        return (slots_TK < self.placement.local).sum().view(1)

    def fetch_preprocess(
        self, ids_TK: torch.Tensor, fetched: torch.Tensor
    ) -> tuple[torch.Tensor, list[int], int]:
        """Where experts are fetched: local slots [T, K], what `work` says of them, and the number in `fetched`."""
        tables = self._tables(ids_TK.device)
        slots_TK = tables.slot_E[ids_TK]
        parts = {"work": self.work(slots_TK), "fetched": fetched}
        if counts := self.statistics.counts:
            absent_TK = None if tables.absent_E is None else tables.absent_E[ids_TK]
            parts |= self.statistics.parts(ids_TK, torch.ones_like(ids_TK, dtype=torch.bool), absent_TK)
        found = counted(**parts)
        if counts:
            self.statistics.add(self.layer, found, cluster=self.fabric.cluster)
        return slots_TK, found["work"], found["fetched"][0]

    def dispatch_preprocess(
        self, ids_TK: torch.Tensor, *, training: bool, out_TK: torch.Tensor | None = None
    ) -> Dispatch:
        """Decide which tokens go where: one row per (token, remote cluster), grouped by cluster. Nobody goes to the
        experts `out_TK` says (`keep_worthy`).
        """
        tables = self._tables(ids_TK.device)
        owner_TK, slots_TK = tables.owner_E[ids_TK], tables.slot_E[ids_TK]
        if out_TK is not None:  # experts elsewhere have no slot here
            owner_TK = torch.where(out_TK, self.fabric.cluster, owner_TK)
        wanted_CT = wanted_rows(owner_TK, self.fabric.clusters, nowhere=self.fabric.cluster)
        parts = {"sent": wanted_CT.sum(1), "work": self.work(slots_TK)}
        if counts := training and self.statistics.counts:
            here_TK = owner_TK == self.fabric.cluster
            absent_TK = out_TK
            if tables.absent_E is not None:
                absent_TK = tables.absent_E[ids_TK] if out_TK is None else tables.absent_E[ids_TK] | out_TK
            parts |= self.statistics.parts(ids_TK, here_TK, absent_TK)
        found = counted(**parts)
        if counts:
            self.statistics.add(self.layer, found, cluster=self.fabric.cluster)
        token_N, meant_NK = group_rows(wanted_CT, owner_TK, sum(found["sent"]))
        ids_NK = torch.where(meant_NK, ids_TK[token_N], -1)
        formats = self.formats if training else ROW_LEVELS["exact"]
        return Dispatch(token_N, ids_NK, meant_NK, found["sent"], slots_TK, found["work"], formats)

    def token_dispatch(
        self, dispatch: Dispatch, hidden_TD: torch.Tensor, weights_TK: torch.Tensor
    ) -> tuple[Exchange, torch.Tensor]:
        """Start sending; returns the exchange and its ticket."""
        exchange = self.exchange(hidden_TD, weights_TK, dispatch.formats)
        rows_ND = hidden_TD.index_select(0, dispatch.token_N)
        weights_NK = weights_TK.index_select(0, dispatch.token_N) * dispatch.meant_NK
        return exchange, exchange.token_dispatch(rows_ND, dispatch.ids_NK, weights_NK, dispatch.sent_C)

    def exchange(
        self, hidden_TD: torch.Tensor, weights_TK: torch.Tensor, formats: RowFormats = ROW_LEVELS["exact"]
    ) -> Exchange:
        """The exchange of this forward, for rows and weights like these."""
        new = partial(
            Exchange,
            self.fabric,
            width=hidden_TD.shape[1],
            top_k=weights_TK.shape[1],
            dtype=hidden_TD.dtype,
            weights_dtype=weights_TK.dtype,
            formats=formats,
            where=f"layer {self.index}, micro-batch {self.statistics.micro_batch}",
            after_last_rows=self.after_last_rows,
        )
        if in_recompute():
            exchange = new(repeats=recalled() or self._repeated())
        else:
            exchange = new()
            exchange.keeps = kept(exchange)
            if torch.is_grad_enabled() and not exchange.keeps:
                self._exchanges = [held for held in self._exchanges if _awaits_backward(held())]
                self._exchanges.append(weakref.ref(exchange))
        return exchange

    def _repeated(self) -> Exchange | None:
        """The forward that a recompute repeats, where nobody has kept it: micro-batches go backward in the order in
        which they went forward.

        None under reentrant checkpointing, whose first forward leaves no graph: its recompute is the real forward.
        """
        for held in self._exchanges:
            exchange = held()
            if exchange is not None and _awaits_backward(exchange):
                exchange.spent = True
                return exchange
        return None

    def dispatch_postprocess(
        self, exchange: Exchange, ticket: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, list[int]]:
        """Wait for the rows of the other clusters: vectors [M, D], local slots [M, K], weights [M, K], and what `work`
        says of the slots, which the host finds out while it has them.
        """
        rows_MD, ids_MK, weights_MK = exchange.dispatched_rows(ticket)
        slots_MK = torch.where(ids_MK < 0, self.placement.local, self.placement.slot_E[ids_MK.clamp_min(0)])
        work: list[int] = self.work(slots_MK).tolist()
        return rows_MD, to_device(slots_MK, rows_MD.device), weights_MK, work

    def token_combine(self, exchange: Exchange, sums_MD: torch.Tensor) -> torch.Tensor:
        """Start answering with each arrived row's weighted expert sum; returns the ticket."""
        return exchange.token_combine(sums_MD)

    def combine_postprocess(
        self, dispatch: Dispatch, exchange: Exchange, ticket: torch.Tensor, local_TD: torch.Tensor
    ) -> torch.Tensor:
        """Wait for the answers and add them to this cluster's own sums: [T, D]."""
        return exchange.combined(ticket, local_TD, dispatch.token_N, dispatch.sent_C)


def _raised(weights_TK: torch.Tensor, kept_TK: torch.Tensor) -> torch.Tensor:
    """Zero for pairs that are not kept; the others are raised to what all pairs of the token had together."""
    left_TK = weights_TK * kept_TK
    total_T1, left_T1 = weights_TK.sum(dim=-1, keepdim=True), left_TK.sum(dim=-1, keepdim=True)
    whole_T1 = kept_TK.all(dim=-1, keepdim=True)
    return left_TK * torch.where(whole_T1, 1.0, total_T1 / torch.where(left_T1 == 0, 1.0, left_T1))


def _awaits_backward(exchange: Exchange | None) -> bool:
    return exchange is not None and not exchange.spent
