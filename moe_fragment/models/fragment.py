"""Shard an MoE model's experts over clusters, and dispatch tokens to remote experts over the fabric.

This works for any transformers model whose experts module uses `ALL_EXPERTS_FUNCTIONS` and stacks its experts along
the first dimension of `down_proj` and `gate_up_proj` (or `up_proj`). Only that dimension shrinks; names stay.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import nn

from moe_fragment.experts import (
    IMPLEMENTATION,
    ExpertParallel,
    ExpertPath,
    ExpertStatistics,
    LayerPlacement,
    register,
)
from moe_fragment.experts.frozen import PROJECTIONS, factor_names
from moe_fragment.experts.interface import ATTRIBUTE
from moe_fragment.experts.shared_overlap import SHARED_LAST, overlap_shared_experts
from moe_fragment.experts.token_dropping import TokenDropper
from moe_fragment.experts.weight_gather import Groups, WeightGather
from moe_fragment.fabric import Fabric
from moe_fragment.models.fp32_router import use_routers_in_fp32
from moe_fragment.models.optimizer_guard import mark_replaced
from moe_fragment.models.peft_support import PEFT_PREFIX, check_not_adapted, guard_experts, unwrap_peft
from moe_fragment.models.router import FragmentMoeRouter, routers
from moe_fragment.models.selection_bias import SelectionBias, selection_biases
from moe_fragment.observe.layout import SAMPLED
from moe_fragment.placement import Placement, splits_groups
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats

TOP_K = ("num_experts_per_tok", "num_experts_per_token", "moe_topk", "moe_k")
"""Names that different model configurations use for the number of experts per token."""
_STACKED = (
    *PROJECTIONS,
    *(f"{name}_bias" for name in PROJECTIONS),
    *(factor for name in PROJECTIONS for factor in factor_names(name)),
)


@dataclass(frozen=True)
class ExpertLayer:
    """One MoE layer of a model: decoder layer index, dotted name of its experts module, and the module."""

    index: int
    name: str
    module: Any

    def stacked(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Yield the attribute name and value of each parameter that stacks experts along its first dimension."""
        for attribute in _STACKED:
            parameter = getattr(self.module, attribute, None)
            if isinstance(parameter, nn.Parameter):
                yield attribute, parameter

    def others(self) -> list[str]:
        """Return the names of the module's other parameters and buffers, such as a per-expert norm."""
        stacked = {attribute for attribute, _ in self.stacked()}
        return [
            name
            for name, _ in (*self.module.named_parameters(), *self.module.named_buffers())
            if name not in stacked
        ]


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

    def held(self, layer: ExpertLayer) -> tuple[int, ...]:
        """Return the global ids of this rank's experts in a layer, in the order in which they are stacked."""
        experts = self.placement.experts_of(layer.index, self.cluster)
        return experts if self.parallel is None else self.parallel.own(experts)

    def expert_ids(self, parameter_name: str) -> tuple[int, ...] | None:
        """Return the global expert ids along a parameter's first dimension, or None for a non-expert parameter."""
        for layer in self.layers:
            prefix, _, attribute = parameter_name.removeprefix(PEFT_PREFIX).rpartition(".")
            if prefix == layer.name and attribute in _STACKED:
                return self.held(layer)
        return None

    def stacked(self) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
        """Yield the name, layer and value of every stacked expert parameter on this rank."""
        for layer in self.layers:
            for attribute, parameter in layer.stacked():
                yield f"{layer.name}.{attribute}", layer, parameter

    def holders(self, parameter_name: str, expert: int) -> tuple[int, ...]:
        """Return the indices of the clusters that hold `expert` in the named parameter's layer."""
        return self.placement.holders(layer_index(parameter_name), expert)

    def replica_sets(self) -> tuple[tuple[int, ...], ...]:
        """Return the distinct sets of clusters that replicate an expert, in the same order on every cluster."""
        holder_sets = {
            self.placement.holders(layer, expert)
            for layer in self.placement.layers
            for expert in range(self.placement.num_experts)
        }
        return tuple(sorted(holders for holders in holder_sets if len(holders) > 1))

    @contextmanager
    def micro_batch(self, index: int, *, counted: bool = True) -> Iterator[None]:
        """Mark the enclosed forward as micro-batch `index`. Pass `counted=False` to exclude it from statistics."""
        self.statistics.micro_batch = index
        self.count(counted)
        yield
        self.count(True)

    @property
    def counts(self) -> bool:
        """Whether forwards currently contribute to the routing statistics and the router load."""
        return not self.statistics.paused

    def count(self, counts: bool) -> None:
        """Enable or disable the counting of routing statistics and router load."""
        self.statistics.paused = not counts
        for router in self.routers:
            router.is_counting = counts

    def enable_token_dropping(self, dropper: TokenDropper) -> None:
        """Skip the cross-cluster dispatches that fall below the thresholds of `dropper` during training.

        FragmentMoe's routers reroute the token if this cluster has enough experts. Otherwise the experts are
        dropped.
        """
        for position, layer in enumerate(self.layers):
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            router = self.routers[position] if self.routers else None
            held = self.placement.layers[layer.index]
            if (
                router is None
                or len(held[self.cluster]) < router.top_k
                or any(splits_groups(experts, router.num_experts, router.n_group) for experts in held)
            ):
                path.token_dropper = dropper
            else:
                router.reroute = partial(path.reroute_low_value, dropper)

    def enable_weight_gather(self, groups: Groups) -> None:
        """Fetch remote weights during training instead of dispatching tokens. Call before `deepspeed.initialize`."""
        for layer in self.layers:
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            shapes = {attribute: parameter.shape[1:] for attribute, parameter in layer.stacked()}
            path.weight_gather = WeightGather(path, self.placement, self.held(layer), shapes, groups)

    def set_locality_bias(self, bias: float) -> None:
        """Add `bias` to the logits of local experts when FragmentMoe's routers select experts during training."""
        for layer, router in zip(self.layers, self.routers, strict=True):
            router.preferred_E = torch.zeros(router.num_experts)
            router.preferred_E[list(self.placement.experts_of(layer.index, self.cluster))] = bias

    def positions(self) -> list[int]:
        """Return the index of each of this rank's layers among all MoE layers of the model."""
        indices = sorted(self.placement.layers)
        return [indices.index(layer.index) for layer in self.layers]

    def set_present_clusters(self, present: tuple[int, ...]) -> None:
        """Route tokens only to the experts of the `present` clusters.

        FragmentMoe's routers select among those experts if enough remain. Otherwise unavailable experts are
        dropped.
        """
        for layer in self.layers:
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            if path.present == present:
                return
            path.present = present
            path.placement = LayerPlacement.of(
                self.placement, layer.index, self.cluster, path.fabric.near, present
            )
        if self.layers:
            self.route_locally(path.local_only)

    def present_experts(self) -> torch.Tensor | None:
        """Return a mask [L, E] of the experts that present clusters hold, or None if all experts are available."""
        absent = [getattr(layer.module, ATTRIBUTE).placement.absent_E for layer in self.layers]
        if all(absent_E is None for absent_E in absent):
            return None
        every_E = torch.ones(self.placement.num_experts, dtype=torch.bool)
        return torch.stack([every_E if absent_E is None else ~absent_E.cpu() for absent_E in absent])

    def competing_groups(self) -> list[torch.Tensor | None]:
        """Return a mask [L, E] for each group of experts that compete for the same tokens. None means all experts.

        Under local routing, a group is the experts held by the same set of present clusters. Load can be balanced
        only within a group, because clusters may have different numbers of tokens per expert.
        """
        paths: list[ExpertPath] = [getattr(layer.module, ATTRIBUTE) for layer in self.layers]
        if not paths or not self.routes_locally:
            return [self.present_experts()]
        held_CLE = torch.zeros(
            len(paths[0].present), len(paths), self.placement.num_experts, dtype=torch.bool
        )
        for held_LE, cluster in zip(held_CLE, paths[0].present, strict=True):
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
        return all(getattr(layer.module, ATTRIBUTE).local_only for layer in self.layers)

    def route_locally(self, local: bool) -> None:
        """Restrict routing to this cluster's experts (`exchange: local`), or lift the restriction.

        FragmentMoe's routers select among the local experts, and raise `ValueError` if there are fewer than top-k.
        With other routers, the selected remote experts are dropped.
        """
        for layer in self.layers:
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            path.local_only = local
        for layer, router in zip(self.layers if self.routers else (), self.routers, strict=True):
            held: tuple[int, ...] | None = self.placement.experts_of(layer.index, self.cluster)
            if not local:
                absent_E = getattr(layer.module, ATTRIBUTE).placement.absent_E
                held = None if absent_E is None else tuple((~absent_E).nonzero().flatten().tolist())
                held = held if held and len(held) >= router.top_k else None
            router.restrict(held)


def expert_layers(model: nn.Module, *, may_have_none: bool = False) -> tuple[ExpertLayer, ...]:
    """Return the MoE layers of a transformers model in order.

    Raises:
        ValueError: If there are none and `may_have_none` is False, or experts are not stacked along dimension 0.
    """
    layers = []
    for name, module in model.named_modules():
        if not hasattr(module, "_is_expert_parallel") or not hasattr(module, "num_experts"):
            continue
        layer = ExpertLayer(layer_index(name), name, module)
        wrong = [
            f"{attribute} {tuple(parameter.shape)}"
            for attribute, parameter in layer.stacked()
            if parameter.shape[0] != module.num_experts
        ]
        if wrong or not list(layer.stacked()):
            raise ValueError(
                f"{name}: expected {module.num_experts} experts in the first dimension, got {wrong}"
            )
        layers.append(layer)
    if not layers and not may_have_none:
        raise ValueError(
            f"{type(model).__name__} has no experts module that dispatches through transformers' experts interface"
        )
    return tuple(layers)


def placeable_layers(model: nn.Module, *, part: bool = False) -> tuple[ExpertLayer, ...]:
    """Return the MoE layers of a model, or of a pipeline stage if `part` is set, checking that they can be sharded.

    Raises:
        ValueError: If `expert_layers` fails, or experts have state besides their projections, which is not sharded.
    """
    layers = expert_layers(model, may_have_none=part)
    for layer in layers:
        check_not_adapted(model.get_submodule(layer.name.rpartition(".")[0]), layer.name)
        if others := layer.others():
            raise ValueError(
                f"the experts of {type(model).__name__} cannot be sharded over clusters: besides their projections "
                f"they have {', '.join(others)}. Use another model family."
            )
    return layers


def is_router(name: str, layers: Iterable[ExpertLayer]) -> bool:
    """Return whether a module or parameter belongs to the router of one of `layers`."""
    blocks = (layer.name.rpartition(".")[0] for layer in layers)
    return not {"gate", "router"}.isdisjoint(name.split(".")) and any(
        name.startswith(f"{block}.") for block in blocks
    )


def top_k_of(configuration: Any) -> int | None:
    """Return the number of experts per token in a transformers configuration, or None if it is not specified."""
    text = configuration.get_text_config(decoder=True)
    return next((k for field in TOP_K if (k := getattr(text, field, None))), None)


def layer_index(name: str) -> int:
    """Return the decoder layer index in a dotted module or parameter name, or raise `ValueError` if it has none."""
    numbers = [int(part) for part in name.split(".") if part.isdigit()]
    if not numbers:
        raise ValueError(f"{name}: cannot tell which decoder layer these experts belong to")
    return numbers[-1]


def fragment(
    model: Any,
    placement: Placement,
    fabric: Fabric,
    parallel: ExpertParallel | None = None,
    *,
    part: bool = False,
    rows: RowFormats = ROW_LEVELS["exact"],
) -> Any:
    """Shard a model's experts over the fleet in place, keeping only this cluster's experts.

    Tokens are then dispatched to the clusters that hold their experts. Build the optimizer afterwards: one that
    holds the unsharded experts raises an error in its next step.

    Args:
        model: A transformers MoE model with all its experts. peft may wrap it before or after this call, as long as
            no adapter targets the routed experts.
        placement: Assigns the experts of every MoE layer to the fabric's clusters. Tokens use the nearest replica
            of an expert; the sync strategy keeps replicas consistent.
        fabric: This rank's connection to the other clusters.
        parallel: Also shards the cluster's experts over its ranks. Expert parameters then become unregistered
            attributes, which `build_engine` handles but `to`, `state_dict` and `parameters` do not see.
        part: Whether the model is a pipeline stage that lacks some of the placement's layers.
        rows: Dispatch quantization in training mode, which must be the same on all clusters. See
            `moe_fragment.settings.dispatch_quantization` for the levels.

    Returns:
        The same model, with a `fragmented` attribute that describes the sharding.

    Raises:
        ValueError: If the placement does not match the model or the fabric, the model is already fragmented or
            wrapped by DeepSpeed, or its experts cannot be sharded.
    """
    wrapper, model = model, unwrap_peft(model)
    if hasattr(model, "fragmented"):
        raise ValueError("the model is fragmented already; call fragment() only once")
    layers = placeable_layers(model, part=part)
    _check_not_wrapped(model)
    _check_placement(layers, placement, fabric, part)
    register()
    first, end = (SAMPLED * rank // fabric.local_ranks for rank in (fabric.local_rank, fabric.local_rank + 1))
    top_k = top_k_of(model.config)
    statistics = ExpertStatistics(
        len(placement.layers),
        fabric.clusters,
        placement.num_experts,
        top_k=top_k if isinstance(top_k, int) else 0,  # Some families have one value per layer.
        slots=range(first, end),
    )
    native_routers = tuple(routers(model))
    biases = () if native_routers else selection_biases(model, layers, placement.num_experts)
    use_routers_in_fp32(model, layers)
    fragmented = Fragmented(placement, fabric.cluster, layers, statistics, native_routers, biases, parallel)
    for position, layer in zip(fragmented.positions(), layers, strict=True):
        experts = list(fragmented.held(layer))
        for attribute, parameter in list(layer.stacked()):
            # A cluster without experts in this layer has nothing to train; DeepSpeed cannot partition empty groups.
            trains = parameter.requires_grad and (bool(experts) or parallel is not None)
            kept = nn.Parameter(parameter.detach()[experts].clone(), requires_grad=trains)
            mark_replaced(parameter, f"{layer.name}.{attribute}")
            if parallel is not None:
                del layer.module._parameters[attribute]
                layer.module.__dict__[attribute] = kept
            else:
                setattr(layer.module, attribute, kept)
        layer.module.num_experts = len(experts)
        tables = LayerPlacement.of(placement, layer.index, fabric.cluster, fabric.near)
        path = ExpertPath(
            fabric,
            tables,
            index=layer.index,
            layer=position,
            statistics=statistics,
            parallel=parallel,
            formats=rows,
        )
        path.force_backward = parallel is not None or not all(placement.layers[layer.index])
        setattr(layer.module, ATTRIBUTE, path)
        guard_experts(model, layer.name)
        if model.config.model_type in SHARED_LAST:
            overlap_shared_experts(model.get_submodule(layer.name.rpartition(".")[0]))
    _use_cross_cluster(model, layers)
    model.fragmented = fragmented
    return wrapper


def _check_placement(
    layers: tuple[ExpertLayer, ...], placement: Placement, fabric: Fabric, part: bool
) -> None:
    if tuple(placement.clusters) != tuple(fabric.names):
        raise ValueError(
            f"the placement is for clusters {placement.clusters}, but the fabric has {fabric.names}"
        )
    for layer in layers:
        if layer.index not in placement.layers:
            raise ValueError(
                f"the placement has no entry for MoE layer {layer.index}; include every MoE layer"
            )
        if placement.num_experts != layer.module.num_experts:
            raise ValueError(
                f"the placement has {placement.num_experts} experts, but {layer.name} has {layer.module.num_experts}"
            )
    unknown = set(placement.layers) - {layer.index for layer in layers}
    if unknown and not part:
        raise ValueError(
            f"the placement includes layers {sorted(unknown)}, which have no experts; remove them"
        )


def _check_not_wrapped(model: nn.Module) -> None:
    """Refuse a model that DeepSpeed has wrapped, because the engine would keep training the unsharded experts."""
    # ZeRO attaches its own functions to every parameter that it manages.
    attached = (value for parameter in model.parameters() for value in vars(parameter).values())
    if any(str(getattr(value, "__module__", "")).startswith("deepspeed.") for value in attached):
        raise ValueError("DeepSpeed already wraps this model; fragment it before deepspeed.initialize")


def _use_cross_cluster(model: Any, layers: tuple[ExpertLayer, ...]) -> None:
    model.set_experts_implementation(IMPLEMENTATION)
    ignored = [
        layer.name for layer in layers if layer.module.config._experts_implementation != IMPLEMENTATION
    ]
    if ignored:
        raise ValueError(
            f"{type(model).__name__} did not switch to the {IMPLEMENTATION} experts implementation ({ignored[0]} still "
            f"uses {layers[0].module.config._experts_implementation}); its experts class must be decorated with "
            f"transformers' use_experts_implementation"
        )


def local_state(state: Mapping[str, torch.Tensor], fragmented: Fragmented) -> dict[str, torch.Tensor]:
    """Return an unsharded model's state dict with the stacked parameters sliced to this rank's experts."""
    local = {}
    for name, tensor in state.items():
        ids = fragmented.expert_ids(name)
        local[name] = tensor if ids is None else tensor[list(ids)]
    return local
