"""A live notebook dashboard of a run's health, loss, step time, throughput, traffic, events and samples."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets
import pandas as pd

from moe_fragment.catalog.early_stop import EarlyStop
from moe_fragment.observe import RunLogError
from moe_fragment.units import format_duration
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.progress import Progress, RunTracker, has_log
from moe_fragment.viz.data.throughput import current_status, total_steps
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import progress as figures
from moe_fragment.viz.figures.outages import mark_outages, outage_spans
from moe_fragment.viz.views.base import View
from moe_fragment.viz.views.controls import SMOOTHING, dropdown, follow_button
from moe_fragment.viz.views.health import HealthPanel
from moe_fragment.viz.views.samples import SamplePanel

_INACTIVE_S = 60.0
"""A run counts as stopped after this many seconds without a step, or ten step times if that is longer."""
_NO_EVENTS = pd.DataFrame(columns=["step", "cluster", "kind", "message"])
_NO_EVALUATIONS = pd.DataFrame(columns=["step", "loss", "tokens"])


class LiveView(View):
    """Follows a run live, across restarts. The run need not exist yet, and read errors are shown in the view.

    Controls: `follow` (live updates), `window` (number of recent steps; 0 for all), `smooth` (steps to average) and
    `clusters` (names shown; empty for all).
    """

    children: tuple[widgets.Widget, ...]

    def __init__(self, run: str | Path | Sequence[str | Path]) -> None:
        self.run = RunTracker(run)
        self.health = HealthPanel()
        self.samples = SamplePanel()
        problem = ""
        try:
            with user_errors():
                self._read_log()
        except ViewError as error:
            problem = str(error)
        self._follow = follow_button(value=self._is_training())
        self._window = dropdown("show", [("all steps", 0), ("last 1,000", 1000), ("last 100", 100)])
        self._smooth = dropdown("mean of", SMOOTHING, value=10)
        self._clusters = widgets.SelectMultiple(options=self._names, layout={"width": "140px"})
        self._clusters.tooltip = "clusters to show; none for all"
        self._headline = widgets.Label()
        super().__init__(
            {
                "follow": self._follow,
                "window": self._window,
                "smooth": self._smooth,
                "clusters": self._clusters,
            }
        )
        *header, drawing = self.children
        self.children = (*header, self.health, drawing, self.samples)
        if problem:
            self.show_message(problem)
        elif self.run.run is None:
            self.show_message(f"No run in {run} yet: the figures begin with its first step.", trouble=False)
        if self._follow.value:
            self.follow()

    def toolbar(self) -> list[Any]:
        """Return the controls followed by a status line."""
        *controls, clusters = super().toolbar()
        return [*controls, widgets.Label("clusters"), clusters, self._headline]

    def charts(self) -> dict[str, Chart]:
        """Build the loss, step time, throughput, traffic and event charts."""
        names, shown = self._names, self._shown(self._smooth.value)
        self._clusters.rows = min(4, max(2, len(names)))
        self._headline.value = self._status_line()
        chosen = [names.index(name) for name in self._clusters.value] or range(len(names))
        log = None if self.run.run is None else self.run.run.log
        emulated = log is not None and log.emulated
        events = figures.notable(_NO_EVENTS if log is None else log.events)
        evaluations = _NO_EVALUATIONS if log is None else log.evaluations
        labels = None if self.run.run is None else self.run.run.channel_labels
        exact = self._shown(1)
        since = int(exact.steps[0]) if self._window.value and len(exact) else 0
        outages = outage_spans(self.run.absences, names, since)
        return {
            "loss": mark_outages(
                figures.loss(shown, names, chosen, evaluations, figures.marks(events)), outages
            ),
            "time": figures.step_times(exact, names, chosen, emulated=emulated),
            "speed": mark_outages(figures.throughput(shown, emulated=emulated), outages),
            "sent": mark_outages(figures.sent(shown, () if log is None else log.channels, labels), outages),
            "events": figures.event_table(events),
        }

    def poll(self) -> bool:
        """Read new steps and events, and return whether there were any. Stop following once the run has finished."""
        changed = self._read_log()
        if self._clusters.options != self._names:
            self._clusters.options = self._names
        self._headline.value = self._status_line()
        status = current_status(self.run)
        if (
            status is not None
            and status.step == self._last_step()
            and time.time() - status.time > _INACTIVE_S
        ):
            self.stop()  # the final evaluation has had time to finish
        return changed

    def _read_log(self) -> bool:
        """Read new log data and return whether there was any. A run that has not started is not an error."""
        if self.run.run is None and not has_log(self.run.path):
            return False
        changed = self.run.refresh()
        if self.run.run is not None:
            self.health.update(self.run.run.log, throttle=self._follower is not None)
            self.samples.update(self.run.run.log.directories)
        return changed

    @property
    def _names(self) -> tuple[str, ...]:
        return () if self.run.run is None else self.run.run.clusters

    def _shown(self, smooth: int) -> Progress:
        """Return the metrics to plot, smoothed with a rolling sum over `smooth` steps.

        The view's `window` control sets how many recent steps are included.
        """
        window, run = self._window.value, self.run
        if not window:
            return run.all.trailing(smooth // run.width)
        newest = int(run.recent.steps[-1]) if len(run.recent) else 0
        return run.recent.trailing(smooth).since(newest - window + 1)

    def _status_line(self) -> str:
        """Format the current step, any absent clusters, and the time since the last step if the run has stalled."""
        status = current_status(self.run)
        if status is None:
            return "waiting for the first step"
        text = f"step {status.step:,}{status.without}"
        silent_s = time.time() - status.time
        if self._is_training() and silent_s > max(5.0, 5 * status.step_s):
            text += f", no progress for {format_duration(round(silent_s))}"
        return text

    def _is_training(self) -> bool:
        """Return whether the log suggests that more steps will follow."""
        status = current_status(self.run)
        if status is None or self.run.run is None:
            return True
        return status.step != self._last_step() and time.time() - status.time < max(
            _INACTIVE_S, 10 * status.step_s
        )

    def _last_step(self) -> int | None:
        """Return the run's total number of steps, from an early stop, its recipe or the record of its start."""
        with contextlib.suppress(RunLogError):  # this view works without a readable recipe
            if (run := self.run.run) is not None:
                if (early_stop := EarlyStop.of_run(run.log.directories[0].parent)) is not None:
                    return early_stop.step
                return (run.recipe.get("train") or {}).get("steps") or total_steps(run.log.directories)
        return None
