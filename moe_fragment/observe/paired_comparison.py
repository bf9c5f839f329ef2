"""Paired comparison of each sweep run with the baseline (the first run), with confidence intervals.

The seed affects the loss more than most settings do. Runs with the same seed share initial weights and data order, so
pairing them cancels much of that variance.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Collection, Mapping
from dataclasses import dataclass

import pandas as pd

MIN_SEEDS_FOR_INTERVAL = 3
"""With two seeds, a 95 % interval is 13 times as wide as their difference, and says less than the two values."""
ERROR_BARS = "95 % intervals, or the range of two seeds"
"""What `error_bar` returns, for captions."""
_T = (12.706, 4.303, 3.182, 2.776, 2.571, 2.447, 2.365)
"""Two-sided 95 % critical values of Student's t distribution for 1, 2, ... degrees of freedom."""


def margin_of_error(sample: Collection[float]) -> float:
    """Return half the width of the 95 % confidence interval for the mean of at least two values."""
    dof = len(sample) - 1
    t = _T[dof - 1] if dof <= len(_T) else 1.96 + 2.372 / dof + 2.823 / dof**2 + 2.556 / dof**3
    return t * statistics.stdev(sample) / math.sqrt(len(sample))


def error_bar(sample: Collection[float]) -> tuple[float, float]:
    """Return the 95 % confidence interval of the mean, or the range of the values if they are too few for one."""
    if len(sample) < MIN_SEEDS_FOR_INTERVAL:
        return min(sample), max(sample)
    mean = statistics.fmean(sample)
    margin = margin_of_error(sample)
    return mean - margin, mean + margin


@dataclass(frozen=True)
class PairedLoss:
    """The loss of one run relative to the baseline run, paired by seed."""

    by_seed: Mapping[int, float]
    """Percent by which the final evaluation loss exceeds the baseline's, for each of at least two seeds."""

    @property
    def mean(self) -> float:
        """The loss increase over the baseline run in percent, averaged over seeds."""
        return statistics.fmean(self.by_seed.values())

    @property
    def interval(self) -> tuple[float, float]:
        """The 95 % confidence interval of the mean loss increase over the baseline run, in percent."""
        half = margin_of_error(self.by_seed.values())
        return self.mean - half, self.mean + half

    def __str__(self) -> str:
        if len(self.by_seed) < MIN_SEEDS_FOR_INTERVAL:
            return ", ".join(f"{percent:+.2f}" for percent in self.by_seed.values()) + " %"
        return "{:+.2f} % ({:+.2f} to {:+.2f})".format(self.mean, *self.interval)


def paired(rows: pd.DataFrame) -> dict[str, PairedLoss]:
    """Return each run's evaluation loss relative to the baseline run, by run name.

    `rows` holds a sweep's results, with one row per run and seed. The first run is the baseline. Losses are compared
    seed by seed. A run is omitted unless it has at least two completed seeds in common with the baseline.
    """
    losses: dict[str, dict[int, float]] = {str(name): {} for name in rows["run"]}
    for row in rows.to_dict("records"):
        if row["status"] == "complete" and 0 < row["eval_loss"] < math.inf:
            losses[str(row["run"])][row["seed"]] = row["eval_loss"]
    baseline = losses.pop(next(iter(losses), ""), {})
    differences = {
        name: {seed: 100 * (loss / baseline[seed] - 1) for seed, loss in by_seed.items() if seed in baseline}
        for name, by_seed in losses.items()
    }
    return {name: PairedLoss(by_seed) for name, by_seed in differences.items() if len(by_seed) > 1}
