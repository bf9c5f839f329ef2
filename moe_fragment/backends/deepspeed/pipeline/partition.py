"""Which stage of a pipeline runs which pieces of a model: DeepSpeed's own methods, and by measurement."""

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
    Piece,
    parameters_of,
    pieces,
)
from moe_fragment.fabric import Fabric
from moe_fragment.models.materialize import Weights
from moe_fragment.placement import Placement
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import BY_TYPE, MEASURED, partition_method, pipeline_stages


def partition(model: Any, config: Mapping[str, Any], own: range | None = None) -> list[int]:
    """Bounds of the stages: stage s runs the pieces [bounds[s], bounds[s + 1]).

    DeepSpeed's methods weigh a whole model's pieces, all experts included, so that all clusters come to the same. For
    `measured` see `partition_by_measurement`; here it is `uniform`.

    Args:
        model: whole, not fragmented.
        config: DeepSpeed configuration.
        own: the pieces that this cluster of a chain has; None for all.

    Raises:
        ConfigError: the model cannot be cut like that.
    """
    partition_balanced, partition_uniform = _deepspeeds()
    row, stages, method = pieces(model), pipeline_stages(config), partition_method(config)
    if own is not None:
        row = row[own.start : own.stop]
    if stages == 1:
        bounds = [0, len(row)]
    elif isinstance(method, list):
        bounds = [sum(method[:stage]) for stage in range(stages + 1)]
    elif method in ("uniform", MEASURED):
        bounds = partition_uniform(len(row), stages)
    elif method == "parameters":
        bounds = partition_balanced(_sizes(row), stages)
    else:
        bounds = partition_balanced(_of_type(row, method.removeprefix(BY_TYPE)), stages)
    return [bound + (own.start if own else 0) for bound in checked(bounds, row)]


def partition_by_measurement(
    model: Any,
    config: Mapping[str, Any],
    placement: Placement,
    fabric: Fabric,
    *,
    weights: Weights | None = None,
    sample: tuple[int, int],
    micro_batches: int,
) -> list[int]:
    """Bounds that suit what the pieces cost on all clusters; collective over the fleet.

    The first rank of each cluster measures; see `layer_costs`.

    Args:
        model: whole, not fragmented.
        config: DeepSpeed configuration.
        placement: of the experts.
        fabric: of this rank.
        weights: where those are that the model has on the meta device.
        sample: sequences and tokens per sequence of a micro-batch.
        micro_batches: of a step.

    Raises:
        ConfigError: the model has fewer pieces than there are stages.
        FleetError: a cluster did not say what it measured.
    """
    from moe_fragment.backends.deepspeed.pipeline.layer_costs import Cost, balance, measure_costs

    stages = pipeline_stages(config)
    partition(model, config)  # refuses a model that cannot be cut before anybody measures it
    own: list[dict[str, float]] = []
    if fabric.local_rank == 0:
        width = fabric.local_ranks // stages
        costs = measure_costs(
            model, config, placement, fabric.cluster, weights=weights, width=width, sample=sample
        )
        own = [asdict(cost) for cost in costs]
    heard = fabric.gather("layer costs", own, kept=True)
    return balance([[Cost(**cost) for cost in costs] for costs in heard], stages, micro_batches)


def checked(bounds: Sequence[int], row: Sequence[Piece]) -> list[int]:
    """Bounds that give every stage something.

    Raises:
        ConfigError: they do not.
    """
    if bounds[-1] != len(row):
        raise ConfigError(
            f"deepspeed: pipeline.partition: expected {len(row)} layers in all ({_listed(row)}), got {bounds[-1]}"
        )
    empty = [stage for stage in range(len(bounds) - 1) if bounds[stage] >= bounds[stage + 1]]
    if empty:
        raise ConfigError(
            f"deepspeed: pipeline.stages: stage {empty[0]} would have none of the model's {len(row)} layers "
            f"(embedding, decoder layers, norm, head)"
        )
    return [int(bound) for bound in bounds]


def _listed(row: Sequence[Piece]) -> str:
    layers = sum(piece.name not in (EMBEDDING, NORM, HEAD) for piece in row)
    first, last = "embedding, " * (row[0].name == EMBEDDING), ", norm, head" * (row[-1].name == HEAD)
    return f"{first}{layers} decoder layers{last}"


def _deepspeeds() -> tuple[Callable[[list[int], int], list[int]], Callable[[int, int], list[int]]]:
    """Its ways to share out weights and numbers.

    Whoever reads a recipe may be the first here to import DeepSpeed, which says what accelerator it finds and writes
    its log to standard output from then on, where a command's answer belongs.
    """
    disabled = logging.root.manager.disable
    logging.disable(logging.WARNING)
    try:
        with contextlib.redirect_stdout(sys.stderr):
            from deepspeed.runtime.utils import partition_balanced, partition_uniform
    finally:
        logging.disable(disabled)
    return partition_balanced, partition_uniform


def _sizes(row: Sequence[Piece]) -> list[int]:
    return [sum(parameter.numel() for parameter in parameters_of(piece.module)) for piece in row]


def _of_type(row: Sequence[Piece], pattern: str) -> list[int]:
    matches = [int(bool(re.search(pattern, type(piece.module).__name__, re.IGNORECASE))) for piece in row]
    if not any(matches):
        names = ", ".join(dict.fromkeys(type(piece.module).__name__ for piece in row))
        raise ConfigError(f"deepspeed: pipeline.partition: {BY_TYPE}{pattern}: matches none of {names}")
    return matches
