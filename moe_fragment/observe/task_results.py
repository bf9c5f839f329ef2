"""Summarizes the test results of a sweep over its seeds, for the terminal and for notebooks."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass

import pandas as pd

from moe_fragment.observe.paired_comparison import MIN_SEEDS_FOR_INTERVAL, margin_of_error
from moe_fragment.units import format_size

COLUMNS = ("seed", "wan_bytes", "accuracy", "test_loss")
"""The numeric columns of a sweep table that the summary needs."""
HEADINGS = ("run", "seeds", "sent", "accuracy, %", "change, points", "test loss", "change, %")


@dataclass(frozen=True)
class Estimate:
    """A mean over seeds. It is formatted with its interval, or as its values if they are too few for one."""

    mean: float
    margin: float | None
    """Half the width of the 95 % confidence interval, or None for a single seed."""
    values: tuple[float, ...]

    @staticmethod
    def of(values: Iterable[float]) -> Estimate:
        """Estimate the mean from one value per seed."""
        sample = tuple(values)
        margin = margin_of_error(sample) if len(sample) > 1 else None
        return Estimate(statistics.fmean(sample), margin, sample)

    def __format__(self, spec: str) -> str:
        if len(self.values) < MIN_SEEDS_FOR_INTERVAL:
            return ", ".join(format(value, spec) for value in self.values)
        return f"{self.mean:{spec}} ± {self.margin:{spec.removeprefix('+')}}"


@dataclass(frozen=True, kw_only=True)
class TaskResult:
    """The test results of one run. Changes are relative to the sweep's first run, and are paired by seed."""

    name: str
    seeds: int
    wan_bytes: float
    accuracy: Estimate
    """Exact matches in percent."""
    loss: Estimate
    accuracy_change: Estimate | None
    """In percentage points. None for the first run, and for a run that shares no seed with it."""
    loss_change: Estimate | None
    """In percent."""

    def cells(self) -> tuple[str, ...]:
        """Format the results in the order of `HEADINGS`."""
        return (
            self.name,
            str(self.seeds),
            format_size(self.wan_bytes),
            f"{self.accuracy:.1f}",
            "" if self.accuracy_change is None else f"{self.accuracy_change:+.1f}",
            f"{self.loss:.3f}",
            "" if self.loss_change is None else f"{self.loss_change:+.1f}",
        )


def task_results(rows: pd.DataFrame) -> dict[str, TaskResult]:
    """Summarize a sweep table, which has one row per run and seed. Rows without test results are ignored."""
    if "test_loss" not in rows or rows.empty:
        return {}
    first = rows["run"].iloc[0]
    scored = rows.dropna(subset=list(COLUMNS)).set_index("seed")
    baseline = scored[(scored["run"] == first) & (scored["test_loss"] > 0)]
    results = {}
    for name, run in scored.groupby("run", sort=False):
        points = 100 * (run["accuracy"] - baseline["accuracy"]).dropna()
        percent = 100 * (run["test_loss"] / baseline["test_loss"] - 1).dropna()
        is_compared = name != first and not percent.empty
        results[str(name)] = TaskResult(
            name=str(name),
            seeds=len(run),
            wan_bytes=float(run["wan_bytes"].mean()),
            accuracy=Estimate.of(100 * run["accuracy"]),
            loss=Estimate.of(run["test_loss"]),
            accuracy_change=Estimate.of(points) if is_compared else None,
            loss_change=Estimate.of(percent) if is_compared else None,
        )
    return results
