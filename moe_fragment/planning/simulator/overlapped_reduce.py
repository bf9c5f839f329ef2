"""Estimates the time of a gradient all-reduce that overlaps with a step's last backward pass.

The setting `sync.overlap_grad_reduce` enables this overlap. The all-reduce starts once the first gradient bucket is
ready and the step has sent all of its cross-cluster token traffic. The last gradients can be reduced only after
backward ends. The extra latency of sending several buckets instead of one is ignored.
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
    """Return the seconds of the backward pass that the gradient all-reduce can overlap, per cluster.

    The overlap begins when the first gradient bucket can be sent.
    """
    if backward.exchanges:
        last = backward.exchanges[-1]
        arrival_s = (last.messages.serial_s + last.messages.latency_s).max(axis=0)
        return np.asarray(backward.end_s + np.maximum(last.overlapped.seconds, arrival_s))
    counts = count_trainable(job.model)
    bucket = max(MIN_BUCKET_ELEMENTS, counts.trunk / MAX_BUCKETS)
    filling = math.ceil(max(0.0, bucket - counts.head) / max(1, counts.one_sparse_layer))
    return np.asarray(max(1, backward.layers - filling) * backward.tail.seconds + backward.after.seconds)


def remainder_s(job: Job, candidate: Candidate, links: Links) -> np.ndarray:
    """Return each cluster's time to all-reduce the trunk gradients that are ready too late to overlap with backward.

    The links are assumed to carry no other traffic.
    """
    size = 4.0 * (count_trainable(job.model).trunk - count_overlappable(job.model))
    exchanges = map(links.messages, payloads(candidate, size, len(links.rate)))
    return np.asarray(
        sum((messages.serial_s + messages.latency_s).max(axis=0, initial=0.0) for messages in exchanges)
    )
