"""The memory traffic of adding a micro-batch's gradients to those of the step.

It grows with a rank's trained parameters instead of its tokens, so it favours few micro-batches. The constants are
bytes per parameter in bf16, counted by `python -m benchmarks.train.step_cost`.
"""

from __future__ import annotations

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.fleet import Site

ADD_BYTES = 10
"""Adding in place reads a gradient, and reads and writes its fp32 sum."""
BUCKET_BYTES = 4
"""ZeRO-2 copies a gradient to a bucket. After the reduction, a rank adds only its shard."""
DEEPSPEED_BYTES = 35
"""ZeRO-3 and offloading leave the gradients to DeepSpeed. Assumed to equal the count for its own ZeRO-2."""
MERGE_BYTES = 6
"""Autograd adds up the gradients of a parameter that is used several times, before it accumulates them."""


def accumulation_bytes(site: Site, candidate: Candidate, *, is_expert: bool = False) -> float:
    """Return the bytes that a rank moves in a micro-batch, per trained parameter of the trunk or of an expert.

    A parameter is used once per interleaved chunk. An expert is used again for the tokens of other clusters, and adds
    each of its gradients in place if the rank holds its whole sum.
    """
    ranks = stage_ranks(site, candidate)
    uses = candidate.interleave * (2 if is_expert and candidate.always_sends_tokens else 1)
    if is_expert and candidate.expert_parallel:
        return uses * ADD_BYTES / ranks
    if candidate.zero == 3 or candidate.offload:
        first_bytes: float = DEEPSPEED_BYTES
    elif candidate.zero == 2 and ranks > 1:
        first_bytes = BUCKET_BYTES + ADD_BYTES / ranks
    elif is_expert:
        return uses * ADD_BYTES
    else:
        first_bytes = ADD_BYTES
    return (first_bytes + (uses - 1) * MERGE_BYTES) / (1 if is_expert else candidate.tensor_parallel)
