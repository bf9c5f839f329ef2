"""Routing traffic of a run: where its tokens go, over which links, and to which experts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data import traffic as frames
from moe_fragment.viz.errors import sentences
from moe_fragment.viz.figures.run_traffic import traffic_charts
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View

ALL = -1
"""Value of the layer control that stands for all layers."""
_FRAMES = 200
"""Pictures that playing a whole run takes."""
_REACH = 10_000
"""Steps that the slider goes back at least, while a run is followed for days: memory has an end."""


class TrafficView(View):
    """Map of clusters and links, token matrix, load of experts, flow of tokens, remote fraction, bytes of links.

    Controls: `step` (the last one shown), `window` (over how many steps), `layer` (-1 for all), `follow` (stay at the
    newest step), `play`. While a long run is followed, `step` reaches back 10,000 steps; a new view has them all.

    Args:
        run: as `viz.Run` takes it, or one.

    Raises:
        ViewError: it cannot be read.
    """

    def __init__(self, run: Run | str | Path | Sequence[str | Path]) -> None:
        with sentences():
            # A run of its own, because following one forgets steps.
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
        self._layer = widgets.Dropdown(
            options=[("all", ALL), *((name, index) for index, name in enumerate(names))],
            value=ALL,
            description="layer",
            layout={"width": "150px"},
            style={"description_width": "40px"},
        )
        self._window = widgets.Dropdown(
            options=[1, 10, 100, 1000],
            value=10,
            description="mean of steps",
            layout={"width": "190px"},
            style={"description_width": "105px"},
        )
        self._follow = widgets.ToggleButton(value=False, description="follow", layout={"width": "90px"})
        self._follow.tooltip = "stay at the newest step while the run trains"
        super().__init__(
            {"step": self._step, "layer": self._layer, "window": self._window, "follow": self._follow}
        )
        # Not in the browser, which would ask the kernel about the buttons ahead of the slider. After the figures.
        self._link = widgets.link((self._step, "value"), (self._play, "value"))

    def toolbar(self) -> list[Any]:
        """The controls, with the buttons that play."""
        return [self._play, self._step, self._layer, self._window, self._follow]

    def charts(self) -> dict[str, Chart]:
        """Map, token matrix, loads of experts, flow of tokens, and what crossed over time."""
        step = self._step.value
        return traffic_charts(
            self.run,
            frames.window(self.run.log, step, self._window.value),
            None if self._layer.value == ALL else self._layer.value,
            self._history,
            here=step,
        )

    def grown(self) -> bool:
        """Read more steps of the run."""
        log = self.run.log
        if not log.refresh():
            return False
        if log.lives != self._lives:  # steps that were read may be gone
            self._open(Run(log.paths))
        else:
            self._crossed.read(log)
            self._history = self._crossed.history
            if len(log.step_numbers) > 2 * _REACH:
                log.forget(min(int(log.step_numbers[-_REACH]), self._crossed.since + 1))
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
        self.run, self._crossed = run, frames.Crossed(run.log)
        self._history = self._crossed.history
        self._lives: int = run.log.lives

    def _span(self) -> tuple[int, int]:
        steps = self.run.log.step_numbers
        return (int(steps[0]), int(steps[-1])) if len(steps) else (0, 0)

    def _stride(self) -> int:
        return max(1, len(self.run.log.step_numbers) // _FRAMES)
