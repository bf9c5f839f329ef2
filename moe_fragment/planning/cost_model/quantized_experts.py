"""Memory and compute time of frozen experts that stay quantized (`model.expert_quantization`).

ZeRO does not shard their matrices; only expert and pipeline parallelism divide them among a cluster's ranks.
"""

from __future__ import annotations

import math

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.fleet import Site
from moe_fragment.planning.job import Job
from moe_fragment.wire_formats.blocks import WeightFormat, dequantization_bytes, experts_per_piece

DEQUANTIZE_BYTES = 20.0
"""Memory traffic per weight to unpack, convert, scale and shift it in separate kernels. Assumed, not fitted."""


def quantized_parameters(job: Job) -> int:
    """Return how many parameters of one expert are quantized. Biases and LoRA factors never are."""
    return 0 if job.expert_format is None else job.model.frozen_expert_weights


def quantized_bytes(job: Job) -> float:
    """Return the resident bytes of one expert's quantized matrices in one layer; 0 without quantization."""
    layout = job.expert_format
    return 0.0 if layout is None else quantized_parameters(job) * layout.bytes_per_weight


def matmul_workspace_bytes(
    job: Job, layout: WeightFormat | None, *, experts: int, rows: float, on_cpu: bool
) -> float:
    """Return the temporary bytes for multiplying `rows` tokens by the matrices of `experts` experts in `layout`."""
    if layout is None or not experts:
        return 0.0
    item = ITEM_BYTES[job.dtype]
    inputs = job.model.expert_width
    outputs = job.model.expert_up_width  # The fused gate and up projection is the largest.
    if on_cpu:
        return dequantization_bytes(layout, 1, inputs * outputs, item)
    decoding = dequantization_bytes(layout, experts, inputs * outputs, item)
    at_once = experts_per_piece(experts, inputs * outputs, item)
    if at_once == experts:
        return decoding
    # Without Triton, the outputs of a piece's tokens are copied into the result.
    multiplying = item * at_once * outputs * (inputs + rows / experts)
    return max(decoding, multiplying)


def dequantization_s(job: Job, site: Site, candidate: Candidate) -> float:
    """Return a rank's time to dequantize its experts of one layer once, if the clusters hold equally many."""
    experts = candidate.replicated + sum(candidate.pinned) / len(candidate.pinned)
    if candidate.expert_parallel:
        experts = math.ceil(experts * candidate.stages / site.ranks)
    return experts * quantized_parameters(job) * DEQUANTIZE_BYTES / site.memory_bytes_per_s
