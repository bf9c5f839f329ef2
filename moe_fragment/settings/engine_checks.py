"""Check a recipe against the DeepSpeed configurations of its clusters, with or without a cross-cluster pipeline."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from moe_fragment.schema import FieldError
from moe_fragment.settings.deepspeed import (
    MEASURED,
    is_bf16,
    offloads,
    partition_method,
    pipeline_stages,
    tensor_parallel_size,
)
from moe_fragment.topology import Topology

if TYPE_CHECKING:
    from moe_fragment.settings.fleet import FleetConfig

Engines = Mapping[str, Mapping[str, Any]]
"""The resolved DeepSpeed configuration of each cluster, by cluster name."""


def check_engines(recipe: FleetConfig, engines: Engines, topology: Topology) -> None:
    """Raise `FieldError` if the DeepSpeed configurations conflict with each other or with the recipe."""
    first = topology.names[0]
    for name, size in zip(topology.names, topology.sizes, strict=True):
        config, stages = engines[name], pipeline_stages(engines[name])
        for field, read in (("stages", pipeline_stages), ("partition", partition_method)):
            if (
                recipe.chain is None
                and read(config) != read(engines[first])
                and (stages > 1 or field == "stages")
            ):
                raise FieldError(
                    "deepspeed",
                    f"pipeline.{field}: {read(config)} on cluster {name}, {read(engines[first])} on cluster "
                    f"{first}; use the same value on every cluster. Clusters can exchange tokens only if they "
                    "split the model into the same pipeline stages",
                )
        if size % stages:
            raise FieldError(
                "deepspeed",
                f"pipeline.stages: expected a divisor of the {size} ranks of cluster {name}, got {stages}",
            )
        _check_tensor_parallel(recipe, config, name, size)
        if offloads(config) and recipe.local_shares(topology, name) is not None:
            raise FieldError(
                "experts.expert_parallel",
                f"conflicts with zero_optimization.offload_optimizer on cluster {name}, because offloading already "
                "shards the experts' optimizer state. Set experts.expert_parallel to false.",
            )
        shares, width = recipe.experts.local_parallel, size // stages
        if isinstance(shares, dict) and name in shares and len(shares[name]) != width:
            group = "cluster" if stages == 1 else "stage"
            raise FieldError(
                f"experts.expert_parallel.{name}",
                f"expected {width} numbers, one per rank of the {group}, got {len(shares[name])}; each number is "
                "that rank's share of the experts",
            )
        if is_bf16(config) != is_bf16(engines[first]):
            in_bf16, in_fp32 = (name, first) if is_bf16(config) else (first, name)
            raise FieldError(
                f"deepspeed.clusters.{name}",
                f"cluster {in_bf16} trains in bf16, but cluster {in_fp32} trains in fp32. Clusters exchange "
                "activations, so set bf16.enabled to the same value on every cluster",
            )
    check_overlap(recipe, engines)
    if recipe.chain is not None:
        _reject_unused_fields(recipe)
        _check_cross_cluster_partition(recipe.given_layers, engines)
    elif topology.num_rails % recipe.stages:
        raise FieldError(
            "topology.rails",
            f"expected a multiple of the {recipe.stages} stages (pipeline.stages), got {topology.num_rails}; "
            "every stage needs the same number of rails",
        )


def _check_tensor_parallel(recipe: FleetConfig, config: Mapping[str, Any], cluster: str, ranks: int) -> None:
    size = tensor_parallel_size(config)
    if size > 1 and (recipe.chain is not None or pipeline_stages(config) > 1):
        pipeline = "pipeline.stages" if recipe.chain is None else "cross_cluster_pipeline"
        raise FieldError(
            "deepspeed",
            f"tensor_parallel.autotp_size: cannot be combined with {pipeline} on cluster {cluster}, because a "
            "pipeline gives every rank of a stage different sequences; remove one of the two",
        )
    if ranks % size:
        raise FieldError(
            "deepspeed",
            f"tensor_parallel.autotp_size: expected a divisor of the {ranks} ranks of cluster {cluster}, got "
            f"{size}; change it, or give that cluster its own configuration in deepspeed.clusters",
        )


def check_overlap(recipe: FleetConfig, engines: Engines) -> None:
    """Raise `FieldError` if a cluster's DeepSpeed engine does not support an enabled communication overlap option."""
    for name, config in engines.items():
        zero3 = config["zero_optimization"]["stage"] == 3
        if zero3 and recipe.experts.interleave > 1:
            raise FieldError(
                "experts.interleave",
                f"ZeRO-3 (cluster {name}) does not support interleaving chunks of a micro-batch, because it "
                "gathers weights for one chunk at a time. Use ZeRO stage 1 or 2. If you only need smaller "
                "micro-batches, raise train.gradient_accumulation_steps instead",
            )
        if recipe.sync.early and tensor_parallel_size(config) > 1:
            raise FieldError(
                "sync.overlap_grad_reduce",
                f"cannot be combined with tensor_parallel.autotp_size on cluster {name}, because no rank has the "
                "whole trunk gradient; replace this field with train.overlap: auto",
            )
        for field, enabled, reason in (
            (
                "experts.overlap_forward_backward",
                recipe.experts.ahead,
                "DeepSpeed controls the order of forward and backward passes",
            ),
            (
                "experts.delay_wgrad",
                recipe.experts.defer,
                "DeepSpeed controls the order of forward and backward passes",
            ),
            ("sync.overlap_grad_reduce", recipe.sync.early, "no rank has the whole trunk gradient"),
        ):
            if enabled and (zero3 or pipeline_stages(config) > 1):
                raise FieldError(
                    field,
                    f"cluster {name} runs ZeRO-3 or a pipeline. Neither supports this setting, because {reason}. "
                    "Use ZeRO stage 1 or 2 without a pipeline, or replace this field with train.overlap: auto",
                )


def _reject_unused_fields(recipe: FleetConfig) -> None:
    """Raise `FieldError` for settings that have no effect in a cross-cluster pipeline.

    Such a pipeline keeps each layer on one cluster. It neither replicates the trunk nor sends tokens to experts on
    other clusters.
    """
    for name, allowed in (
        ("placement", ("adopted",)),
        ("experts", ("local_parallel", "kernel")),
        ("sync", ()),
    ):
        section = getattr(recipe, name)
        defaults = type(section)().model_dump()
        for field, value in section.model_dump().items():
            if value != defaults[field] and field not in allowed:
                advice = (
                    "use cross_cluster_pipeline.activation_quantization" if field == "rows" else "remove it"
                )
                raise FieldError(
                    f"{name}.{field}",
                    f"has no effect with cross_cluster_pipeline, where each layer is on one cluster; {advice}",
                )
    for field, is_set, reason in (
        ("train.shares", recipe.train.shares == "auto", "every cluster computes all sequences"),
        ("train.keep_global_batch_size", recipe.train.keep_batch, "the batch size never changes"),
        (
            "fabric.max_expert_staleness",
            recipe.fabric.stale_experts is not None,
            "all clusters roll back together after a failure",
        ),
    ):
        if is_set:
            raise FieldError(field, f"has no effect with cross_cluster_pipeline, where {reason}; remove it")
    if recipe.train.only_measure:
        raise FieldError(
            "cross_cluster_pipeline",
            "profiling needs the whole model on each cluster; remove cross_cluster_pipeline while you run "
            "`moe-fragment profile`",
        )


def _check_cross_cluster_partition(layers: Mapping[str, int] | None, engines: Engines) -> None:
    if len(engines) == 1:
        raise FieldError("cross_cluster_pipeline", "expected two clusters or more, the topology has one")
    for name, config in engines.items():
        stages, field = pipeline_stages(config), f"cross_cluster_pipeline.layers.{name}"
        if layers is not None and name not in layers:
            raise FieldError(
                field,
                "required, because other clusters have a layer count; set one for all clusters or for none",
            )
        if layers is not None and layers[name] < stages:
            raise FieldError(field, f"expected at least {stages} layers, one per stage, got {layers[name]}")
        if stages > 1 and partition_method(config) == MEASURED:
            raise FieldError(
                "deepspeed",
                f"pipeline.partition: {MEASURED} is not supported with cross_cluster_pipeline, because the "
                "clusters hold different layers; set it to `parameters` or `uniform`",
            )
