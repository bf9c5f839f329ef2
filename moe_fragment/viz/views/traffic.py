"""A notebook view of a run's token dispatch, link utilisation and expert load."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.observe.absences import Absence, find_absences
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as traffic_data
from moe_fragment.viz.data.outages import update_absences
from moe_fragment.viz.errors import user_errors
from moe_fragment.viz.figures.run_traffic import traffic_charts
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import ALL_LAYERS, dropdown, follow_button, layer_dropdown

_FRAMES = 200
"""Target number of animation frames when playing back a whole run."""
_HISTORY_STEPS = 10_000
"""Minimum number of past steps kept while following a run. Older steps are released to bound memory."""


class TrafficView(View):
    """Shows a run's link utilisation, dispatch matrix, expert load, token flow and traffic over time.

    Controls: `step` (the last step shown), `window` (steps to average), `layer` (-1 for all), `follow` (track the
    latest step) and `play` (animate over the steps). While `follow` is on, only the last 10,000 steps stay
    selectable. Create a new view to see earlier ones.

    Raises:
        ViewError: if the run cannot be read.
    """

    _absences: list[Absence]

    def __init__(self, run: Run | str | Path | Sequence[str | Path]) -> None:
        with user_errors():
            # Open a private copy, because following a run releases old steps.
            self._open(Run(run.log.paths if isinstance(run, Run) else run))
            names = self.run.layer_names
        first, last = self._span()
        self._step = widgets.IntSlider(
            last,
            first,
            last,
            description="step",
            layout={"width": "340px"},
            style={"description_width": "36px"},
        )
        self._play = widgets.Play(
            value=last, min=first, max=last, step=self._stride(), interval=250, description="play"
        )
        self._layer = layer_dropdown(names)
        self._window = dropdown("steps averaged", [1, 10, 100, 1000], 90, value=10)
        self._follow = follow_button()
        super().__init__(
            {"step": self._step, "layer": self._layer, "window": self._window, "follow": self._follow}
        )
        # Link in the kernel, after the redraw observer. A browser-side link would report the buttons before the slider.
        self._link = widgets.link((self._step, "value"), (self._play, "value"))

    def toolbar(self) -> list[Any]:
        """Return the playback buttons followed by the controls."""
        return [self._play, self._step, self._layer, self._window, self._follow]

    def charts(self) -> dict[str, Chart]:
        """Build the routing traffic charts for the selected step, window and layer."""
        step = self._step.value
        return traffic_charts(
            self.run,
            traffic_data.window(self.run.log, step, self._window.value),
            None if self._layer.value == ALL_LAYERS else self._layer.value,
            self._history,
            marked_step=step,
            absences=self._absences,
        )

    def poll(self) -> bool:
        """Read new steps, extend the slider, and return whether there were any."""
        log = self.run.log
        if not log.refresh():
            return False
        if log.attempts != self._attempts:  # a resume may have rolled back steps
            self._open(Run(log.paths))
        else:
            self._traffic.read(log)
            self._absences = update_absences(self._absences, log)
            self._history = self._traffic.history
            if len(log.step_numbers) > 2 * _HISTORY_STEPS:
                log.forget(min(int(log.step_numbers[-_HISTORY_STEPS]), self._traffic.since + 1))
        first, last = self._span()
        at_end = self._follow.value
        with self.hold_trait_notifications():
            for control in (self._step, self._play):
                control.max = max(last, control.min)
                control.min = min(first, control.max)
        self._play.step = self._stride()
        if at_end:
            self._step.unobserve(self._changed, "value")
            self._step.value = last
            self._step.observe(self._changed, "value")
        return True

    def _open(self, run: Run) -> None:
        self.run, self._traffic = run, traffic_data.TrafficAccumulator(run.log)
        self._history = self._traffic.history
        self._absences = find_absences(run.log)
        self._attempts: int = run.log.attempts

    def _span(self) -> tuple[int, int]:
        steps = self.run.log.step_numbers
        return (int(steps[0]), int(steps[-1])) if len(steps) else (0, 0)

    def _stride(self) -> int:
        return max(1, len(self.run.log.step_numbers) // _FRAMES)
