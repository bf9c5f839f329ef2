"""Explains that a rank ran out of device memory, and names the settings that would reduce its use."""

from __future__ import annotations

import math
import re
from collections.abc import Iterator

from moe_fragment.launch.processes import ERROR_PREFIX, IN_FIRST_STEP, OUT_OF_MEMORY
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.launch.startup_phases import PHASES, STEP_COMPLETED, reached_phases
from moe_fragment.schema import ConfigError, FieldError, parse_yaml
from moe_fragment.settings.deepspeed import is_bf16, offloads
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override

_ACCELERATOR = re.compile(r"\b(CUDA|HIP|XPU)\b.*out of memory|_STATUS_ALLOC_FAILED", re.IGNORECASE)
"""Matches failed allocations of torch, the driver, NCCL, cuBLAS and cuDNN."""
_CPU = re.compile(r"DefaultCPUAllocator: (can't allocate|not enough) memory")


def explain_out_of_memory(
    error: BaseException, config: FleetConfig, cluster: str, rank: int
) -> tuple[int, str] | None:
    """Return this rank's exit code and message if `error` is due to a lack of device memory, and otherwise None.

    A rank that has not completed a step would fail again, so its exit code prevents a restart. Later, a restart may
    help, for example against fragmentation.
    """
    detail = _failed_allocation(error, on_cpu=_is_on_cpu(config, cluster))
    if detail is None:
        return None
    in_step = PHASES[-1] in reached_phases
    if STEP_COMPLETED in reached_phases:
        code = 1
        activity = "during training"
    else:
        code = BAD_INPUT
        activity = IN_FIRST_STEP if in_step else "while loading the model"
    if not isinstance(config, Recipe):
        remedies = ["smaller micro-batches", "activation checkpointing"] if in_step else []
        remedies.append("a higher ZeRO stage")
    else:
        remedies = memory_overrides(config, cluster, in_step=in_step)
        remedies += ["a lower data.sequence_length"] if in_step else []
        remedies += ["model.lora"] if config.model.pretrained and config.model.lora is None else []
        if config.model.lora is not None and config.model.expert_quantization == "none":
            remedies.append("model.expert_quantization in a new run")
    advice = ", ".join([*remedies, "or more devices"]) if remedies else "more devices"
    message = (
        f"cluster {cluster}, rank {rank}: {OUT_OF_MEMORY} {activity}; try {advice}\n{ERROR_PREFIX}{detail}"
    )
    return code, message


def memory_overrides(recipe: Recipe, cluster: str, *, in_step: bool) -> list[str]:
    """Return overrides that would each save device memory in a cluster, and that the recipe would accept."""
    candidates = list(_activation_overrides(recipe, cluster)) if in_step else []
    candidates += _state_overrides(recipe, cluster)
    return [override for override in candidates if _is_valid(recipe, override)]


def _activation_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    if not recipe.model.activation_checkpointing:
        yield "model.activation_checkpointing=true"
    topology = recipe.fleet()
    sequences = (
        recipe.batches(topology)[topology.index(cluster)] if recipe.mode.splits_batch else recipe.train.batch
    )
    sequences_per_rank = math.ceil(sequences / _data_parallel_size(recipe, cluster))
    if sequences_per_rank > recipe.train.accumulation:
        yield f"train.gradient_accumulation_steps={min(2 * recipe.train.accumulation, sequences_per_rank)}"
    if recipe.experts.defer:
        yield "experts.delay_wgrad=0"
    if recipe.experts.ahead:
        yield "experts.overlap_forward_backward=false"


def _state_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    """Yield overrides that shrink a rank's weights, gradients and optimizer state."""
    engine = recipe.deepspeed_config(cluster)
    section = f"deepspeed.clusters.{cluster}" if cluster in recipe.deepspeed.clusters else "deepspeed.config"
    trains_base = recipe.model.lora is None
    if _data_parallel_size(recipe, cluster) > 1:
        if not recipe.experts.local_parallel:
            yield "experts.expert_parallel=true"
        stage = engine["zero_optimization"]["stage"]
        if stage < 3:  # Only stage 3 shards frozen weights.
            yield f"{section}.zero_optimization.stage={stage + 1 if trains_base else 3}"
    if not _is_on_cpu(recipe, cluster):
        if not is_bf16(engine):
            yield f"{section}.bf16.enabled=true"
        if not offloads(engine):
            yield f"{section}.zero_optimization.offload_optimizer.device=cpu"
    if len(recipe.fleet().clusters) > 1:
        if recipe.mode.keeps_replicas and recipe.experts.replica_quantization != "int4":
            yield "experts.replica_quantization=int4"
        if recipe.placement.policy == "replicated":
            yield "placement.policy=even"


def _data_parallel_size(recipe: Recipe, cluster: str) -> int:
    topology = recipe.fleet()
    ranks = topology.clusters[topology.index(cluster)].size
    return ranks // (recipe.stages_of(cluster) * recipe.tensor_parallel_size(cluster))


def _is_on_cpu(config: FleetConfig, cluster: str) -> bool:
    topology = config.fleet()
    return topology.clusters[topology.index(cluster)].accelerator == "cpu"


def _is_valid(recipe: Recipe, override: str) -> bool:
    data = parse_yaml(recipe.dump())
    try:
        apply_override(data, override)
        Recipe.from_dict(data)
    except (ConfigError, FieldError):
        return False
    return True


def _failed_allocation(error: BaseException, *, on_cpu: bool) -> str | None:
    """Return the line about a failed allocation from `error` or from an error that led to it."""
    causes = [error]
    while (cause := causes[-1].__cause__ or causes[-1].__context__) is not None and cause not in causes:
        causes.append(cause)
    for cause in reversed(causes):
        for line in str(cause).splitlines():
            if _ACCELERATOR.search(line) or (on_cpu and _CPU.search(line)):
                return line
    return None
