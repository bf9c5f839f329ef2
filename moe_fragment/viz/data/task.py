"""The test results of a sweep, and the time that its runs would take on other links."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import pandas as pd

from moe_fragment.observe.task_results import COLUMNS, TaskResult, task_results
from moe_fragment.viz.data.sweep import read_results, read_table
from moe_fragment.viz.errors import ViewError


@dataclass(frozen=True)
class TaskSweep:
    """The runs of a sweep with test examples."""

    results: dict[str, TaskResult]
    curves: dict[str, pd.DataFrame]
    """For each run, `step`, `eval_loss` and `wan_bytes` per cluster at every evaluation, averaged over seeds."""

    def timed_curves(self, *, step_s: float, bytes_per_s: float) -> dict[str, pd.DataFrame]:
        """Return `curves` with the predicted `seconds`, if all clusters send at once and never while computing."""
        return {
            name: curve.assign(seconds=curve["step"] * step_s + curve["wan_bytes"] / bytes_per_s)
            for name, curve in self.curves.items()
        }


def read_task_sweep(path: str | Path) -> TaskSweep:
    """Read a sweep directory or its `table.csv`.

    Raises:
        ViewError: if a table is missing or malformed, or no run has test results.
    """
    file, table = read_results(path, ["seed"])
    if "test_loss" in table:
        file, table = read_results(path, [*COLUMNS, "clusters"])
    results = task_results(table)
    if not results:
        raise ViewError(f"{file}: no run has test results; set `test_files` in the sweep, and run it again")
    evaluations = read_table(file.with_name("curves.csv"), ("run", "seed", "step", "wan_bytes", "eval_loss"))
    evaluations = evaluations.astype({"run": str}).merge(table[["run", "seed", "clusters"]])
    evaluations["wan_bytes"] = evaluations["wan_bytes"] / evaluations["clusters"]
    curves = {
        str(name): rows.groupby("step", as_index=False)[["wan_bytes", "eval_loss"]].mean()
        for name, rows in evaluations.groupby("run", sort=False)
        if name in results
    }
    if not curves:
        raise ViewError(f"{file.parent}: no evaluation is recorded; run the sweep with --table-only")
    return TaskSweep(results, curves)
