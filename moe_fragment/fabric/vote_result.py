"""How a step ended, as the fleet decides it."""

from __future__ import annotations

from dataclasses import dataclass

OK, OVERFLOW, FAILED = 2, 1, 0
"""Outcome of a step: committed; discarded because of non-finite numbers; discarded and tried again."""


@dataclass(frozen=True)
class Verdict:
    """What the fleet decided about a step."""

    outcome: int
    values_CV: list[list[float]]
    """The vector of each cluster that it contributed; zeros for a cluster that was absent or could not be heard."""
    present: tuple[int, ...] = (0,)
    """Indices of the clusters that decided; the same on all of them, also if one is gone since."""
