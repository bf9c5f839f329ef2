"""Orders the formats of frozen experts for the search, which takes the first one that fits in memory."""

from __future__ import annotations

from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.job import Job
from moe_fragment.settings.model import ExpertQuantization

_BY_ROUNDING: tuple[ExpertQuantization, ...] = ("native", "int8", "int4")


def jobs_to_try(job: Job) -> list[Job]:
    """Return `job`, followed by its quantized variants unless the user has chosen a format."""
    return [job, *smaller_variants(job)] if job.expert_quantization is None else [job]


def smaller_variants(job: Job) -> list[Job]:
    """Return variants of `job` whose experts take less and less memory, with the least rounding first."""
    if not job.model.frozen_expert_weights:
        return []
    variants = []
    smallest = _bytes_per_weight(job)
    # Replicas take the format of quantized experts, so recipes refuse to make them 4-bit separately.
    replicas = "int8" if job.replica_quantization == "int4" else job.replica_quantization
    for name in _BY_ROUNDING:
        variant = job.model_copy(update={"expert_quantization": name, "replica_quantization": replicas})
        if _bytes_per_weight(variant) < smallest:
            smallest = _bytes_per_weight(variant)
            variants.append(variant)
    return variants


def describe_quantization(job: Job) -> str:
    """Say how a job stores its frozen experts, or return an empty string if it does not quantize them."""
    layout = job.expert_format
    if layout is None:
        return ""
    size = f"{layout.bytes_per_weight:.3g} bytes per weight"
    if job.expert_quantization == "native":
        return f"frozen experts stay in {layout.name} as published ({size})"
    return f"frozen experts are rounded to {layout.name} ({size})"


def quantization_hint(job: Job) -> str:
    """Return a sentence on saving memory by quantization, or an empty string if `job` cannot save more."""
    if variants := smaller_variants(job):
        return (
            f"The experts need less memory with model.expert_quantization={variants[-1].expert_quantization}"
        )
    if job.is_pretrained and job.model.num_experts and not job.model.frozen_expert_weights:
        return "A recipe with model.lora needs far less memory, and can also use model.expert_quantization"
    return ""


def _bytes_per_weight(job: Job) -> float:
    layout = job.expert_format
    return ITEM_BYTES[job.dtype] if layout is None else layout.bytes_per_weight
