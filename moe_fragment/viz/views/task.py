"""A notebook view of a sweep's test results against its traffic."""

from __future__ import annotations

from pathlib import Path

import ipywidgets as widgets
import numpy as np

from moe_fragment.observe.curves import cost_to_target
from moe_fragment.units import parse_duration, parse_rate
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.task import read_task_sweep
from moe_fragment.viz.figures import task as figures
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import dropdown

_BANDWIDTHS = tuple(f"{rate} {unit}" for unit in ("Mbit/s", "Gbit/s") for rate in (1, 3, 10, 30, 100, 300))
_STEP_TIMES = ("0.1 s", "0.3 s", "1 s", "3 s", "10 s", "30 s")
_TARGETS = 100
"""The number of steps of the slider for the target loss."""


class TaskView(View):
    """Compares the runs of a sweep with `test_files` by quality and traffic.

    The controls `bandwidth`, `step_time` and `target` show which run would reach a held-out loss first. The `runs`
    attribute maps each run's name to its test results. A baseline without a training curve is only in the table.

    Args:
        sweep: a sweep directory or its `table.csv`.

    Raises:
        ViewError: if the sweep cannot be read or has no test results.
    """

    def __init__(self, sweep: str | Path) -> None:
        self._sweep = read_task_sweep(sweep)
        self.runs = self._sweep.results
        self._quality = {"accuracy": figures.accuracy(self._sweep), "loss": figures.loss(self._sweep)}
        self._summary = figures.summary(self._sweep)
        bandwidth = widgets.SelectionSlider(
            options=_BANDWIDTHS,
            value="100 Mbit/s",
            description="bandwidth",
            layout={"width": "360px", "margin": "2px 16px 2px 2px"},
        )
        step_time = dropdown("compute per step", _STEP_TIMES, value="1 s")
        super().__init__({"bandwidth": bandwidth, "step_time": step_time, "target": self._target_slider()})

    def _target_slider(self) -> widgets.FloatSlider:
        """Create a slider over the recorded losses. It starts at a loss that at least half of the runs reach."""
        losses = [curve["eval_loss"] for curve in self._sweep.curves.values()]
        lowest = [curve.min() for curve in losses]
        highest = max(curve.max() for curve in losses)
        step = (highest - min(lowest)) / _TARGETS or 1.0
        return widgets.FloatSlider(
            value=min(highest, np.median(lowest) + step),  # the browser rounds to the nearest step
            min=min(lowest),
            max=highest,
            step=step,
            description="target loss",
            readout_format=".3f",
        )

    def charts(self) -> dict[str, Chart]:
        """Plot quality against traffic, and the time to the target loss on the selected link."""
        state = self.state
        target = state["target"]
        curves = self._sweep.timed_curves(
            step_s=parse_duration(state["step_time"]), bytes_per_s=parse_rate(state["bandwidth"])
        )
        seconds = {name: cost_to_target(curve, target)["seconds_to_target"] for name, curve in curves.items()}
        return {
            **self._quality,
            "curves": figures.loss_over_time(self._sweep, curves, target),
            "time": figures.time_to_loss(seconds, target),
            "summary": self._summary,
        }
