"""`fragment`: keep only this cluster's experts of a MoE model and route the others' tokens over the fabric.

Works on any transformers model whose experts module holds `gate_up_proj` and `down_proj` (or `up_proj`) with experts in
the first dimension and dispatches through `ALL_EXPERTS_FUNCTIONS`; docs/models.md lists them.
Weights and names stay as they are, only the first dimension shrinks.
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
from moe_fragment.experts.shared_overlap import SHARED_LAST, offer_shared_experts
from moe_fragment.experts.token_dropping import Thrift
from moe_fragment.experts.weight_gather import Fetching, Groups
from moe_fragment.fabric import Fabric
from moe_fragment.models.fp32_router import use_routers_in_fp32
from moe_fragment.models.optimizer_guard import retire
from moe_fragment.models.router import FragmentMoeRouter, routers
from moe_fragment.models.selection_bias import SelectionBias, selection_biases
from moe_fragment.observe.layout import SAMPLED
from moe_fragment.placement import Placement, splits_groups
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS, RowFormats

TOP_K = ("num_experts_per_tok", "num_experts_per_token", "moe_topk", "moe_k")
"""What families call the number of experts that each token chooses."""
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
        """Parameters with experts in their first dimension, by attribute name."""
        for attribute in _STACKED:
            parameter = getattr(self.module, attribute, None)
            if isinstance(parameter, nn.Parameter):
                yield attribute, parameter

    def others(self) -> list[str]:
        """What the module has beside its stacks, by name: a norm of each expert, for one."""
        stacked = {attribute for attribute, _ in self.stacked()}
        return [
            name
            for name, _ in (*self.module.named_parameters(), *self.module.named_buffers())
            if name not in stacked
        ]


@dataclass(frozen=True)
class Fragmented:
    """What `fragment` did to a model; found on it as `model.fragmented`."""

    placement: Placement
    cluster: int
    layers: tuple[ExpertLayer, ...]
    """Those of this rank; of a pipeline, of its stage."""
    statistics: ExpertStatistics
    routers: tuple[FragmentMoeRouter, ...] = ()
    """Routers of `layers`; none in a stock model."""
    biases: tuple[SelectionBias | None, ...] = ()
    """Biases of the stock routers of `layers`; none in FragmentMoe, whose routers see to their own."""
    parallel: ExpertParallel | None = None
    """How the cluster's experts are spread over its ranks; None where each rank holds them all.

    If they are, the parameters that hold them are attributes of their modules, but not registered ones: nothing that
    walks over a model's parameters may take them for something that all ranks have."""

    def held(self, layer: ExpertLayer) -> tuple[int, ...]:
        """Global ids of the experts of a layer on this rank, in the order of its stacked parameters."""
        experts = self.placement.experts_of(layer.index, self.cluster)
        return experts if self.parallel is None else self.parallel.own(experts)

    def expert_ids(self, parameter_name: str) -> tuple[int, ...] | None:
        """Global expert ids along the first dimension of a stacked parameter; None for a trunk parameter."""
        for layer in self.layers:
            prefix, _, attribute = parameter_name.rpartition(".")
            if prefix == layer.name and attribute in _STACKED:
                return self.held(layer)
        return None

    def stacked(self) -> Iterator[tuple[str, ExpertLayer, nn.Parameter]]:
        """Name, layer and parameter of every stack of experts on this rank."""
        for layer in self.layers:
            for attribute, parameter in layer.stacked():
                yield f"{layer.name}.{attribute}", layer, parameter

    def holders(self, parameter_name: str, expert: int) -> tuple[int, ...]:
        """Indices of the clusters that hold a copy of an expert of a stacked parameter."""
        return self.placement.holders(layer_index(parameter_name), expert)

    def replica_sets(self) -> tuple[tuple[int, ...], ...]:
        """The sets of clusters that share experts, each once; the same on every cluster."""
        found = {
            self.placement.holders(layer, expert)
            for layer in self.placement.layers
            for expert in range(self.placement.num_experts)
        }
        return tuple(sorted(holders for holders in found if len(holders) > 1))

    @contextmanager
    def micro_batch(self, index: int, *, counted: bool = True) -> Iterator[None]:
        """What runs inside is a step's micro-batch `index`, counted from 0.

        Args:
            index: errors name it.
            counted: whether statistics and router load see it; a filler's token is nobody's.
        """
        self.statistics.micro_batch = index
        self.count(counted)
        yield
        self.count(True)

    @property
    def counts(self) -> bool:
        """Whether statistics and router load see what runs now."""
        return not self.statistics.paused

    def count(self, counts: bool) -> None:
        """Whether statistics and router load see what runs from here on."""
        self.statistics.paused = not counts
        for router in self.routers:
            router.is_counting = counts

    def save_trips(self, thrift: Thrift) -> None:
        """Have tokens leave out trips to other clusters that `thrift` finds too dear, in training.

        FragmentMoe's routers choose other experts instead, if this cluster has enough for a token that stays. Of a
        stock router's choice those elsewhere are dropped.
        """
        for place, layer in enumerate(self.layers):
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            router = self.routers[place] if self.routers else None
            held = self.placement.layers[layer.index]
            if (
                router is None
                or len(held[self.cluster]) < router.top_k
                or any(splits_groups(own, router.num_experts, router.n_group) for own in held)
            ):
                path.thrift = thrift
            else:
                router.thrifty = partial(path.choose_worthy, thrift)

    def fetch_experts(self, groups: Groups) -> None:
        """Have other clusters' experts come here in training, instead of tokens going there; before DeepSpeed wraps."""
        for layer in self.layers:
            path: ExpertPath = getattr(layer.module, ATTRIBUTE)
            shapes = {attribute: parameter.shape[1:] for attribute, parameter in layer.stacked()}
            path.fetching = Fetching(path, self.placement, self.held(layer), shapes, groups)

    def prefer_home(self, bias: float) -> None:
        """Add this to FragmentMoe's logits of this cluster's experts when they are chosen in training."""
        for layer, router in zip(self.layers, self.routers, strict=True):
            router.preferred_E = torch.zeros(router.num_experts)
            router.preferred_E[list(self.placement.experts_of(layer.index, self.cluster))] = bias

    def positions(self) -> list[int]:
        """This rank's layers by their places among all MoE layers of the model."""
        every = sorted(self.placement.layers)
        return [every.index(layer.index) for layer in self.layers]

    def reach(self, present: tuple[int, ...]) -> None:
        """Route to the experts of the clusters that are present.

        FragmentMoe's routers choose among them, as if there were no others; of a stock router's choice the others are
        dropped, as they are where too few are left.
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
        """Which experts of this rank's layers the present clusters hold, bool [L, E]; None if they hold all."""
        absent = [getattr(layer.module, ATTRIBUTE).placement.absent_E for layer in self.layers]
        if all(absent_E is None for absent_E in absent):
            return None
        every_E = torch.ones(self.placement.num_experts, dtype=torch.bool)
        return torch.stack([every_E if absent_E is None else ~absent_E.cpu() for absent_E in absent])

    def rivals(self) -> list[torch.Tensor | None]:
        """Groups of experts that the same tokens can choose from, as they are routed now: each bool [L, E], of this
        rank's layers; None for all experts.

        Where tokens stay, they are those that the same of the present clusters hold: a cluster may have more tokens for
        each of its experts than another, which no balance among them can change.
        """
        paths: list[ExpertPath] = [getattr(layer.module, ATTRIBUTE) for layer in self.layers]
        if not paths or not self.stays:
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
    def stays(self) -> bool:
        """Whether tokens use this cluster's experts only; see `route_locally`."""
        return all(getattr(layer.module, ATTRIBUTE).local_only for layer in self.layers)

    def route_locally(self, local: bool) -> None:
        """Restrict routing to this cluster's experts (`exchange: local`), or lift that.

        FragmentMoe's routers choose among them; of a stock router's choice the others are dropped.

        Raises:
            ValueError: a FragmentMoe router is to choose more experts than this cluster holds in its layer.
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
    """The MoE layers of a transformers model, or of a part that `may_have_none`, by decoder layer.

    Raises:
        ValueError: the model has none, or one whose experts cannot be told apart by their first dimension.
    """
    found = []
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
        found.append(layer)
    if not found and not may_have_none:
        raise ValueError(
            f"{type(model).__name__} has no experts module that dispatches through transformers' experts interface"
        )
    return tuple(found)


def placeable_layers(model: nn.Module, *, part: bool = False) -> tuple[ExpertLayer, ...]:
    """The MoE layers of a model, or of a `part` of one, whose experts may live in different clusters.

    Raises:
        ValueError: see `expert_layers`; or an expert is more than its projections, and a token in another cluster would
            meet another expert's share of the rest, or none.
    """
    layers = expert_layers(model, may_have_none=part)
    for layer in layers:
        if others := layer.others():
            raise ValueError(
                f"the experts of {type(model).__name__} cannot live in different clusters: beside their projections "
                f"they have {', '.join(others)}"
            )
    return layers


def is_router(name: str, layers: Iterable[ExpertLayer]) -> bool:
    """Whether a module or parameter belongs to the router of one of `layers`."""
    blocks = (layer.name.rpartition(".")[0] for layer in layers)
    return not {"gate", "router"}.isdisjoint(name.split(".")) and any(
        name.startswith(f"{block}.") for block in blocks
    )


def top_k_of(configuration: Any) -> int | None:
    """How many experts each token chooses, as a transformers configuration says; None if it does not."""
    text = configuration.get_text_config(decoder=True)
    return next((k for field in TOP_K if (k := getattr(text, field, None))), None)


def layer_index(name: str) -> int:
    """Which decoder layer a module or parameter of this dotted name belongs to.

    Raises:
        ValueError: the name does not say.
    """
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
    """Keep this cluster's experts and send other tokens to where their experts live; changes `model` in place.

    Args:
        model: a transformers MoE model with all its experts.
        placement: over the fabric's clusters, covering every MoE layer of the model. Copies of a replicated expert are
            used where they are nearest; keeping them together is the sync's business.
        fabric: of this rank.
        parallel: how the cluster's ranks share its experts: each keeps its own only, in parameters that are attributes
            of their modules but not registered. `model.to`, `state_dict` and `parameters` do not see them,
            `build_engine` does. None keeps all of them on each rank.
        part: the model is a stage of a pipeline and lacks some of the placement's layers.
        rows: how tokens travel to other clusters and back while the model is in training mode, the same on all of them,
            such as `ROW_LEVELS["half"]` of `moe_fragment.settings.dispatch_quantization`. Otherwise they travel as they are.

    Returns:
        the same model, with `model.fragmented` describing what was done.

    Raises:
        ValueError: the placement does not fit the model or the fabric, the model is fragmented already or wrapped by
            DeepSpeed, its experts are more than their projections, or it did not take the `cross_cluster`
            implementation. An optimizer that was built before and holds experts says so in its next step.
    """
    if hasattr(model, "fragmented"):
        raise ValueError("the model is fragmented already")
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
        top_k=top_k if isinstance(top_k, int) else 0,  # some have one for each layer
        slots=range(first, end),
    )
    own_routers = tuple(routers(model))
    biases = () if own_routers else selection_biases(model, layers, placement.num_experts)
    use_routers_in_fp32(model, layers)
    fragmented = Fragmented(placement, fabric.cluster, layers, statistics, own_routers, biases, parallel)
    for position, layer in zip(fragmented.positions(), layers, strict=True):
        experts = list(fragmented.held(layer))
        for attribute, parameter in list(layer.stacked()):
            # A cluster without experts in this layer has nothing to train; DeepSpeed cannot partition empty groups.
            trains = parameter.requires_grad and (bool(experts) or parallel is not None)
            kept = nn.Parameter(parameter.detach()[experts].clone(), requires_grad=trains)
            retire(parameter, f"{layer.name}.{attribute}")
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
        setattr(layer.module, ATTRIBUTE, path)
        if model.config.model_type in SHARED_LAST:
            offer_shared_experts(model.get_submodule(layer.name.rpartition(".")[0]))
    _use_cross_cluster(model, layers)
    model.fragmented = fragmented
    return model


def _check_placement(
    layers: tuple[ExpertLayer, ...], placement: Placement, fabric: Fabric, part: bool
) -> None:
    if tuple(placement.clusters) != tuple(fabric.names):
        raise ValueError(f"the placement is for clusters {placement.clusters}, the fabric has {fabric.names}")
    for layer in layers:
        if layer.index not in placement.layers:
            raise ValueError(f"the placement says nothing about layer {layer.index}, which has experts")
        if placement.num_experts != layer.module.num_experts:
            raise ValueError(
                f"the placement places {placement.num_experts} experts, {layer.name} has {layer.module.num_experts}"
            )
    unknown = set(placement.layers) - {layer.index for layer in layers}
    if unknown and not part:
        raise ValueError(
            f"the placement places experts of layers {sorted(unknown)}, which have none in this model"
        )


def _check_not_wrapped(model: nn.Module) -> None:
    """DeepSpeed would go on training the whole experts, which the model no longer uses."""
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
            f"{type(model).__name__} did not take the {IMPLEMENTATION} experts implementation ({ignored[0]} still "
            f"uses {layers[0].module.config._experts_implementation}); its experts class must be decorated with "
            f"transformers' use_experts_implementation"
        )


def local_state(state: Mapping[str, torch.Tensor], fragmented: Fragmented) -> dict[str, torch.Tensor]:
    """The part of a whole model's state dict that this rank holds (stacked parameters sliced to its experts)."""
    local = {}
    for name, tensor in state.items():
        ids = fragmented.expert_ids(name)
        local[name] = tensor if ids is None else tensor[list(ids)]
    return local
