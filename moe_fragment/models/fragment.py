"""Shard an MoE model's experts over clusters, and dispatch tokens to remote experts over the fabric.

This works for any transformers model whose experts module uses `ALL_EXPERTS_FUNCTIONS` and stacks its experts along
the first dimension of `down_proj` and `gate_up_proj` (or `up_proj`). Only that dimension shrinks; parameter names do
not change.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from moe_fragment.experts import (
    IMPLEMENTATION,
    CrossClusterDispatcher,
    ExpertParallel,
    ExpertStatistics,
    LayerPlacement,
    register,
)
from moe_fragment.experts.shared_overlap import SHARED_LAST, overlap_shared_experts
from moe_fragment.fabric import Fabric
from moe_fragment.models.attention.decoder import use_document_attention
from moe_fragment.models.fp32_router import use_routers_in_fp32
from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.moe_layers import (
    ExpertLayer,
    expert_layers,
    placeable_layers,
    top_k_of,
)
from moe_fragment.models.optimizer_guard import mark_replaced
from moe_fragment.models.peft_support import guard_experts, unwrap_peft
from moe_fragment.models.router import routers
from moe_fragment.models.save_guard import guard_saving
from moe_fragment.models.selection_bias import selection_biases
from moe_fragment.observe.layout import SAMPLED
from moe_fragment.placement import Placement
from moe_fragment.settings.dispatch_quantization import DISPATCH_FORMATS, RowFormats

__all__ = ["expert_layers", "fragment"]  # `expert_layers` was released under this module.


def fragment(
    model: Any,
    placement: Placement,
    fabric: Fabric,
    parallel: ExpertParallel | None = None,
    *,
    part: bool = False,
    rows: RowFormats = DISPATCH_FORMATS["none"],
) -> Any:
    """Shard a model's experts over the fleet in place, keeping only this cluster's experts.

    Tokens are then dispatched to the clusters that hold their experts. Build the optimizer afterwards: one that
    holds the unsharded experts raises an error in its next step. `sdpa` attention runs per document from then on.

    Args:
        model: A transformers MoE model with all its experts. peft may wrap it before or after this call, as long as
            no adapter targets the routed experts.
        placement: Assigns the experts of every MoE layer to the fabric's clusters. Tokens use the nearest replica
            of an expert; the sync strategy keeps replicas consistent.
        fabric: This rank's connection to the other clusters.
        parallel: Also shards the cluster's experts over its ranks. Expert parameters then become unregistered
            attributes, which `build_engine` handles but `to`, `state_dict` and `parameters` do not see.
        part: Whether the model is a pipeline stage that lacks some of the placement's layers.
        rows: How token vectors sent between clusters are quantized in training. Must match on all clusters. See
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
    fragmented = Fragmented(
        placement, fabric.cluster, layers, statistics, native_routers, biases, parallel, is_stage=part
    )
    for position, layer in zip(fragmented.positions(), layers, strict=True):
        experts = list(fragmented.held(layer))
        for attribute, parameter in list(layer.stacked()):
            # A cluster without experts in this layer has nothing to train; DeepSpeed cannot partition empty groups.
            trains = parameter.requires_grad and (bool(experts) or parallel is not None)
            kept = nn.Parameter(parameter.detach()[experts].clone(), requires_grad=trains)
            fragmented.unsharded[f"{layer.name}.{attribute}"] = torch.empty(
                parameter.shape, device="meta", requires_grad=parameter.requires_grad
            )
            mark_replaced(parameter, f"{layer.name}.{attribute}")
            if parallel is not None:
                del layer.module._parameters[attribute]
                layer.module.__dict__[attribute] = kept
            else:
                setattr(layer.module, attribute, kept)
        layer.module.num_experts = len(experts)
        tables = LayerPlacement.of(placement, layer.index, fabric.cluster, fabric.near)
        dispatcher = CrossClusterDispatcher(
            fabric,
            tables,
            index=layer.index,
            layer=position,
            statistics=statistics,
            parallel=parallel,
            formats=rows,
        )
        dispatcher.force_backward = parallel is not None or not all(placement.layers[layer.index])
        dispatcher.exchanges.keep_returned = getattr(layer.module.config, "moe_latent_size", None) is not None
        layer.module.dispatcher = dispatcher
        guard_experts(model, layer.name)
        if model.config.model_type in SHARED_LAST:
            overlap_shared_experts(model.get_submodule(layer.name.rpartition(".")[0]))
    _use_cross_cluster(model, layers)
    use_document_attention(model)
    model.fragmented = fragmented
    guard_saving(wrapper)
    return wrapper


def _check_placement(
    layers: tuple[ExpertLayer, ...], placement: Placement, fabric: Fabric, part: bool
) -> None:
    if tuple(placement.clusters) != tuple(fabric.names):
        raise ValueError(
            f"the expert placement is for clusters {placement.clusters}, but the fleet has {fabric.names}; "
            f"use the same names in the same order"
        )
    for layer in layers:
        if layer.index not in placement.layers:
            raise ValueError(
                f"the expert placement has no entry for MoE layer {layer.index}; include every MoE layer"
            )
        if placement.num_experts != layer.module.num_experts:
            raise ValueError(
                f"the expert placement has {placement.num_experts} experts per layer, but "
                f"{layer.name} has {layer.module.num_experts}"
            )
    unknown = set(placement.layers) - {layer.index for layer in layers}
    if unknown and not part:
        raise ValueError(
            f"the expert placement includes layers {sorted(unknown)}, which have no experts in this model; "
            f"remove them from the placement"
        )


def _check_not_wrapped(model: nn.Module) -> None:
    """Refuse a model that DeepSpeed has wrapped, because the engine would keep training the unsharded experts."""
    # ZeRO attaches its own functions to every parameter that it manages.
    attached = (value for parameter in model.parameters() for value in vars(parameter).values())
    if any(str(getattr(value, "__module__", "")).startswith("deepspeed.") for value in attached):
        raise ValueError("DeepSpeed already wraps this model; call fragment() before deepspeed.initialize")


def _use_cross_cluster(model: Any, layers: tuple[ExpertLayer, ...]) -> None:
    model.set_experts_implementation(IMPLEMENTATION)
    ignored = [
        layer.name for layer in layers if layer.module.config._experts_implementation != IMPLEMENTATION
    ]
    if ignored:
        raise ValueError(
            f"{type(model).__name__} did not switch to the {IMPLEMENTATION} experts implementation. Layer "
            f"{ignored[0]} still uses {layers[0].module.config._experts_implementation}. Decorate the model's "
            "experts class with transformers' use_experts_implementation"
        )
