"""Sends an MoE layer's tokens to experts on other clusters and combines their outputs.

`_dispatch_tokens` lists the stages. Only `token_dispatch` and `token_combine` start transfers. `layer_placement.py`
defines slots.

Tensor name suffixes give the shape: T tokens of this rank, K experts per token, D model width, E experts, C clusters, N
vectors sent (one per token and remote cluster), M vectors received.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch

from moe_fragment.codecs import to_device
from moe_fragment.experts.all_to_all import Exchange, LayerExchanges
from moe_fragment.experts.counts import counts_to_host, replay
from moe_fragment.experts.dispatcher import RoutedTokens
from moe_fragment.experts.expert_parallel import ExpertParallel, cluster_dispatcher
from moe_fragment.experts.grouped_mlp import PostponedOutputs
from moe_fragment.experts.interleave import yield_control
from moe_fragment.experts.kernels import run_experts
from moe_fragment.experts.layer_placement import LayerPlacement
from moe_fragment.experts.permutation import true_at, wanted_rows
from moe_fragment.experts.replicas import LayerReplicas
from moe_fragment.experts.shared_overlap import run_overlapped_work
from moe_fragment.experts.statistics import ExpertStatistics
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.experts.weight_gather import WeightGather
from moe_fragment.fabric import Fabric
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats

YIELDS_PER_LAYER = 2
"""Number of `yield_control` calls in the forward of an MoE layer that dispatches tokens."""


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
    local: RoutedTokens
    """The tokens with their slots in this cluster."""
    formats: RowFormats
    """Quantization of the hidden vectors on the wire."""


class CrossClusterDispatcher:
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
        self._cached_placement = placement
        self._device_placement = placement
        self.index = index
        self.layer = layer
        self.statistics = statistics
        self.in_cluster = cluster_dispatcher(parallel, placement.local, fabric.clock)
        """Computes the experts that this cluster owns."""
        self.exchanges = LayerExchanges(
            fabric, lambda: f"layer {index}, micro-batch {statistics.micro_batch}"
        )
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
        self.force_backward = False
        """Whether to make the layer input require grad, so that ranks without experts join backward's collectives."""
        self.local_only = False
        """Whether tokens use only this cluster's experts and are never dispatched (`exchange: local`)."""
        self.weight_gather: WeightGather | None = None
        """Fetches remote experts' weights during training (`exchange: weights`). None if tokens are dispatched."""
        self.token_dropper: TokenDropper | None = None
        """Drops low-value remote experts during training. None if disabled, or if the router reroutes instead."""
        self.local_last = False
        """Whether to compute local tokens after received ones, which keeps the link busier when interleaving."""
        self.supervisor: Callable[[Callable[[], torch.Tensor], torch.Tensor], torch.Tensor] | None = None
        """During inference, runs the layer's computation, given with its input, and repeats it if an exchange fails."""

    def __call__(self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs) -> torch.Tensor:
        """See `Dispatcher`. The tokens hold global expert ids."""
        hidden_TD, ids_TK, weights_TK, _ = tokens
        if self.force_backward and torch.is_grad_enabled() and not hidden_TD.requires_grad:
            hidden_TD = hidden_TD.detach().requires_grad_()
        if self.local_only or self.fabric.clusters == 1:
            return self._keep_tokens(module, RoutedTokens(hidden_TD, ids_TK, weights_TK), postponed)
        if (absent_E := self._tables(ids_TK.device).absent_E) is not None:
            weights_TK = _renormalize(weights_TK, ~absent_E[ids_TK])
        tokens = RoutedTokens(hidden_TD, ids_TK, weights_TK)
        # Replicas take no weight gradients, so a layer that needs any dispatches tokens instead of gathering weights.
        if self.weight_gather is not None and module.training and not self.replica_servers:
            return self._fetch_experts(module, tokens, postponed, self.weight_gather)
        return self._dispatch_tokens(module, tokens, postponed)

    def _dispatch_tokens(
        self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs
    ) -> torch.Tensor:
        """Send the tokens to their experts. Local and shared experts compute while they are in transit."""
        dispatch = self.dispatch_preprocess(tokens, training=module.training)
        exchange, ticket = self.token_dispatch(dispatch)
        compute_local = partial(self._compute_in_cluster, module, dispatch.local, postponed)
        local_TD = None if self.local_last else compute_local()
        yield_control()
        received = self.dispatch_postprocess(exchange, ticket)
        sums_MD = self._compute_in_cluster(module, received, postponed)
        if not exchange.is_recompute:  # Reentrant checkpointing starts a new exchange, which sends at once.
            postponed.compute()
        ticket = self.token_combine(exchange, sums_MD)
        local_TD = compute_local() if local_TD is None else local_TD
        run_overlapped_work()
        yield_control()
        postponed.compute()
        return self.combine_postprocess(dispatch, exchange, ticket, local_TD)

    def _keep_tokens(self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs) -> torch.Tensor:
        """Compute only those of each token's experts that are on this cluster, with the same sum of weights.

        A Hugging Face router is unaware of clusters, so it may select only remote experts for a token. Such a token
        skips the routed experts.
        """
        hidden_TD, ids_TK, weights_TK, _ = tokens
        slots_TK = self._tables(ids_TK.device).slot_E[ids_TK]
        local_TK = None if self.placement.is_complete else slots_TK != self.placement.local
        if module.training and self.statistics.counts:
            only_here = self.local_only and not self.replicates_all
            parts = self.statistics.parts(ids_TK, local_TK, only_here=only_here)
            self.statistics.add_later(self.layer, parts, cluster=self.fabric.cluster)
        kept_TK = weights_TK if local_TK is None else _renormalize(weights_TK, local_TK)
        local = RoutedTokens(hidden_TD, slots_TK, kept_TK, self._needed_counts(slots_TK))
        output_TD = self._compute_in_cluster(module, local, postponed)
        run_overlapped_work()  # A recomputation can end after the shared experts.
        if not self.local_only:
            # The overlap of micro-batches counts on these pauses, even in a fleet of one cluster.
            for _ in range(YIELDS_PER_LAYER):
                yield_control()
        return output_TD

    def _fetch_experts(
        self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs, gather: WeightGather
    ) -> torch.Tensor:
        """Copy the weights of other clusters' experts here, instead of sending tokens to them."""
        hidden_TD, ids_TK, weights_TK, _ = tokens
        plan = gather.plan(self.present, self.placement.owner_E, hidden_TD.device)
        exchange, ticket = gather.send(plan, module, hidden_TD, self.exchanges.open)
        fetched_slots_TK, fetched = plan.slots(ids_TK)
        tables = self._tables(ids_TK.device)
        slots_TK = tables.slot_E[ids_TK]
        if self.statistics.counts:
            absent_TK = None if tables.absent_E is None else tables.absent_E[ids_TK]
            parts = self.statistics.parts(ids_TK, None if absent_TK is None else ~absent_TK, absent_TK)
            self.statistics.add_later(self.layer, parts, cluster=self.fabric.cluster)
        counts = replay(lambda: counts_to_host(local=self._count(slots_TK), fetched=fetched))
        local = RoutedTokens(hidden_TD, slots_TK, weights_TK, counts["local"])
        local_TD = self._compute_in_cluster(module, local, postponed)
        run_overlapped_work()
        fetched_module, zero = gather.receive(plan, module, exchange, ticket)
        fetched_TD = run_experts(
            fetched_module, hidden_TD, fetched_slots_TK, weights_TK, counts["fetched"][0]
        )
        postponed.compute()
        return local_TD + fetched_TD + zero

    def _compute_in_cluster(
        self, module: Any, tokens: RoutedTokens, postponed: PostponedOutputs
    ) -> torch.Tensor:
        """Run the experts that this cluster owns, and its frozen replicas. The tokens hold slots."""
        if (replicas := self._used_replicas) is None:
            return self.in_cluster(module, tokens, postponed)
        owned_TK, replica_TK = self._split_slots(tokens.experts_TK)
        counts = tokens.counts
        split = self.in_cluster.num_counts
        owned = tokens._replace(experts_TK=owned_TK, counts=counts and counts[:split])
        replicated = tokens._replace(experts_TK=replica_TK, counts=counts and counts[split:])
        owned_TD = self.in_cluster(module, owned, postponed)
        replica_TD = replicas.dispatcher(replicas.module, replicated, postponed)
        postponed.compute()
        return owned_TD + replica_TD

    @property
    def _used_replicas(self) -> LayerReplicas | None:
        return self.replicas if self.placement.replicas else None

    def _count(self, slots_TK: torch.Tensor) -> torch.Tensor:
        """Return `ClusterDispatcher.count` for the owned experts, followed by that for the replicas."""
        if (replicas := self._used_replicas) is None:
            return self.in_cluster.count(slots_TK)
        owned_TK, replica_TK = self._split_slots(slots_TK)
        return torch.cat([self.in_cluster.count(owned_TK), replicas.dispatcher.count(replica_TK)])

    def _needed_counts(self, slots_TK: torch.Tensor) -> list[int] | None:
        """Return `_count` on the host, or None if the host would wait for counts that no all-to-all needs."""
        replicas = self._used_replicas
        if self.in_cluster.needs_counts or (replicas is not None and replicas.dispatcher.needs_counts):
            return replay(lambda: counts_to_host(local=self._count(slots_TK))["local"])
        return [slots_TK.numel()] if self.placement.is_complete and replicas is None else None

    def _split_slots(self, slots_TK: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
        tables = self.placement if slots_TK.is_cpu else self._tables(slots_TK.device)
        return tables.split_slots(slots_TK)

    def _drop_low_value(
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
        dropper: TokenDropper,
        choose: Callable[[torch.Tensor], torch.Tensor],
        choice_TE: torch.Tensor,
        scores_TE: torch.Tensor,
    ) -> torch.Tensor:
        """Select K experts per token, avoiding remote experts that score only slightly higher than the alternatives.

        Returns expert ids of shape [T, K].

        Args:
            dropper: Decides which remote clusters each token skips.
            choose: The router's ordinary top-K function.
            choice_TE: The scores used for top-K selection.
            scores_TE: The scores without the load-balancing bias, used to measure what a token loses by rerouting.
        """
        if self.local_only:
            return choose(choice_TE)
        owner_E = self._tables(choice_TE.device).owner_E
        # The routers of a tensor-parallel group all see the same tokens.
        counts = self.statistics.counts and not (self.tensor_parallel and self.tensor_parallel.rank)
        return dropper.choose(choose, choice_TE, scores_TE, owner_E, counts=counts)

    def _tables(self, device: torch.device) -> LayerPlacement:
        """Return the placement's lookup tables on `device`, cached between calls."""
        if self._cached_placement is not self.placement or self._device_placement.owner_E.device != device:
            self._cached_placement = self.placement
            self._device_placement = self.placement.to(device)
        return self._device_placement

    def dispatch_preprocess(self, tokens: RoutedTokens, *, training: bool) -> Dispatch:
        """Determine which tokens to send where. A token goes once to each remote cluster whose experts it uses."""
        ids_TK = tokens.experts_TK
        weights_TK, out_TK = self._drop_low_value(ids_TK, tokens.weights_TK, training=training)
        slots_TK = self._tables(ids_TK.device).slot_E[ids_TK]
        ids_NK = None

        def select_tokens() -> tuple[torch.Tensor, list[int], list[int]]:
            nonlocal ids_NK  # A recomputation does not need the ids, so they are not recorded.
            owner_TK = self._tables(ids_TK.device).owner_E[ids_TK]
            if out_TK is not None:  # Dropped pairs are assigned to this cluster, where they have no slot.
                owner_TK.masked_fill_(out_TK, self.fabric.cluster)
            wanted_CT = wanted_rows(owner_TK, self.fabric.clusters, skip=self.fabric.cluster)
            sent_C = wanted_CT.sum(1)
            counts = counts_to_host(sent=sent_C, local=self._count(slots_TK))
            if training and self.statistics.counts:
                self._count_dispatch(ids_TK, owner_TK, out_TK, sent_C)
            cluster_N, token_N = true_at(wanted_CT, sum(counts["sent"])).unbind(1)
            ids_NK = ids_TK[token_N].masked_fill_(owner_TK[token_N] != cluster_N[:, None], -1)
            return token_N, counts["sent"], counts["local"]

        token_N, sent, counts = replay(select_tokens)
        formats = self.formats if training else DISPATCH_FORMATS["none"]
        local = RoutedTokens(tokens.hidden_TD, slots_TK, weights_TK, counts)
        return Dispatch(token_N, ids_NK, sent, local, formats)

    def _count_dispatch(
        self, ids_TK: torch.Tensor, owner_TK: torch.Tensor, out_TK: torch.Tensor | None, sent_C: torch.Tensor
    ) -> None:
        absent_TK = out_TK
        if (absent_E := self._tables(ids_TK.device).absent_E) is not None:
            absent_TK = absent_E[ids_TK] if out_TK is None else absent_E[ids_TK] | out_TK
        parts = self.statistics.parts(ids_TK, owner_TK == self.fabric.cluster, absent_TK)
        self.statistics.add_later(self.layer, parts | {"sent": sent_C}, cluster=self.fabric.cluster)

    def token_dispatch(self, dispatch: Dispatch) -> tuple[Exchange, torch.Tensor]:
        """Start sending tokens to the experts on other clusters.

        Returns the state of the transfer and a handle. Pass both to `dispatch_postprocess` to wait for incoming tokens.
        """
        hidden_TD, _, weights_TK, _ = dispatch.local
        exchange = self.exchanges.open(hidden_TD, weights_TK, dispatch.formats)
        ticket = exchange.token_dispatch(
            hidden_TD, dispatch.ids_NK, weights_TK, dispatch.sent_C, dispatch.token_N
        )
        return exchange, ticket

    def dispatch_postprocess(self, exchange: Exchange, ticket: torch.Tensor) -> RoutedTokens:
        """Wait for the M tokens that other clusters sent to this rank, and return them with their slots."""
        rows_MD, ids_MK, weights_MK = exchange.dispatched_rows(ticket)
        slots_MK = torch.where(ids_MK < 0, self.placement.local, self.placement.slot_E[ids_MK.clamp_min(0)])
        counts = self._count(slots_MK).tolist()
        return RoutedTokens(rows_MD, to_device(slots_MK, rows_MD.device), weights_MK, counts)

    def token_combine(self, exchange: Exchange, sums_MD: torch.Tensor) -> torch.Tensor:
        """Start sending expert outputs back to the tokens' clusters, and return a handle for `combine_postprocess`."""
        return exchange.token_combine(sums_MD)

    def combine_postprocess(
        self, dispatch: Dispatch, exchange: Exchange, ticket: torch.Tensor, local_TD: torch.Tensor
    ) -> torch.Tensor:
        """Wait for the outputs of remote experts and return their sum with the local outputs, [T, D]."""
        return exchange.combined(ticket, local_TD, dispatch.token_N, dispatch.sent_C)


def _renormalize(weights_TK: torch.Tensor, kept_TK: torch.Tensor) -> torch.Tensor:
    """Zero the routing weights that are not kept, and rescale the rest so that each token's sum is unchanged."""
    left_TK = weights_TK * kept_TK
    total_T1 = weights_TK.sum(dim=-1, keepdim=True)
    left_T1 = left_TK.sum(dim=-1, keepdim=True)
    all_kept_T1 = kept_TK.all(dim=-1, keepdim=True)
    return left_TK * torch.where(all_kept_T1, 1.0, total_T1 / torch.where(left_T1 == 0, 1.0, left_T1))
