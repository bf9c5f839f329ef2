"""Splits a model's layers into pipeline stages across clusters.

Also computes how many warm-up micro-batches each cluster needs. The trainer and the planner share this code. A name
that ends in `_C` has one entry per cluster, in pipeline order.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence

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
    """Return, for each cluster, the number of warm-up forward passes on its last pipeline stage.

    As in standard 1F1B, a stage runs one warm-up pass per later stage. Each later link between clusters adds extra
    passes to hide its transfer time.

    Args:
        stages_C: the number of stages in each cluster, in pipeline order.
        link_warmups: the number of extra passes for each link between consecutive clusters.
    """
    return tuple(sum(stages_C[index + 1 :]) + sum(link_warmups[index:]) for index in range(len(stages_C)))


def step_s(
    passes_C: Sequence[tuple[float, float]],
    transfer_s: Sequence[float],
    warmup_C: Sequence[int],
    micro_batches: int,
) -> float:
    """Estimate the duration of one pipeline-parallel training step, in seconds.

    The estimate assumes that transfers overlap with compute. This requires enough warm-up micro-batches, and links that
    are faster than the slowest stage. For each stage, three durations are added up:

    * Compute: the forward and backward passes of all micro-batches.
    * Fill and drain: the first micro-batch must reach this stage, and the last gradient must reach the first stage.
    * Idle time: the stage waits for the first and the last gradient from later stages. Time spent meanwhile on 1F1B
      warm-up or cool-down passes is not counted.

    The result is the largest sum of any stage. For p equal stages, this gives the usual bubble of p - 1 micro-batches.

    Args:
        passes_C: (forward, backward) seconds per micro-batch on each stage.
        transfer_s: transfer seconds per micro-batch on each link, summed over both directions.
        warmup_C: the number of warm-up forward passes on each stage.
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


def minimax_partition(
    count: int, stages: int, cost: Cost, forbidden: Collection[int] = ()
) -> tuple[float, list[int]]:
    """Split `count` items into non-empty contiguous stages, minimizing the largest stage cost.

    Returns that cost and the stage boundaries. No stage starts at an item in `forbidden`; at least `stages` other
    items must remain.
    """
    bounds_allowed = [bound for bound in range(count + 1) if bound not in forbidden]
    best: dict[int, tuple[float, list[int]]] = {0: (0.0, [0])}
    for stage in range(stages):
        later_stages = stages - stage - 1
        ends = bounds_allowed[stage + 1 : -later_stages] if later_stages else [count]
        best = {
            high: min(
                (max(largest, cost(stage, low, high)), [*bounds, high])
                for low, (largest, bounds) in best.items()
                if low < high
            )
            for high in ends
        }
    return best[count]
