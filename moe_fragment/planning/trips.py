"""Trips of tokens to other clusters: how many there are, what one takes, and which part of them a budget allows."""

from __future__ import annotations

from math import comb
from typing import NamedTuple

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.job import Job
from moe_fragment.planning.layout import uses
from moe_fragment.planning.state import ITEM_BYTES
from moe_fragment.planning.wire import wire_bytes
from moe_fragment.settings.rows import ROW_LEVELS

ID_BYTES, WEIGHT_BYTES = 2, 4
"""Bytes per chosen expert of a dispatched row: its id, and its routing weight (fp32)."""


class TripBytes(NamedTuple):
    """Of the four ways of one trip; the first and the third lead away from the token's cluster."""

    dispatch: float
    combine: float
    combine_gradient: float
    dispatch_gradient: float


def trip_bytes(job: Job, candidate: Candidate) -> TripBytes:
    """What one token's way to the experts of one cluster takes."""
    shape = job.model
    copied, summed = ROW_LEVELS[job.rows].row_bytes(shape.hidden_size, wire_bytes(1, candidate.row_codec))
    weights = shape.top_k * min(WEIGHT_BYTES, 2 * ITEM_BYTES[job.dtype])
    return TripBytes(copied + shape.top_k * ID_BYTES + weights, summed, copied, summed + weights)


def trips(job: Job, candidate: Candidate) -> tuple[np.ndarray, np.ndarray]:
    """Per layer, in a step in which tokens travel: those asked for and those taken, [C, C] by source and target."""
    shape, clusters = job.model, len(candidate.batches)
    travels = candidate.exchange == "tokens" and shape.num_experts
    chance = [_visits(job, candidate, number) if travels else 0.0 for number in candidate.pinned]
    asked = np.outer(candidate.batches, chance) * job.sequence_length * (1 - np.eye(clusters))
    if job.link_bytes is None:
        return asked, asked
    one = trip_bytes(job, candidate)
    sent = asked * (one.dispatch + one.combine_gradient) + asked.T * (one.combine + one.dispatch_gradient)
    sent = np.maximum(sent, sent.T) * (shape.num_layers - shape.dense_layers)
    return asked, asked * np.minimum(1.0, job.link_bytes * candidate.exchange_every / np.maximum(sent, 1.0))


def _visits(job: Job, candidate: Candidate, pinned: int) -> float:
    """The chance that a token goes to a cluster with so many experts; groups count where no cluster has part of one."""
    (groups, chosen), top_k = job.groups, job.model.top_k
    size = job.model.num_experts // groups
    if chosen >= groups or chosen * size < top_k or any(number % size for number in candidate.pinned):
        return uses(job.model, pinned)
    there = pinned // size
    missing = sum(
        comb(there, chosen - away) * comb(groups - there, away) * comb(away * size, top_k)
        for away in range(chosen + 1)
    )
    return 1 - missing / (comb(groups, chosen) * comb(chosen * size, top_k))
