"""Trips of tokens to other clusters: how many there are, what one takes, and which part of them a budget allows."""

from __future__ import annotations

from collections.abc import Callable
from math import comb, sqrt
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.wire_bytes import wire_bytes
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import hit_probability
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS

ID_BYTES, WEIGHT_BYTES = 2, 4
"""Bytes per chosen expert of a dispatched row: its id, and its routing weight (fp32)."""
_CONVERGENCE_RATIO = 1.005
"""Ratio within which the length of a step and the budget that follows from it agree."""


class TokenBytes(NamedTuple):
    """Of the four ways of one trip; the first and the third lead away from the token's cluster."""

    dispatch: float
    combine: float
    combine_gradient: float
    dispatch_gradient: float


def token_bytes(job: Job, candidate: Candidate) -> TokenBytes:
    """What one token's way to the experts of one cluster takes."""
    shape = job.model
    copied, summed = ROW_LEVELS[job.rows].row_bytes(shape.hidden_size, wire_bytes(1, candidate.row_codec))
    weights = shape.top_k * min(WEIGHT_BYTES, 2 * ITEM_BYTES[job.dtype])
    return TokenBytes(copied + shape.top_k * ID_BYTES + weights, summed, copied, summed + weights)


def dispatch_counts(job: Job, candidate: Candidate) -> tuple[np.ndarray, np.ndarray]:
    """Per layer, in a step in which tokens travel: those asked for and those taken, [C, C] by source and target."""
    shape, clusters = job.model, len(candidate.batches)
    travels = candidate.exchange == "tokens" and shape.num_experts
    chance = [
        _dispatch_probability(job, candidate, number) if travels else 0.0 for number in candidate.pinned
    ]
    asked = np.outer(candidate.batches, chance) * job.sequence_length * (1 - np.eye(clusters))
    allowed = job.link_bytes or job.shared_bytes
    if allowed is None:
        return asked, asked
    one = token_bytes(job, candidate)
    sent = asked * (one.dispatch + one.combine_gradient) + asked.T * (one.combine + one.dispatch_gradient)
    sent *= shape.num_layers - shape.dense_layers
    part = np.minimum(1.0, np.array(allowed) * candidate.exchange_every / np.maximum(sent, 1.0))
    return asked, asked * np.minimum(part, part.T)  # a pair has one price


def with_byte_budget(job: Job, fleet: Fleet, step_s: float) -> Job:
    """The job with the bytes that its `link_share` comes to in steps of this length."""
    if job.link_share is None:
        return job
    allowed_CC = np.zeros((len(fleet.sites),) * 2)
    for pair, path in fleet.paths.items():
        allowed_CC[pair] = job.link_share * path.bytes_per_s * step_s
    return job.model_copy(update={"shared_bytes": tuple(map(tuple, allowed_CC.tolist()))})


def with_steady_state_budget(
    job: Job, fleet: Fleet, candidate: Candidate, step_s: Callable[[Job], float]
) -> Job:
    """`in_bytes` where a run comes to rest: fewer trips make a step shorter, and a shorter step allows fewer trips.

    Args:
        job, fleet, candidate: what is trained, on what, and how.
        step_s: says how long a step takes within a budget in bytes.
    """
    if job.link_share is None or job.link_bytes or not dispatch_counts(job, candidate)[0].any():
        return job
    low_s, high_s = step_s(job.model_copy(update={"link_bytes": 1.0})), step_s(job)
    while high_s > _CONVERGENCE_RATIO * low_s:
        middle_s = sqrt(low_s * high_s)
        found_s = step_s(with_byte_budget(job, fleet, middle_s))
        low_s, high_s = (found_s, high_s) if found_s > middle_s else (low_s, found_s)
    return with_byte_budget(job, fleet, high_s)


def _dispatch_probability(job: Job, candidate: Candidate, pinned: int) -> float:
    """The chance that a token goes to a cluster with so many experts; groups count where no cluster has part of one."""
    (groups, chosen), top_k = job.groups, job.model.top_k
    size = job.model.num_experts // groups
    if chosen >= groups or chosen * size < top_k or any(number % size for number in candidate.pinned):
        return hit_probability(job.model, pinned)
    there = pinned // size
    missing = sum(
        comb(there, chosen - away) * comb(groups - there, away) * comb(away * size, top_k)
        for away in range(chosen + 1)
    )
    return 1 - missing / (comb(groups, chosen) * comb(chosen * size, top_k))
