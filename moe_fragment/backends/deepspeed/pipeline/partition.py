"""Partition a model's layers into pipeline stages.

The split uses either one of DeepSpeed's partition methods or the measured cost of each layer.
"""

from __future__ import annotations

import contextlib
import logging
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from moe_fragment.backends.deepspeed.pipeline.stages import (
    EMBEDDING,
    HEAD,
    NORM,
    PipelineLayer,
    parameters_of,
    pipeline_layers,
)
from moe_fragment.fabric import Fabric
from moe_fragment.models.materialize import Weights
from moe_fragment.placement import Placement
from moe_fragment.planning.pipeline_partition import minimax_partition
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import BY_TYPE, MEASURED, partition_method, pipeline_stages


def partition(model: Any, config: Mapping[str, Any], local_layers: range | None = None) -> list[int]:
    """Split a model's layers into pipeline stages and return the boundaries.

    Stage `s` runs `layers[bounds[s]:bounds[s + 1]]`. If the pipeline spans clusters, pass this cluster's layer range as
    `local_layers`.

    `model` must still have all its experts, so that every cluster computes the same layer sizes. This function does not
    time layers, so it treats `pipeline.partition: measured` as `uniform`.

    Raises:
        ConfigError: the model cannot be partitioned as configured.
    """
    partition_balanced, partition_uniform = _import_partitioners()
    layers, stages, method = pipeline_layers(model), pipeline_stages(config), partition_method(config)
    if local_layers is not None:
        layers = layers[local_layers.start : local_layers.stop]
    if stages == 1:
        bounds = [0, len(layers)]
    elif isinstance(method, list):
        bounds = [sum(method[:stage]) for stage in range(stages + 1)]
    elif not all(layer.can_start_stage for layer in layers):
        bounds = _partition_around_shortcuts(layers, _weights(layers, method), stages)
    elif method in ("uniform", MEASURED):
        bounds = partition_uniform(len(layers), stages)
    else:
        bounds = partition_balanced(_weights(layers, method), stages)
    return [bound + (local_layers.start if local_layers else 0) for bound in _check_bounds(bounds, layers)]


def partition_by_measurement(
    model: Any,
    config: Mapping[str, Any],
    placement: Placement,
    fabric: Fabric,
    *,
    weights: Weights | None = None,
    sample: tuple[int, int],
    micro_batches: int,
    expert_shares: Sequence[float] | None = None,
) -> list[int]:
    """Measure the cost of each layer, and return pipeline stage boundaries that balance the costs.

    Every rank of the fleet must call this, but only rank 0 of each cluster measures. Pass the full `model`, before its
    experts are split across clusters. `sample` is the shape of a micro-batch: (batch size, sequence length).

    Raises:
        ConfigError: the model has fewer layers than there are stages.
        FleetError: a cluster did not report its measurements.
    """
    from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost, balance, measure_costs

    stages = pipeline_stages(config)
    partition(model, config)  # fail before measuring if the model cannot be partitioned
    measured: list[dict[str, float]] = []
    if fabric.local_rank == 0:
        width = fabric.local_ranks // stages
        costs = measure_costs(
            model,
            config,
            placement,
            fabric.cluster,
            weights=weights,
            width=width,
            sample=sample,
            expert_shares=expert_shares,
        )
        measured = [asdict(cost) for cost in costs]
    gathered = fabric.gather("layer costs", measured, kept=True)
    costs_CN = [[Cost(**cost) for cost in costs] for costs in gathered]
    return balance(costs_CN, stages, micro_batches, _inside_shortcuts(pipeline_layers(model)))


def _partition_around_shortcuts(
    layers: Sequence[PipelineLayer], weights: Sequence[int], stages: int
) -> list[int]:
    """Return the boundaries that minimize the largest weight of a stage, and that cut no shortcut."""
    inside = _inside_shortcuts(layers)
    if stages > (most := len(layers) - len(inside)):
        raise ConfigError(
            f"deepspeed: pipeline.stages: the layers that a shortcut bypasses (moe_shortcut) must share a stage, "
            f"which allows at most {most} stages, got {stages}"
        )
    return minimax_partition(len(layers), stages, lambda _, low, high: sum(weights[low:high]), inside)[1]


def _inside_shortcuts(layers: Sequence[PipelineLayer]) -> set[int]:
    return {index for index, layer in enumerate(layers) if not layer.can_start_stage}


def _weights(layers: Sequence[PipelineLayer], method: str) -> list[int]:
    if method in ("uniform", MEASURED):
        return [1] * len(layers)
    return _sizes(layers) if method == "parameters" else _match_type(layers, method.removeprefix(BY_TYPE))


def _check_bounds(bounds: Sequence[int], layers: Sequence[PipelineLayer]) -> list[int]:
    """Return the stage boundaries, or raise ConfigError if they miss a layer or leave a stage empty."""
    if bounds[-1] != len(layers):
        raise ConfigError(
            f"deepspeed: pipeline.partition: expected {len(layers)} layers in all "
            f"({_describe_layers(layers)}), but the stages add up to {bounds[-1]}"
        )
    empty = [stage for stage in range(len(bounds) - 1) if bounds[stage] >= bounds[stage + 1]]
    if empty:
        raise ConfigError(
            f"deepspeed: pipeline.stages: stage {empty[0]} would have none of the model's {len(layers)} layers "
            f"(embedding, decoder layers, norm, head). The {len(bounds) - 1} stages are numbered from 0. "
            "Use fewer stages."
        )
    for stage, bound in enumerate(bounds[:-1]):
        if not layers[bound].can_start_stage:
            raise ConfigError(
                f"deepspeed: pipeline.partition: stage {stage} would start at {layers[bound].name}, inside the "
                "shortcut of an MoE layer (moe_shortcut). End the previous stage after an MoE layer."
            )
    return [int(bound) for bound in bounds]


def _describe_layers(layers: Sequence[PipelineLayer]) -> str:
    count = sum(layer.name not in (EMBEDDING, NORM, HEAD) for layer in layers)
    first, last = "embedding, " * (layers[0].name == EMBEDDING), ", norm, head" * (layers[-1].name == HEAD)
    return f"{first}{count} decoder layers{last}"


def _import_partitioners() -> tuple[Callable[[list[int], int], list[int]], Callable[[int, int], list[int]]]:
    """Import DeepSpeed's two partition functions without writing to standard output.

    On first import, DeepSpeed logs its accelerator and binds its logger to standard output. That would corrupt the
    output of a command that only validates a recipe.
    """
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            from deepspeed.runtime.utils import partition_balanced, partition_uniform
    finally:
        logging.disable(disabled)
    return partition_balanced, partition_uniform


def _sizes(layers: Sequence[PipelineLayer]) -> list[int]:
    return [sum(parameter.numel() for parameter in parameters_of(layer.module)) for layer in layers]


def _match_type(layers: Sequence[PipelineLayer], pattern: str) -> list[int]:
    matches = [int(bool(re.search(pattern, type(layer.module).__name__, re.IGNORECASE))) for layer in layers]
    if not any(matches):
        names = ", ".join(dict.fromkeys(type(layer.module).__name__ for layer in layers))
        raise ConfigError(
            f"deepspeed: pipeline.partition: {BY_TYPE}{pattern}: matches none of the model's layer classes: {names}"
        )
    return matches
