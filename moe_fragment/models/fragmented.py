"""The state of a sharded model: which experts this rank holds, and the controls that change its routing."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial

import torch
from torch import nn

from moe_fragment.experts import (
    CrossClusterDispatcher,
    ExpertParallel,
    ExpertStatistics,
    LayerPlacement,
)
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.experts.replicas import LayerReplicas
from moe_fragment.experts.tensor_parallel import TensorParallel
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.experts.weight_gather import Groups, WeightGather
from moe_fragment.models.moe_layers import (
    STACKED_PARAMETERS,
    ExpertLayer,
    layer_index,
)
from moe_fragment.models.peft_support import PEFT_PREFIX
from moe_fragment.models.router import FragmentMoeRouter
from moe_fragment.models.selection_bias import SelectionBias
from moe_fragment.placement import Placement, splits_groups


@dataclass(frozen=True)
class Fragmented:
    """Expert placement and routing controls of a sharded model, available as `model.fragmented`."""

    placement: Placement
    cluster: int
    layers: tuple[ExpertLayer, ...]
    """The MoE layers on this rank. Under pipeline parallelism, these are the layers of its stage."""
    statistics: ExpertStatistics
    routers: tuple[FragmentMoeRouter, ...] = ()
    """The FragmentMoe routers of `layers`. Empty for other model families."""
    biases: tuple[SelectionBias | None, ...] = ()
    """The router selection bias of each layer. Empty for FragmentMoe, whose routers manage their own."""
    parallel: ExpertParallel | None = None
    """Expert parallelism within the cluster, or None if each rank holds all of the cluster's experts.

    If set, expert parameters are unregistered attributes, so that data parallelism does not treat them as replicas.
    """
    unsharded: dict[str, torch.Tensor] = field(default_factory=dict, compare=False)
    """Meta tensors with the shape and `requires_grad` that each stacked expert parameter had before sharding."""
    tensor_parallel: TensorParallel | None = None
    """The group of ranks that compute the same tokens, or None without tensor parallelism."""
    unsplit: dict[str, torch.Tensor] = field(default_factory=dict, compare=False)
    """Meta tensors like the parameters that tensor parallelism has split. `parameters()` omits their slices."""
    is_stage: bool = False
    """Whether the model is one stage of a pipeline."""

    def dispatchers(self) -> list[CrossClusterDispatcher]:
        """Return the token dispatcher of each of this rank's MoE layers."""
        return [layer.module.dispatcher for layer in self.layers]

    def held(self, layer: ExpertLayer) -> tuple[int, ...]:
        """Return the global ids of this rank's experts in a layer, in the order in which they are stacked."""
        experts = self.placement.experts_of(layer.index, self.cluster)
        return experts if self.parallel is None else self.parallel.own(experts)

    def expert_ids(self, parameter_name: str) -> tuple[int, ...] | None:
        """Return the global expert ids along a parameter's first dimension, or None for a non-expert parameter."""
        for layer in self.layers:
            prefix, _, attribute = parameter_name.removeprefix(PEFT_PREFIX).rpartition(".")
            if prefix == layer.name and attribute in STACKED_PARAMETERS:
                return self.held(layer)
        return None

    def stacked(self) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
        """Yield (name, MoE layer, parameter) for every expert parameter on this rank.

        Each parameter stacks the weights of this rank's experts along its first dimension.
        """
        for layer in self.layers:
            for attribute, parameter in layer.stacked():
                yield f"{layer.name}.{attribute}", layer, parameter

    def quantized(self) -> Iterator[tuple[str, ExpertLayer, QuantizedWeight]]:
        """Yield (name, MoE layer, weight) for every quantized projection on this rank. `stacked` omits these."""
        for layer in self.layers:
            for attribute, weight in layer.quantized():
                yield f"{layer.name}.{attribute}", layer, weight

    def holders(self, parameter_name: str, expert: int) -> tuple[int, ...]:
        """Return the indices of the clusters that hold `expert` in the named parameter's layer."""
        return self.placement.holders(layer_index(parameter_name), expert)

    def replica_sets(self) -> tuple[tuple[int, ...], ...]:
        """Return the groups of clusters that hold copies of the same expert.

        Each group is a tuple of at least two cluster indices and is listed once. The order is the same on every
        cluster.
        """
        holder_sets = {
            self.placement.holders(layer, expert)
            for layer in self.placement.layers
            for expert in range(self.placement.num_experts)
        }
        return tuple(sorted(holders for holders in holder_sets if len(holders) > 1))

    @contextmanager
    def micro_batch(self, index: int, *, counted: bool = True) -> Iterator[None]:
        """Return a context manager in which to run the forward pass of micro-batch `index`.

        The index is used in routing statistics and error messages. With `counted=False`, the pass is left out of the
        routing statistics, as in evaluation.
        """
        self.statistics.micro_batch = index
        self.count(counted)
        try:
            yield
        finally:
            self.count(True)

    @property
    def counts(self) -> bool:
        """Whether forward passes currently record which experts their tokens are routed to.

        These counts are used for metrics and for load balancing.
        """
        return not self.statistics.paused

    def count(self, counts: bool) -> None:
        """Set whether forward passes count the tokens routed to each expert.

        The counts are used for metrics and for load balancing.
        """
        self.statistics.paused = not counts
        for router in self.routers:
            router.is_counting = counts

    def enable_token_dropping(self, dropper: TokenDropper) -> None:
        """Reduce training traffic by skipping remote experts that contribute little to a token's output.

        A token is not sent to a cluster if that cluster's share of the token's routing weight or score is
        below the threshold in `dropper`.

        The built-in FragmentMoe model replaces the skipped experts if the local cluster has enough experts. Otherwise
        the token goes through fewer experts.
        """
        for position, layer in enumerate(self.layers):
            dispatcher: CrossClusterDispatcher = layer.module.dispatcher
            router = self.routers[position] if self.routers else None
            held = self.placement.layers[layer.index]
            if (
                router is None
                or len(held[self.cluster]) < router.top_k
                or any(splits_groups(experts, router.num_experts, router.n_group) for experts in held)
            ):
                dispatcher.token_dropper = dropper
            else:
                router.reroute = partial(dispatcher.reroute_low_value, dropper)

    def enable_weight_gather(self, groups: Groups) -> None:
        """During training, fetch the weights of other clusters' experts instead of sending tokens to them.

        Call this before `deepspeed.initialize`.
        """
        for layer in self.layers:
            dispatcher: CrossClusterDispatcher = layer.module.dispatcher
            shapes = {attribute: parameter.shape[1:] for attribute, parameter in layer.stacked()}
            dispatcher.weight_gather = WeightGather(
                dispatcher.fabric,
                self.placement,
                self.held(layer),
                shapes,
                groups,
                index=dispatcher.index,
                expert_parallel=self.parallel is not None,
            )

    def set_locality_bias(self, bias: float) -> None:
        """Make the routers prefer this cluster's experts during training.

        `bias` is added to the logits of those experts for top-k selection. Only the built-in FragmentMoe model supports
        this.
        """
        for layer, router in zip(self.layers, self.routers, strict=True):
            router.preferred_E = torch.zeros(router.num_experts)
            router.preferred_E[list(self.placement.experts_of(layer.index, self.cluster))] = bias

    def positions(self) -> list[int]:
        """Return the index of each of this rank's layers among all MoE layers of the model."""
        indices = sorted(self.placement.layers)
        return [indices.index(layer.index) for layer in self.layers]

    def set_present_clusters(self, present: tuple[int, ...]) -> None:
        """Route tokens only to the experts of the clusters that are currently training.

        `present` holds the indices of those clusters. The built-in FragmentMoe model picks its top-k among the
        remaining experts. With other models, or if fewer than k experts remain, routers pick among all experts and the
        unavailable ones are skipped.
        """
        for layer in self.layers:
            dispatcher: CrossClusterDispatcher = layer.module.dispatcher
            if dispatcher.present == present:
                return
            dispatcher.present = present
            self._build_tables(dispatcher)
        self.route_locally(self.routes_locally)

    def set_replicas(
        self,
        replicas: Mapping[int, LayerReplicas],
        servers: Mapping[int, Mapping[int, int]],
        *,
        complete: bool = False,
    ) -> None:
        """Use frozen copies (replicas) of experts when the originals cannot be reached.

        An unreachable expert without a replica receives no tokens.

        Args:
            replicas: this cluster's replicas by layer index.
            servers: `servers[layer][expert]` is the index of the cluster whose replica processes that expert's tokens.
            complete: whether every cluster has replicas of all remote experts, so that no token is dispatched.
        """
        for layer in self.layers:
            dispatcher: CrossClusterDispatcher = layer.module.dispatcher
            dispatcher.replicas = replicas.get(layer.index)
            dispatcher.replica_servers = servers.get(layer.index, {})
            dispatcher.replicates_all = complete
            self._build_tables(dispatcher)
        self.route_locally(self.routes_locally)

    def _build_tables(self, dispatcher: CrossClusterDispatcher) -> None:
        reachable = (
            (self.cluster,) if dispatcher.local_only and dispatcher.replicates_all else dispatcher.present
        )
        tables = LayerPlacement.of(
            self.placement, dispatcher.index, self.cluster, dispatcher.fabric.near, reachable
        )
        servers = {
            expert: server for expert, server in dispatcher.replica_servers.items() if server in reachable
        }
        dispatcher.placement = tables.with_replicas(
            servers, () if dispatcher.replicas is None else dispatcher.replicas.experts
        )

    @property
    def replicates_all(self) -> bool:
        """Whether this cluster has frozen copies of all other clusters' experts.

        If so, tokens can use every expert without leaving the cluster.
        """
        return any(layer.module.dispatcher.replicates_all for layer in self.layers)

    def present_experts(self) -> torch.Tensor | None:
        """Return a [layers, experts] mask that is True for the experts that are available.

        Experts can become unavailable when their cluster leaves the fleet. Returns None if all are available.
        """
        absent = [layer.module.dispatcher.placement.absent_E for layer in self.layers]
        if all(absent_E is None for absent_E in absent):
            return None
        every_E = torch.ones(self.placement.num_experts, dtype=torch.bool)
        return torch.stack([every_E if absent_E is None else ~absent_E.cpu() for absent_E in absent])

    def competing_groups(self) -> list[torch.Tensor | None]:
        """Return the groups of experts that compete for the same tokens, for use in load balancing.

        Each group is a boolean mask of shape [layers, experts], or None for all experts. Normally all available experts
        form one group.

        If each cluster routes only to its own experts, experts on different clusters never see the same tokens. A group
        then consists of the experts held by the same set of active clusters.
        """
        dispatchers = self.dispatchers()
        if not dispatchers or not self.routes_locally or self.replicates_all:
            return [self.present_experts()]
        held_CLE = torch.zeros(
            len(dispatchers[0].present), len(dispatchers), self.placement.num_experts, dtype=torch.bool
        )
        for held_LE, cluster in zip(held_CLE, dispatchers[0].present, strict=True):
            for held_E, layer in zip(held_LE, self.layers, strict=True):
                held_E[list(self.placement.experts_of(layer.index, cluster))] = True
        holders, group_LE = held_CLE.flatten(1).unique(dim=1, return_inverse=True)
        return [
            (group_LE == group).view(held_CLE.shape[1:])
            for group, among in enumerate(holders.T)
            if among.any()
        ]

    @property
    def routes_locally(self) -> bool:
        """Whether routing is restricted to this cluster's experts."""
        return all(layer.module.dispatcher.local_only for layer in self.layers)

    def route_locally(self, local: bool) -> None:
        """Set whether tokens are routed only to this cluster's experts, as with `experts.exchange: local`.

        If `local` is True, the built-in FragmentMoe model picks its top-k among the local experts. It raises
        `ValueError` if there are fewer than k. Other models pick among all experts as usual, and the remote experts are
        skipped.
        """
        for layer in self.layers:
            dispatcher: CrossClusterDispatcher = layer.module.dispatcher
            dispatcher.local_only = local
            if dispatcher.replicates_all:
                self._build_tables(dispatcher)
        for layer, router in zip(self.layers if self.routers else (), self.routers, strict=True):
            held: tuple[int, ...] | None = self.placement.experts_of(layer.index, self.cluster)
            if not local or self.replicates_all:
                absent_E = layer.module.dispatcher.placement.absent_E
                held = None if absent_E is None else tuple((~absent_E).nonzero().flatten().tolist())
                held = held if held and len(held) >= router.top_k else None
            router.restrict(held)
