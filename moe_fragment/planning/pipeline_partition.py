"""How a pipeline across clusters is cut, and how many micro-batches it takes to keep it busy; for runs and for plans.

Legend: C clusters, in the order of the chain.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

Cost = Callable[[int, int, int], float]
"""Of a stage, with the pieces from a first one up to an end."""


def link_warmup(*, period_s: float, there_s: float, back_s: float, rtt_s: float) -> int:
    """Micro-batches that go forward early for a link, so that the cluster before it does not wait for gradients.

    Args:
        period_s: forward and backward of a micro-batch on the slowest stage.
        there_s, back_s: what its hidden vectors and their gradients take at the link's rate.
        rtt_s: round trip.
    """
    away_s = there_s + back_s + rtt_s
    return math.ceil(away_s / max(period_s, there_s, back_s)) if away_s else 0


def warmup_counts(stages_C: Sequence[int], covers: Sequence[int]) -> tuple[int, ...]:
    """For each cluster, how many more micro-batches than one its last stage has between forward and backward.

    That is 1F1B in which a link counts as so many stages as it has cover.

    Args:
        stages_C: of each cluster's own pipeline.
        covers: of each link.
    """
    return tuple(sum(stages_C[at + 1 :]) + sum(covers[at:]) for at in range(len(stages_C)))


def step_s(
    passes_C: Sequence[tuple[float, float]],
    away_s: Sequence[float],
    behind_C: Sequence[int],
    micro_batches: int,
) -> float:
    """From the first forward to the last backward, where links are covered and faster than the slowest stage.

    A stage begins when the first micro-batch has reached it, and the last gradient has as far to go back. In between
    it computes, but for two waits for what follows it: for the first gradient, less the forwards that go ahead, and for
    the last, less as many backwards. Of p equal stages that makes the usual p - 1 micro-batches.

    Args:
        passes_C: seconds of a micro-batch's forward and of its backward, on each stage.
        away_s: what each link takes, there and back.
        behind_C: see `behind`.
        micro_batches: of a step.
    """
    longest = 0.0
    for at, (own, more) in enumerate(zip(passes_C, behind_C, strict=True)):
        before_s = sum(map(sum, passes_C[:at])) + sum(away_s[:at])
        after_s = sum(map(sum, passes_C[at + 1 :])) + sum(away_s[at:])
        waits_s = [max(0.0, after_s - min(more, micro_batches - 1) * each) for each in own]
        # If all forwards go ahead, the two waits are one.
        waited_s = sum(waits_s) if more < micro_batches - 1 else max(waits_s)
        longest = max(longest, before_s + micro_batches * sum(own) + waited_s)
    return longest


def minimax_partition(count: int, stages: int, cost: Cost) -> tuple[float, list[int]]:
    """The least that the largest cost of a stage can be, and the bounds of `count` pieces at which it is; no stage is
    empty.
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
