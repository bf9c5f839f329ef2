"""Chooses the older checkpoints that a run keeps. Their distances grow with their age."""

from __future__ import annotations

from collections.abc import Sequence

_MIN_AGE_FRACTION = 0.02
"""Added to every age, so that the last few checkpoint intervals do not take up most of the milestones."""


def add_milestone(milestones: Sequence[int], step: int, count: int) -> list[int]:
    """Return `step`, after at most `count` of the earlier `milestones`. The result is empty if `count` is 0."""
    steps = [0, *(milestone for milestone in milestones if milestone < step), step]

    def relative_gap(index: int) -> float:
        """Return the gap that dropping a step would leave, as a fraction of the age at which that gap begins."""
        return (steps[index + 1] - steps[index - 1]) / (step - steps[index - 1] + _MIN_AGE_FRACTION * step)

    while len(steps) > count + 2:
        del steps[min(range(1, len(steps) - 1), key=relative_gap)]
    return steps[1:] if count else []
