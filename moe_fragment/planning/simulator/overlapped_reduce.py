"""Estimates the time of a gradient all-reduce that overlaps with a step's last backward pass.

The setting `sync.overlap_grad_reduce` enables this overlap. The all-reduce starts once the first gradient bucket is
ready, and gets the time on the links that the tokens leave. The last gradients can be reduced only after backward ends.
The extra latency of sending several buckets instead of one is ignored.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count_overlappable, count_trainable
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.links import Links
from moe_fragment.planning.simulator.passes import Pass
from moe_fragment.planning.simulator.sync import payloads
from moe_fragment.settings.sync import MAX_BUCKETS, MIN_BUCKET_ELEMENTS


def lead_s(job: Job, backward: Sequence[Pass]) -> np.ndarray:
    """Return the seconds for which the last backward pass leaves the links to the gradient all-reduce, per cluster.

    `backward` has the pass of each pipeline stage. They run one after another.
    """
    counts = count_trainable(job.model)
    bucket = max(MIN_BUCKET_ELEMENTS, counts.trunk / MAX_BUCKETS)
    in_layers = max(1, counts.trunk - counts.head - counts.embedding)
    after_first_bucket = max(1 / job.model.num_layers, 1 - max(0.0, bucket - counts.head) / in_layers)
    idle_s = sum(each.compute_s - each.before.seconds - _token_transfers_s(each) for each in backward)
    first_stage = backward[0]
    if not first_stage.exchanges:
        return np.asarray(after_first_bucket * np.maximum(0.0, idle_s))
    # However busy the links are, they are free after the last transfer of tokens.
    last = first_stage.exchanges[-1]
    sending_s = last.messages.serial_s.max(axis=0)
    arrival_s = (last.messages.serial_s + last.messages.latency_s).max(axis=0)
    end_s = first_stage.end_s + np.maximum(0.0, np.maximum(last.overlapped.seconds, arrival_s) - sending_s)
    return np.asarray(np.maximum(end_s, after_first_bucket * idle_s))


def _token_transfers_s(backward: Pass) -> np.ndarray | float:
    return backward.layers * sum(each.messages.serial_s.max(axis=0) for each in backward.exchanges)


def remainder_s(job: Job, candidate: Candidate, links: Links) -> np.ndarray:
    """Return each cluster's time to all-reduce the trunk gradients that are ready too late to overlap with backward.

    The links are assumed to carry no other traffic.
    """
    size = 4.0 * (count_trainable(job.model).trunk - count_overlappable(job.model))
    exchanges = map(links.messages, payloads(candidate, size, len(links.rate)))
    return np.asarray(
        sum((messages.serial_s + messages.latency_s).max(axis=0, initial=0.0) for messages in exchanges)
    )
