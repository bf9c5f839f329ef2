"""Cross-cluster token traffic: how many tokens are dispatched, their size, and the effect of a traffic budget."""

from __future__ import annotations

from collections.abc import Callable
from math import comb, sqrt
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import hit_probability
from moe_fragment.planning.cost_model.model_state import ITEM_BYTES
from moe_fragment.planning.cost_model.wire_bytes import wire_bytes
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job

# Bytes that a dispatched token carries per selected expert: the expert index and the fp32 routing weight.
ID_BYTES = 2
WEIGHT_BYTES = 4
_CONVERGENCE_RATIO = 1.005
"""The search for the steady-state step time stops when its upper bound is within this factor of its lower bound."""


class TokenBytes(NamedTuple):
    """Bytes per token in the dispatch and combine all-to-alls, and in their backward counterparts.

    The token's own cluster sends `dispatch` and `combine_gradient`; the expert's cluster sends the other two.
    """

    dispatch: float
    combine: float
    combine_gradient: float
    dispatch_gradient: float


def token_bytes(job: Job, candidate: Candidate) -> TokenBytes:
    """Return the bytes exchanged for one token with one remote cluster, in forward and backward.

    Dispatch, combine and their gradients each carry one vector of the experts' width. Dispatch also carries expert
    indices and routing weights, and its gradient carries the gradients of those weights.
    """
    shape = job.model
    copied, summed = job.dispatch_formats.row_bytes(shape.expert_width, wire_bytes(1, candidate.row_codec))
    weights = shape.top_k * min(WEIGHT_BYTES, 2 * ITEM_BYTES[job.dtype])
    return TokenBytes(copied + shape.top_k * ID_BYTES + weights, summed, copied, summed + weights)


def dispatch_counts(job: Job, candidate: Candidate) -> tuple[np.ndarray, np.ndarray]:
    """Estimate how many tokens the clusters send to each other's experts, per layer and step.

    Returns two matrices, in which entry [i, j] counts the tokens from cluster i to cluster j. The first matrix assumes
    unlimited traffic. The second applies the job's limit on cross-cluster traffic.
    """
    shape = job.model
    clusters = len(candidate.batches)
    dispatches = candidate.mode.dispatches_tokens and shape.num_experts
    chance = [
        _dispatch_probability(job, candidate, number) if dispatches else 0.0 for number in candidate.pinned
    ]
    requested = np.outer(candidate.batches, chance) * job.tokens_per_sequence * (1 - np.eye(clusters))
    allowed = job.traffic_budget or job.shared_bytes
    if allowed is None:
        return requested, requested
    size = token_bytes(job, candidate)
    sent = requested * (size.dispatch + size.combine_gradient) + requested.T * (
        size.combine + size.dispatch_gradient
    )
    sent *= shape.num_layers - shape.dense_layers
    part = np.minimum(1.0, np.array(allowed) * candidate.exchange_every / np.maximum(sent, 1.0))
    return requested, requested * np.minimum(part, part.T)  # Both directions share one threshold.


def with_byte_budget(job: Job, fleet: Fleet, step_s: float) -> Job:
    """Return `job` with its limit on cross-cluster token traffic expressed in bytes per step.

    `job.traffic_budget_fraction` gives the limit as a fraction of each link's bandwidth. The conversion assumes that a
    step takes `step_s` seconds.
    """
    if job.traffic_budget_fraction is None:
        return job
    allowed_CC = np.zeros((len(fleet.sites),) * 2)
    for pair, path in fleet.paths.items():
        allowed_CC[pair] = job.traffic_budget_fraction * path.bytes_per_s * step_s
    return job.model_copy(update={"shared_bytes": tuple(map(tuple, allowed_CC.tolist()))})


def with_steady_state_budget(
    job: Job, fleet: Fleet, candidate: Candidate, step_s: Callable[[Job], float]
) -> Job:
    """Return `job` with its limit on cross-cluster token traffic expressed in bytes per step.

    The limit is given as a fraction of bandwidth, so the allowed bytes depend on the step time. The step time in turn
    depends on the bytes sent. This function searches for the fixed point, calling `step_s` to predict step times.
    """
    if (
        job.traffic_budget_fraction is None
        or job.traffic_budget
        or not dispatch_counts(job, candidate)[0].any()
    ):
        return job
    low_s = step_s(job.model_copy(update={"traffic_budget": 1.0}))
    high_s = step_s(job)
    while high_s > _CONVERGENCE_RATIO * low_s:
        middle_s = sqrt(low_s * high_s)
        predicted_s = step_s(with_byte_budget(job, fleet, middle_s))
        low_s, high_s = (predicted_s, high_s) if predicted_s > middle_s else (low_s, predicted_s)
    return with_byte_budget(job, fleet, high_s)


def _dispatch_probability(job: Job, candidate: Candidate, pinned: int) -> float:
    """Return the probability that a token is sent to a given remote cluster.

    `pinned` is the number of experts per layer that only that cluster holds.

    Some routers limit each token to a few groups of experts, as in DeepSeek-V3. The estimate ignores that limit if any
    group is split across clusters.
    """
    groups, chosen = job.groups
    top_k = job.model.top_k
    size = job.model.num_experts // groups
    if chosen >= groups or chosen * size < top_k or any(number % size for number in candidate.pinned):
        return hit_probability(job.model, pinned)
    held_groups = pinned // size
    missing = sum(
        comb(held_groups, chosen - others) * comb(groups - held_groups, others) * comb(others * size, top_k)
        for others in range(chosen + 1)
    )
    return 1 - missing / (comb(groups, chosen) * comb(chosen * size, top_k))
