"""The memory traffic of adding a micro-batch's gradients to those of the step.

It grows with a rank's trained parameters instead of its tokens, so it favours few micro-batches. The constants are
bytes per parameter in bf16, counted by `python -m benchmarks.train.step_cost`.
"""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.fleet import Site

IN_PLACE_BYTES = 10
"""ZeRO-1 and expert parallelism read a gradient, and read and write its fp32 sum."""
BUCKETED_BYTES = 20
"""ZeRO-2 copies a gradient to a bucket and converts it, before the reduction."""
DEEPSPEED_BYTES = 30
"""ZeRO-3 and offloading leave the gradients to DeepSpeed, which makes further passes."""
CHUNK_BYTES = 6
"""What each further interleaved chunk adds."""


def accumulation_bytes(site: Site, candidate: Candidate, *, is_expert: bool = False) -> float:
    """Return the bytes that a rank moves in a micro-batch, per trained parameter of the trunk or of an expert."""
    ranks = stage_ranks(site, candidate)
    chunks_bytes = CHUNK_BYTES * (candidate.interleave - 1)
    if is_expert and candidate.expert_parallel:
        return (IN_PLACE_BYTES + chunks_bytes) / ranks
    if candidate.zero == 3 or candidate.offload:
        first_bytes = DEEPSPEED_BYTES
    elif candidate.zero == 2 and ranks > 1:
        first_bytes = BUCKETED_BYTES
    else:
        first_bytes = IN_PLACE_BYTES
    return (first_bytes + chunks_bytes) / candidate.tensor_parallel
