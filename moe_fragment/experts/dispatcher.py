"""Sends an MoE layer's tokens to experts on other clusters and combines their outputs.

The work is split over several methods. Only `token_dispatch` and `token_combine` start transfers.

A slot is a cluster-local expert index. If this cluster owns n experts, they have slots 0 to n - 1. Slot n stands for
any expert that is not computed here. Higher slots are this cluster's frozen copies of remote experts.

Tensor name suffixes give the shape: T tokens of this rank, K experts per token, D model width, E experts, C clusters, N
vectors sent (one per token and remote cluster), M vectors received.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial

import torch

from moe_fragment.codecs import to_device
from moe_fragment.experts.all_to_all import Exchange
from moe_fragment.experts.counts import counts_to_host, has_routing_cache, replay
from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.expert_parallel import ExpertParallel, ParallelPath
from moe_fragment.experts.permutation import true_at, wanted_rows
from moe_fragment.experts.replicas import LayerReplicas
from moe_fragment.experts.statistics import ExpertStatistics, in_recompute
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.experts.weight_gather import WeightGather
from moe_fragment.fabric import Fabric
from moe_fragment.placement import Placement
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats


@dataclass(frozen=True)
class LayerPlacement:
    """Lookup tables that say where each expert of one MoE layer is computed.

    `owner_E` maps an expert id to a cluster. `slot_E` maps an expert id to an index among this cluster's experts.
    """

    owner_E: torch.Tensor
    """The cluster that computes each expert, or this cluster if no present cluster holds the expert."""
    slot_E: torch.Tensor
    local: int
    absent_E: torch.Tensor | None = None
    """Mask of the experts that no present cluster holds, or None if all experts are available."""
    replicas: int = 0
    """The number of frozen replicas on this cluster, or 0 if no expert is routed to them."""

    @staticmethod
    def of(
        placement: Placement,
        layer: int,
        cluster: int,
        near: Sequence[int],
        present: Sequence[int] | None = None,
    ) -> LayerPlacement:
        """Build the tables that tell `cluster` where each expert of `layer` is computed.

        An expert runs on `cluster` if that cluster holds it, and otherwise on the nearest live cluster that does.
        `near` lists the clusters by distance. `present` lists the live clusters; None means all.

        The tables also number the n experts on `cluster` from 0 to n - 1. Every other expert gets the number n.
        """
        experts = placement.experts_of(layer, cluster)
        owner_E = torch.tensor(placement.serving(layer, cluster, near, present))
        slot_E = torch.full((placement.num_experts,), len(experts))
        slot_E[list(experts)] = torch.arange(len(experts))
        absent_E = owner_E < 0
        owner_E[absent_E] = cluster
        return LayerPlacement(owner_E, slot_E, len(experts), absent_E if absent_E.any() else None)

    def with_replicas(self, servers: Mapping[int, int], local: Sequence[int]) -> LayerPlacement:
        """Return lookup tables in which frozen copies stand in for unavailable experts.

        An expert is unavailable if no live cluster owns it.

        Args:
            servers: Maps an expert id to the cluster that has a frozen copy of the expert.
            local: Ids of the experts whose frozen copies are on this cluster.
        """
        if self.absent_E is None or not servers:
            return self
        server_E, slot_E = torch.full_like(self.owner_E, -1), self.slot_E.clone()
        server_E[list(servers)] = torch.tensor(list(servers.values()))
        slot_E[list(local)] = torch.arange(len(local)) + self.local + 1
        served_E, absent_E = self.absent_E & (server_E >= 0), self.absent_E & (server_E < 0)
        return LayerPlacement(
            torch.where(served_E, server_E, self.owner_E),
            torch.where(served_E, slot_E, self.slot_E),
            self.local,
            absent_E if absent_E.any() else None,
            len(local),
        )

    @cached_property
    def is_complete(self) -> bool:
        """Whether this cluster computes every expert, from its own weights or from a frozen copy."""
        return bool((self.slot_E != self.local).all())

    def split_slots(self, slots_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Split expert indices into those of owned experts and those of frozen copies.

        This cluster owns n experts and holds m frozen copies of other clusters' experts. In `slots_TK`, values below n
        are owned experts and values above n are copies. The value n marks an expert that is not computed here.

        Returns:
            1. Indices into the owned experts, shaped like `slots_TK`. All other entries are n.
            2. Indices into the copies, shaped like `slots_TK`. All other entries are m.
        """
        return slots_TK.clamp_max(self.local), self._replica_of_slot[slots_TK]

    @cached_property
    def _replica_of_slot(self) -> torch.Tensor:
        replica = torch.arange(-self.local - 1, self.replicas, device=self.slot_E.device)
        return replica.masked_fill_(replica < 0, self.replicas)

    def to(self, device: torch.device) -> LayerPlacement:
        """Return the same tables on `device`."""
        absent_E = None if self.absent_E is None else self.absent_E.to(device)
        return replace(
            self, owner_E=self.owner_E.to(device), slot_E=self.slot_E.to(device), absent_E=absent_E
        )


@dataclass(frozen=True)
class Dispatch:
    """Describes the tokens that a rank sends to experts on other clusters.

    A token is sent once to each remote cluster whose experts it selected, giving N copies in total.

    Attributes:
        token_N: The token index of each copy.
        ids_NK: The K selected experts of each copy. Experts that the destination does not compute are replaced by -1.
            None in a recomputation that reuses the received tokens.
        sent_C: The number of copies sent to each cluster.
    """

    token_N: torch.Tensor
    ids_NK: torch.Tensor | None
    sent_C: list[int]
    slots_TK: torch.Tensor
    """Index of each selected expert among this cluster's experts. Remote experts get one past the last index."""
    work: list[int]
    """Numbers of token-expert pairs (and tokens) that this cluster's experts must compute; see `ExpertPath.work`."""
    formats: RowFormats
    """Quantization of the hidden vectors on the wire."""


def _alias(name: str) -> property:
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


class ExpertPath:
    """Dispatches the tokens of one MoE layer to the clusters that hold their experts, and combines the outputs.

    Args:
        index: Decoder layer index, for error messages.
        layer: This layer's index when only MoE layers are counted.
        statistics: Routing counters for the whole model. This layer records its counts at index `layer`.
        parallel: Expert parallelism within the cluster. None if each rank holds all of the cluster's experts.
        formats: How hidden vectors are quantized for transfers between clusters during training.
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
        formats: RowFormats = DISPATCH_FORMATS["none"],
    ) -> None:
        self.fabric = fabric
        self.formats = formats
        self.placement = placement
        self._cached_placement = self._device_placement = placement
        self.index = index
        self.layer = layer
        self.statistics = statistics
        self.local_path: ParallelPath | None = None
        """Dispatcher among the ranks of this cluster, or None without expert parallelism."""
        if parallel is not None:
            self.local_path = ParallelPath(parallel, placement.local, fabric.clock)
        self.tensor_parallel: TensorParallel | None = None
        """The group of ranks that pass the same tokens to this layer, or None without tensor parallelism."""
        self.present = fabric.all_clusters
        """Indices of the clusters whose experts `placement` routes to."""
        self.replicas: LayerReplicas | None = None
        """The frozen replicas of remote experts on this cluster, if it has any."""
        self.replica_servers: Mapping[int, int] = {}
        """For each expert id with a frozen replica, the cluster that computes it while no owner is reachable."""
        self.replicates_all = False
        """Whether local routing computes all remote experts from `replicas` (`exchange: replicas`)."""
        self.is_latent = False
        """Whether a latent projection follows the experts. Its weight gradient needs their outputs."""
        self.force_backward = False
        """Whether to make the layer input require grad, so that ranks without experts join backward's collectives."""
        self.local_only = False
        """Whether tokens use only this cluster's experts and are never dispatched (`exchange: local`)."""
        self.weight_gather: WeightGather | None = None
        """Fetches remote experts' weights during training (`exchange: weights`). None if tokens are dispatched."""
        self.token_dropper: TokenDropper | None = None
        """Drops low-value remote experts during training. None if disabled, or if the router reroutes instead."""
        self.delayed_wgrad: WgradQueue | None = None
        """Queue for the experts' weight gradients. None if backward computes them immediately."""
        self.local_last = False
        """Whether to compute local tokens after received ones, which keeps the link busier when interleaving."""
        self.supervisor: Callable[[Callable[[], torch.Tensor], torch.Tensor], torch.Tensor] | None = None
        """During inference, runs the layer's computation, given with its input, and repeats it if an exchange fails."""
        self._exchanges: list[weakref.ref[Exchange]] = []
        """Exchanges that await backward, oldest first. Each lives as long as its autograd graph."""

    def keep_local(
        self, ids_TK: torch.Tensor, weights_TK: torch.Tensor, *, training: bool
    ) -> tuple[torch.Tensor, torch.Tensor, list[int] | None]:
        """Restrict each token to those of its selected experts that are on this cluster.

        A Hugging Face router is unaware of clusters, so it may select only remote experts for a token. Such a token
        skips the routed experts.

        Returns:
            1. The index of each selected expert among this cluster's experts, [T, K].
            2. The routing weights, rescaled so that each token keeps its original sum.
            3. The list of counts from `self.work`, which says how many token-expert pairs this cluster computes.
               It is None if the host would have to wait for counts that no all-to-all needs.
        """
        slots_TK = self._tables(ids_TK.device).slot_E[ids_TK]
        local_TK = None if self.placement.is_complete else slots_TK != self.placement.local
        if training and self.statistics.counts:
            only_here = self.local_only and not self.replicates_all
            parts = self.statistics.parts(ids_TK, local_TK, only_here=only_here)
            self.statistics.add_later(self.layer, parts, cluster=self.fabric.cluster)
        kept_TK = weights_TK if local_TK is None else _renormalize(weights_TK, local_TK)
        return slots_TK, kept_TK, self._local_work(slots_TK)

    def _local_work(self, slots_TK: torch.Tensor) -> list[int] | None:
        replicas = self.replicas if self.placement.replicas else None
        if self.local_path is not None or (replicas is not None and replicas.local_path is not None):
            return replay(lambda: counts_to_host(work=self.work(slots_TK))["work"])
        return [slots_TK.numel()] if self.placement.is_complete and replicas is None else None

    def keep_present(self, ids_TK: torch.Tensor, weights_TK: torch.Tensor) -> torch.Tensor:
        """Zero the routing weights [T, K] of experts on absent clusters, and rescale the rest to the same sum."""
        absent_E = self._tables(ids_TK.device).absent_E
        return weights_TK if absent_E is None else _renormalize(weights_TK, ~absent_E[ids_TK])

    def drop_low_value(
        self, ids_TK: torch.Tensor, weights_TK: torch.Tensor, *, training: bool
    ) -> tuple[torch.Tensor, torch.Tensor | None]:
        """Reduce traffic by dropping remote experts with low routing weights. Applies only in training.

        A token skips a remote cluster if its experts there have only a small share of its routing weight. Returns the
        rescaled routing weights and a [T, K] mask of the dropped experts. The mask is None if dropping is off.
        """
        if self.token_dropper is None or not training:
            return weights_TK, None
        owner_TK = self._tables(ids_TK.device).owner_E[ids_TK]
        out_TK = self.token_dropper.drop_mask(owner_TK, weights_TK, counts=self.statistics.counts)
        return _renormalize(weights_TK, ~out_TK), out_TK

    def reroute_low_value(
        self,
        thrift: TokenDropper,
        freely: Callable[[torch.Tensor], torch.Tensor],
        choice_TE: torch.Tensor,
        scores_TE: torch.Tensor,
    ) -> torch.Tensor:
        """Select K experts per token, avoiding remote experts that score only slightly higher than the alternatives.

        Returns expert ids of shape [T, K].

        Args:
            thrift: Decides which remote clusters each token skips.
            freely: The router's ordinary top-K function.
            choice_TE: The scores used for top-K selection.
            scores_TE: The scores without the load-balancing bias, used to measure what a token loses by rerouting.
        """
        if self.local_only:
            return freely(choice_TE)
        owner_E = self._tables(choice_TE.device).owner_E
        # The routers of a tensor-parallel group all see the same tokens.
        counts = self.statistics.counts and not (self.tensor_parallel and self.tensor_parallel.rank)
        return thrift.choose(freely, choice_TE, scores_TE, owner_E, counts=counts)

    def _tables(self, device: torch.device) -> LayerPlacement:
        """Return the placement's lookup tables on `device`, cached between calls."""
        if self._cached_placement is not self.placement or self._device_placement.owner_E.device != device:
            self._cached_placement, self._device_placement = self.placement, self.placement.to(device)
        return self._device_placement

    def work(self, slots_TK: torch.Tensor) -> torch.Tensor:
        """Count the token-expert pairs that this cluster must compute.

        `slots_TK` holds each token's selected experts, as indices into this cluster's experts.

        Without expert parallelism, the result is a one-element tensor with the number of pairs. With expert parallelism
        over R ranks, it has 2R elements. The first R count the tokens sent to each rank, and the last R count the pairs
        that each rank computes.

        This cluster may also run frozen copies of other clusters' experts. Their counts are appended separately.
        """
        if self.replicas is None or not self.placement.replicas:
            return self._owned_work(slots_TK)
        owned_TK, replica_TK = self.split_slots(slots_TK)
        return torch.cat([self._owned_work(owned_TK), self.replicas.work(replica_TK)])

    def split_slots(self, slots_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        """Apply `LayerPlacement.split_slots` to slots on the host or on the device."""
        tables = self.placement if slots_TK.is_cpu else self._tables(slots_TK.device)
        return tables.split_slots(slots_TK)

    def _owned_work(self, slots_TK: torch.Tensor) -> torch.Tensor:
        if self.local_path is not None:
            return self.local_path.counts(slots_TK)
        return (slots_TK < self.placement.local).sum().view(1)

    def fetch_preprocess(
        self, ids_TK: torch.Tensor, fetched: torch.Tensor
    ) -> tuple[torch.Tensor, list[int], int]:
        """Prepare a forward pass that fetches the weights of remote experts instead of sending tokens to them.

        `ids_TK` holds the K selected experts of each of T tokens. `fetched` counts the selections that use a fetched
        expert. It is passed in so that a single GPU-to-CPU copy can read both it and the counts computed here.

        Returns:
            1. The index of each selected expert among this cluster's experts, [T, K].
            2. The list of counts from `self.work`, which says how many token-expert pairs this cluster computes.
            3. `fetched` as an int.
        """
        tables = self._tables(ids_TK.device)
        slots_TK = tables.slot_E[ids_TK]
        if self.statistics.counts:
            absent_TK = None if tables.absent_E is None else tables.absent_E[ids_TK]
            parts = self.statistics.parts(ids_TK, None if absent_TK is None else ~absent_TK, absent_TK)
            self.statistics.add_later(self.layer, parts, cluster=self.fabric.cluster)
        counts = replay(lambda: counts_to_host(work=self.work(slots_TK), fetched=fetched))
        return slots_TK, counts["work"], counts["fetched"][0]

    def dispatch_preprocess(
        self, ids_TK: torch.Tensor, *, training: bool, out_TK: torch.Tensor | None = None
    ) -> Dispatch:
        """Determine which tokens to send where. A token goes once to each remote cluster whose experts it uses.

        `ids_TK` holds each token's selected experts, and `out_TK` is True for those that were dropped.
        """
        slots_TK = self._tables(ids_TK.device).slot_E[ids_TK]
        ids_NK = None

        def select_tokens() -> tuple[torch.Tensor, list[int], list[int]]:
            nonlocal ids_NK  # A recomputation does not need the ids, so they are not recorded.
            owner_TK = self._tables(ids_TK.device).owner_E[ids_TK]
            if out_TK is not None:  # Dropped pairs are assigned to this cluster, where they have no slot.
                owner_TK.masked_fill_(out_TK, self.fabric.cluster)
            wanted_CT = wanted_rows(owner_TK, self.fabric.clusters, skip=self.fabric.cluster)
            sent_C = wanted_CT.sum(1)
            counts = counts_to_host(sent=sent_C, work=self.work(slots_TK))
            if training and self.statistics.counts:
                self._count_dispatch(ids_TK, owner_TK, out_TK, sent_C)
            cluster_N, token_N = true_at(wanted_CT, sum(counts["sent"])).unbind(1)
            ids_NK = ids_TK[token_N].masked_fill_(owner_TK[token_N] != cluster_N[:, None], -1)
            return token_N, counts["sent"], counts["work"]

        token_N, sent, work = replay(select_tokens)
        formats = self.formats if training else DISPATCH_FORMATS["none"]
        return Dispatch(token_N, ids_NK, sent, slots_TK, work, formats)

    def _count_dispatch(
        self, ids_TK: torch.Tensor, owner_TK: torch.Tensor, out_TK: torch.Tensor | None, sent_C: torch.Tensor
    ) -> None:
        absent_TK = out_TK
        if (absent_E := self._tables(ids_TK.device).absent_E) is not None:
            absent_TK = absent_E[ids_TK] if out_TK is None else absent_E[ids_TK] | out_TK
        parts = self.statistics.parts(ids_TK, owner_TK == self.fabric.cluster, absent_TK)
        self.statistics.add_later(self.layer, parts | {"sent": sent_C}, cluster=self.fabric.cluster)

    def token_dispatch(
        self, dispatch: Dispatch, hidden_TD: torch.Tensor, weights_TK: torch.Tensor
    ) -> tuple[Exchange, torch.Tensor]:
        """Start sending tokens to the experts on other clusters.

        Returns the state of the transfer and a handle. Pass both to `dispatch_postprocess` to wait for incoming tokens.
        """
        exchange = self.exchange(hidden_TD, weights_TK, dispatch.formats)
        ticket = exchange.token_dispatch(
            hidden_TD, dispatch.ids_NK, weights_TK, dispatch.sent_C, dispatch.token_N
        )
        return exchange, ticket

    def exchange(
        self,
        hidden_TD: torch.Tensor,
        weights_TK: torch.Tensor,
        formats: RowFormats = DISPATCH_FORMATS["none"],
    ) -> Exchange:
        """Create the object that tracks this layer's token transfers between clusters for one forward and backward.

        Only the last dimension and the dtype of `hidden_TD` and `weights_TK` are used. `formats` sets how hidden
        vectors are quantized for the transfers.
        """
        new = partial(
            Exchange,
            self.fabric,
            width=hidden_TD.shape[1],
            top_k=weights_TK.shape[1],
            dtype=hidden_TD.dtype,
            weights_dtype=weights_TK.dtype,
            formats=formats,
            where=f"layer {self.index}, micro-batch {self.statistics.micro_batch}",
        )
        if has_routing_cache():
            original = replay(new)
            original.keep_received = True
            original.keep_returned = self.is_latent
            return new(repeats=original) if original.received is not None else original
        if in_recompute():
            return new(repeats=self._original_exchange())
        exchange = new()
        if torch.is_grad_enabled():
            self._exchanges = [reference for reference in self._exchanges if _awaits_backward(reference())]
            self._exchanges.append(weakref.ref(exchange))
        return exchange

    def _original_exchange(self) -> Exchange | None:
        """Find the token transfer to reuse when activation checkpointing recomputes this layer.

        This is the fallback for layers without a `RoutingCache`. Micro-batches run backward in the same order as
        forward. The transfer to reuse is therefore the oldest one whose backward has not run.

        Returns None under reentrant checkpointing. There the original forward builds no autograd graph, so no transfer
        awaits backward.
        """
        for reference in self._exchanges:
            exchange = reference()
            if exchange is not None and _awaits_backward(exchange):
                exchange.is_consumed = True
                return exchange
        return None

    def dispatch_postprocess(
        self, exchange: Exchange, ticket: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor, list[int]]:
        """Wait for the M tokens that other clusters sent to this rank.

        `exchange` and `ticket` are the results of `token_dispatch`.

        Returns:
            1. The tokens' hidden vectors, [M, D].
            2. The index of each selected expert among this cluster's experts, [M, K].
            3. The routing weights, [M, K].
            4. The list of counts from `self.work`, which says how many token-expert pairs this cluster computes.
        """
        rows_MD, ids_MK, weights_MK = exchange.dispatched_rows(ticket)
        slots_MK = torch.where(ids_MK < 0, self.placement.local, self.placement.slot_E[ids_MK.clamp_min(0)])
        work: list[int] = self.work(slots_MK).tolist()
        return rows_MD, to_device(slots_MK, rows_MD.device), weights_MK, work

    def token_combine(self, exchange: Exchange, sums_MD: torch.Tensor) -> torch.Tensor:
        """Start sending expert outputs back to the tokens' clusters, and return a handle for `combine_postprocess`."""
        return exchange.token_combine(sums_MD)

    def combine_postprocess(
        self, dispatch: Dispatch, exchange: Exchange, ticket: torch.Tensor, local_TD: torch.Tensor
    ) -> torch.Tensor:
        """Wait for the outputs of remote experts and return their sum with the local outputs, [T, D]."""
        return exchange.combined(ticket, local_TD, dispatch.token_N, dispatch.sent_C)

    # Names under which these members were released.
    keep_worthy, choose_worthy = drop_low_value, reroute_low_value
    thrift, fetching = _alias("token_dropper"), _alias("weight_gather")
    deferred, own_last = _alias("delayed_wgrad"), _alias("local_last")


def _renormalize(weights_TK: torch.Tensor, kept_TK: torch.Tensor) -> torch.Tensor:
    """Zero the routing weights that are not kept, and rescale the rest so that each token's sum is unchanged."""
    left_TK = weights_TK * kept_TK
    total_T1, left_T1 = weights_TK.sum(dim=-1, keepdim=True), left_TK.sum(dim=-1, keepdim=True)
    all_kept_T1 = kept_TK.all(dim=-1, keepdim=True)
    return left_TK * torch.where(all_kept_T1, 1.0, total_T1 / torch.where(left_T1 == 0, 1.0, left_T1))


def _awaits_backward(exchange: Exchange | None) -> bool:
    return exchange is not None and not exchange.is_consumed
