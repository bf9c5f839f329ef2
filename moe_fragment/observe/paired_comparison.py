"""What the runs of a sweep lose against its first: differences of runs of equal seed, whose mean has an interval.

Seeds move a loss by more than most settings do. Two runs of one seed begin with the same weights and read the same
text, so that much of that is in both.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass

import pandas as pd

_T = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365)
"""Student's t for 95 % on both sides, by degrees of freedom from 1."""


@dataclass(frozen=True)
class Paired:
    """One run against another."""

    by_seed: Mapping[int, float]
    """Per cent by which its last evaluation loss is higher, for two seeds or more."""

    @property
    def mean(self) -> float:
        """Per cent."""
        return statistics.fmean(self.by_seed.values())

    @property
    def interval(self) -> tuple[float, float]:
        """Of the mean, 95 %."""
        free = len(self.by_seed) - 1
        t = _T[free - 1] if free <= len(_T) else 1.96 + 2.372 / free + 2.823 / free**2 + 2.556 / free**3
        half = t * statistics.stdev(self.by_seed.values()) / math.sqrt(free + 1)
        return self.mean - half, self.mean + half

    def __str__(self) -> str:
        return "{:+.2f} % ({:+.2f} to {:+.2f})".format(self.mean, *self.interval)


def paired(rows: pd.DataFrame) -> dict[str, Paired]:
    """Of the table of a sweep, by name: the other runs that are complete with two of the first one's seeds or more."""
    losses: dict[str, dict[int, float]] = {str(name): {} for name in rows["run"]}
    for row in rows.to_dict("records"):
        if row["status"] == "complete" and 0 < row["eval_loss"] < math.inf:
            losses[str(row["run"])][row["seed"]] = row["eval_loss"]
    first = losses.pop(next(iter(losses), ""), {})
    found = {
        name: {seed: 100 * (loss / first[seed] - 1) for seed, loss in own.items() if seed in first}
        for name, own in losses.items()
    }
    return {name: Paired(by_seed) for name, by_seed in found.items() if len(by_seed) > 1}
