"""A run as it trains: loss, where the time goes, speed, bytes between clusters, and what happened."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets
import pandas as pd

from moe_fragment.observe import RunLogError
from moe_fragment.settings.epochs import recorded_steps
from moe_fragment.units import format_duration
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.progress import Followed, Progress, has_begun
from moe_fragment.viz.data.throughput import now
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import progress as figures
from moe_fragment.viz.views.base import View

_SILENT_S = 60.0
"""Time without a step after which a run counts as stopped; ten times that of a step if that is longer."""
_NO_EVENTS = pd.DataFrame(columns=["step", "cluster", "kind", "message"])
_NO_EVALUATIONS = pd.DataFrame(columns=["step", "loss", "tokens"])


class LiveView(View):
    """Follows a run, from before its first step and over as many lives as it has.

    Controls: `follow` (on while the run is being written), `window` (last steps shown; 0 for all), `smooth` (mean over
    so many steps), `clusters` (names of those shown; none for all).

    Args:
        run: as `viz.Run` takes it. It may not be there yet; what cannot be read is said in the view.
    """

    def __init__(self, run: str | Path | Sequence[str | Path]) -> None:
        self.run = Followed(run)
        trouble = ""
        try:
            with sentences():
                self._look()
        except ViewError as error:
            trouble = str(error)
        self._follow = widgets.ToggleButton(
            value=self._is_training(), description="follow", icon="refresh", layout={"width": "90px"}
        )
        self._follow.tooltip = "show new steps as they come"
        self._window = _dropdown("show", {"all steps": 0, "last 1,000": 1000, "last 100": 100}, 0)
        self._smooth = _dropdown("mean of", {"1 step": 1, "10 steps": 10, "100 steps": 100}, 10)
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
        if trouble:
            self.say(trouble)
        elif self.run.run is None:
            self.say(f"No run in {run} yet: the figures begin with its first step.", trouble=False)
        if self._follow.value:
            self.follow()

    def toolbar(self) -> list[Any]:
        """The controls, with a line that says where the run is."""
        return [
            self._follow,
            self._window,
            self._smooth,
            widgets.Label("clusters"),
            self._clusters,
            self._headline,
        ]

    def charts(self) -> dict[str, Chart]:
        """Loss, time of a step, speed, bytes between clusters, and events."""
        names, shown = self._names, self._shown(self._smooth.value)
        self._clusters.rows = min(4, max(2, len(names)))
        self._headline.value = self._where()
        chosen = [names.index(name) for name in self._clusters.value] or range(len(names))
        log = None if self.run.run is None else self.run.run.log
        emulated = log is not None and log.emulated
        happened = figures.notable(_NO_EVENTS if log is None else log.events)
        evaluations = _NO_EVALUATIONS if log is None else log.evaluations
        exact = self._shown(1)
        spans = figures.absences(exact, names)
        return {
            "loss": figures.loss(shown, names, chosen, evaluations, figures.marks(happened), spans),
            "time": figures.times(exact, names, chosen, emulated=emulated),
            "speed": figures.speed(shown, spans, emulated=emulated),
            "sent": figures.sent(shown, () if log is None else log.channels),
            "events": figures.told(happened),
        }

    def grown(self) -> bool:
        """Read what is new: steps, events, another start of the run, another cluster."""
        news = self._look()
        if self._clusters.options != self._names:
            self._clusters.options = self._names
        self._headline.value = self._where()
        at = now(self.run)
        if at is not None and at.step == self._last_step() and time.time() - at.time > _SILENT_S:
            self.stop()  # over, and its last evaluation too
        return news

    def _look(self) -> bool:
        """Read what is new; a run that nobody has started yet is no trouble."""
        if self.run.run is None and not has_begun(self.run.path):
            return False
        return self.run.look()

    @property
    def _names(self) -> tuple[str, ...]:
        return () if self.run.run is None else self.run.run.clusters

    def _shown(self, smooth: int) -> Progress:
        """The last steps one by one, or the whole run in bins; sums over `smooth` steps before each."""
        window, run = self._window.value, self.run
        if not window:
            return run.all.trailing(smooth // run.width)
        newest = int(run.recent.steps[-1]) if len(run.recent) else 0
        return run.recent.trailing(smooth).since(newest - window + 1)

    def _where(self) -> str:
        """How far the run is, and who keeps it waiting."""
        at = now(self.run)
        if at is None:
            return "waiting for the first step"
        said = f"step {at.step:,}{at.without}"
        silent_s = time.time() - at.time
        if self._is_training() and silent_s > max(5.0, 5 * at.step_s):
            said += f", nothing new for {format_duration(round(silent_s))}"
        return said

    def _is_training(self) -> bool:
        """Whether there will be more, as far as the log tells."""
        at = now(self.run)
        if at is None or self.run.run is None:
            return True
        return at.step != self._last_step() and time.time() - at.time < max(_SILENT_S, 10 * at.step_s)

    def _last_step(self) -> int | None:
        """The last step of a complete run, as far as its recipe tells."""
        with contextlib.suppress(RunLogError):  # a damaged recipe is not what is shown here
            if (run := self.run.run) is not None:
                return (run.recipe.get("train") or {}).get("steps") or recorded_steps(run.log.directories)
        return None


def _dropdown(label: str, options: dict[str, int], value: int) -> widgets.Dropdown:
    return widgets.Dropdown(
        options=list(options.items()),
        value=value,
        description=label,
        style={"description_width": "initial"},
        layout={"width": f"{120 + 7 * len(label)}px"},
    )
