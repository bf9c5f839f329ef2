"""Splits a model's layers into pipeline stages across clusters.

Also computes how many warm-up micro-batches each cluster needs. The trainer and the planner share this code. A name
that ends in `_C` has one entry per cluster, in pipeline order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

Cost = Callable[[int, int, int], float]
"""Maps (stage, first layer, end layer) to the cost of that stage."""


def link_warmup(*, period_s: float, there_s: float, back_s: float, rtt_s: float) -> int:
    """Return the extra warm-up micro-batches needed to hide a link's transfer time and latency.

    Args:
        period_s: forward plus backward time of one micro-batch on the slowest stage.
        there_s: transmission time of one micro-batch's activations.
        back_s: transmission time of their gradients.
    """
    transfer_s = there_s + back_s + rtt_s
    return math.ceil(transfer_s / max(period_s, there_s, back_s)) if transfer_s else 0


def warmup_counts(stages_C: Sequence[int], link_warmups: Sequence[int]) -> tuple[int, ...]:
    """Return the number of 1F1B warm-up forward passes on the last stage of each cluster.

    The count is the number of downstream stages plus the extra warm-up micro-batches of all downstream links.
    """
    return tuple(sum(stages_C[index + 1 :]) + sum(link_warmups[index:]) for index in range(len(stages_C)))


def step_s(
    passes_C: Sequence[tuple[float, float]],
    transfer_s: Sequence[float],
    warmup_C: Sequence[int],
    micro_batches: int,
) -> float:
    """Estimate the duration of one pipeline-parallel training step, in seconds.

    The estimate assumes enough warm-up micro-batches, and links that are faster than the slowest stage. It adds three
    durations for each stage and returns the largest total:

    * The stage's compute time for all micro-batches.
    * The time for the first micro-batch to arrive, and for the last gradient to return to the first stage.
    * The idle time before the stage receives its first and its last gradient. Warm-up forward passes shorten the
      first wait. The same number of backward passes shorten the second.

    For p equal stages this gives the usual bubble of p - 1 micro-batches.

    Args:
        passes_C: (forward, backward) seconds per micro-batch on each stage.
        transfer_s: seconds on each link, summed over both directions.
        warmup_C: the result of `warmup_counts`.
    """
    longest = 0.0
    for index, (pass_times, warmup) in enumerate(zip(passes_C, warmup_C, strict=True)):
        before_s = sum(map(sum, passes_C[:index])) + sum(transfer_s[:index])
        after_s = sum(map(sum, passes_C[index + 1 :])) + sum(transfer_s[index:])
        waits_s = [max(0.0, after_s - min(warmup, micro_batches - 1) * pass_s) for pass_s in pass_times]
        # If every forward is a warm-up forward, the two waits coincide.
        waited_s = sum(waits_s) if warmup < micro_batches - 1 else max(waits_s)
        longest = max(longest, before_s + micro_batches * sum(pass_times) + waited_s)
    return longest


def minimax_partition(count: int, stages: int, cost: Cost) -> tuple[float, list[int]]:
    """Split `count` items into non-empty contiguous stages, minimizing the largest stage cost.

    Returns that cost and the stage boundaries.
    """
    best: dict[int, tuple[float, list[int]]] = {0: (0.0, [0])}
    for stage in range(stages):
        lowest = count if stage == stages - 1 else stage + 1
        best = {
            high: min(
                (max(largest, cost(stage, low, high)), [*bounds, high])
                for low, (largest, bounds) in best.items()
                if low < high
            )
            for high in range(lowest, count - (stages - stage - 1) + 1)
        }
    return best[count]
