"""Explains that a rank ran out of device memory, and names the settings that would reduce its use."""

from __future__ import annotations

import re
from collections.abc import Iterator

from moe_fragment.launch.exit_codes import exception_chain
from moe_fragment.launch.exit_record import ExitKind, ExitRecord
from moe_fragment.launch.memory_fallback import (
    FallbackFile,
    accepts,
    accumulation_overrides,
    checkpointing_overrides,
    deepspeed_section,
    is_on_cpu,
    sharding_overrides,
    with_fallback,
)
from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.launch.startup_phases import PHASES, STEP_COMPLETED, reached_phases
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.recipe import Recipe

OUT_OF_MEMORY = "out of device memory"
_ACCELERATOR = re.compile(
    r"""
    \b(CUDA|HIP|XPU)\b.*out\ of\ memory        # torch, Triton and the runtime
    | \b(CUDA_ERROR_OUT_OF_MEMORY|hipErrorOutOfMemory)\b
    | Failed\ to\ CUDA\ [cm]alloc\b            # NCCL and RCCL; "host alloc" is pinned host memory
    | _STATUS_ALLOC_FAILED                     # cuBLAS, cuSOLVER and cuDNN 8
    | _DEVICE_ALLOCATION_FAILED                # cuDNN 9
    """,
    re.IGNORECASE | re.VERBOSE,
)
"""Matches failed allocations of device memory. Of NCCL's warnings, torch reports only the last one."""
_CPU = re.compile(r"DefaultCPUAllocator: (can't allocate|not enough) memory")


def explain_out_of_memory(
    error: BaseException, config: FleetConfig, cluster: str, rank: int
) -> tuple[int, ExitRecord] | None:
    """Return this rank's exit code and record if `error` is due to a lack of device memory, and otherwise None.

    A rank that has not completed a step would fail again, so its exit code prevents a restart. Later, a restart may
    help, for example against fragmentation.
    """
    detail = failed_allocation(error, config, cluster)
    if detail is None:
        return None
    in_step = PHASES[-1] in reached_phases
    code = 1 if STEP_COMPLETED in reached_phases else BAD_INPUT
    kind, problem = classify_out_of_memory()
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
    return code, ExitRecord(f"cluster {cluster}, rank {rank}: {problem}; try {advice}", kind, detail)


def classify_out_of_memory() -> tuple[ExitKind, str]:
    """Return the kind and the description of a failed allocation, which depend on what this rank is doing."""
    if STEP_COMPLETED in reached_phases:
        return ExitKind.OUT_OF_MEMORY, f"{OUT_OF_MEMORY} during training"
    if PHASES[-1] in reached_phases:
        return ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP, f"{OUT_OF_MEMORY} in the first step"
    return ExitKind.OUT_OF_MEMORY, f"{OUT_OF_MEMORY} while loading the model"


def memory_overrides(recipe: Recipe, cluster: str, *, in_step: bool) -> list[str]:
    """Return overrides that would each save device memory in a cluster, and that the recipe would accept.

    The result omits the fallback that the cluster has stored.
    """
    fallback = FallbackFile(recipe, recipe.run_directory / cluster).read()
    current = with_fallback(recipe, fallback)
    candidates = list(_activation_overrides(current, cluster)) if in_step else []
    candidates += sharding_overrides(current, cluster)
    candidates += _lossy_overrides(current, cluster)
    return [override for override in candidates if accepts(recipe, [*fallback, override])]


def _activation_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    yield from checkpointing_overrides(recipe, cluster)
    yield from accumulation_overrides(recipe, cluster, 2)
    if recipe.experts.delay_wgrad:
        yield "experts.delay_wgrad=0"
    if recipe.experts.overlap_forward_backward:
        yield "experts.overlap_forward_backward=false"


def _lossy_overrides(recipe: Recipe, cluster: str) -> Iterator[str]:
    """Yield overrides that save memory but may change the result, and so are left to the user."""
    if not is_on_cpu(recipe, cluster) and not is_bf16(recipe.deepspeed_config(cluster)):
        yield f"{deepspeed_section(recipe, cluster)}.bf16.enabled=true"
    if len(recipe.fleet().clusters) > 1:
        if recipe.mode.keeps_replicas and recipe.experts.replica_quantization != "int4":
            yield "experts.replica_quantization=int4"
        if recipe.placement.policy == "replicated":
            yield "placement.policy=even"


def failed_allocation(error: BaseException, config: FleetConfig, cluster: str) -> str | None:
    """Return the line about a failed allocation of device memory from `error`, or from an error that led to it."""
    on_cpu = is_on_cpu(config, cluster)
    for cause in reversed(exception_chain(error)):
        if type(cause).__name__ == "OutOfMemoryError":  # torch's, for any accelerator
            return str(cause).partition("\n")[0]
        for line in str(cause).splitlines():
            if _ACCELERATOR.search(line) or (on_cpu and _CPU.search(line)):
                return line
    return None
