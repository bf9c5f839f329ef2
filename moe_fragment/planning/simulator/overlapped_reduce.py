"""A step whose sum of gradients begins during the last backward (`sync.early`).

The trunk's sum starts when its first part is complete, and never before the step's last rows have left. It ends no
sooner than would the sum of what only the end of the backward completes. Not here: the round trips of further parts.
"""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count_overlappable, count_trainable
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import Pass
from moe_fragment.planning.simulator.sync import payloads
from moe_fragment.settings.sync import MAX_BUCKETS, MIN_BUCKET_ELEMENTS


def lead_s(job: Job, backward: Pass) -> np.ndarray:
    """[C] seconds before the end of the last `backward` at which the first part may leave."""
    if backward.exchanges:
        last = backward.exchanges[-1]
        arrival_s = (last.messages.serial_s + last.messages.late_s).max(axis=0)
        return np.asarray(backward.end_s + np.maximum(last.beside.seconds, arrival_s))
    counts = count_trainable(job.model)
    enough = max(MIN_BUCKET_ELEMENTS, counts.trunk / MAX_BUCKETS)
    filling = math.ceil(max(0.0, enough - counts.head) / max(1, counts.one_sparse_layer))
    return np.asarray(max(1, backward.layers - filling) * backward.tail.seconds + backward.after.seconds)


def remainder_s(job: Job, candidate: Candidate, links: Links) -> np.ndarray:
    """[C] seconds that the sum of the rest of the trunk takes on links that carry nothing else."""
    size = 4.0 * (count_trainable(job.model).trunk - count_overlappable(job.model))
    exchanges = map(links.messages, payloads(candidate, size, len(links.rate)))
    return np.asarray(sum((each.serial_s + each.late_s).max(axis=0, initial=0.0) for each in exchanges))
