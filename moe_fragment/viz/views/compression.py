"""Convergence under compression: what strategies, H and codecs save in bytes and cost in loss."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets
import pandas as pd

from moe_fragment.observe import RunLogError
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.codecs import PLAIN
from moe_fragment.viz.data.sweep import LABELS, Settings, of_run, read_sweep
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import compression as figures
from moe_fragment.viz.render import palette
from moe_fragment.viz.run import Run
from moe_fragment.viz.training import Training
from moe_fragment.viz.views.base import View, take_out
from moe_fragment.viz.views.new_run import NewRun

MOST = 7
"""Curves at once, as many as there are colours beside grey."""
_FIRST = 5
"""Curves that a view opens with."""


_FACETS: dict[str, tuple[str, Callable[[Settings], Any]]] = {
    "strategy": ("strategy", lambda one: LABELS.get(one.strategy, one.strategy)),
    "every": ("H (steps)", lambda one: one.every),
    "codec": ("codec", lambda one: one.codec.name.replace(PLAIN, "none")),
    "density": ("density", lambda one: one.codec.part),
    "bits": ("bits per value", lambda one: f"{one.codec.bits:g}"),
}
"""Control to its heading, and to what it chooses runs by."""


class CompressionView(View):
    """Loss of runs against steps, bytes and time; error of codecs, error feedback, distance of trunk copies.

    Controls: `strategy`, `every` (H), `codec`, `density`, `bits` (each any number of values, none for all; the first
    runs that match get curves), `runs` (names of those that have one), `x` (`wan_bytes`, `step` or `seconds`). A click
    on a point of the figure `cost` adds or removes that run's curve. With `sweep_file` there is a row that trains
    a new run.

    Args:
        sweep: what `moe-fragment sweep` wrote, as `frames_sweep.read_sweep` takes it.
        runs: names of the curves to begin with, and directories of other runs to compare; without any, the runs with
            the most seeds.
        sweep_file: the YAML file of the sweep, whose recipe and settings new runs have.

    Raises:
        ViewError: one of them cannot be read.
    """

    new: NewRun | None = None
    """The row that trains a new run."""

    def __init__(
        self, sweep: str | Path, runs: Sequence[str | Path | Run] = (), sweep_file: str | Path | None = None
    ) -> None:
        self._runs = read_sweep(sweep)
        self._live: dict[str, Run] = {}
        self._trainings: list[Training] = []
        self._slots: dict[str, int] = {}
        self._facets = {name: self._facet(name) for name in _FACETS}
        self._shown = widgets.TagsInput(allowed_tags=list(self._runs), allow_duplicates=False)
        self._shown.layout = {"flex": "1"}  # its free end is where a name can be typed
        by_seeds = sorted(self._runs, key=lambda name: -self._runs[name].seeds)
        self._first = [self._known(run) for run in runs] or by_seeds[:_FIRST]
        self._shown.value = self._first[:MOST]
        self._shown.observe(self._limited, "value")
        self._x = widgets.ToggleButtons(
            options=[("WAN bytes", "wan_bytes"), ("steps", "step"), ("time", "seconds")],
            style={"button_width": "96px"},
        )
        for control in self._facets.values():
            control.observe(self._filtered, "value")
        self.new = None if sweep_file is None else NewRun(sweep_file, self._runs.values(), self._begun)
        chosen = {"runs": self._shown, "x": self._x, **(self.new.controls if self.new else {})}
        super().__init__({**self._facets, **chosen}, height=380)  # of which long names take a part

    # -- what people do with it --------------------------------------------------------------------------------

    def add(self, run: str | Path | Run) -> None:
        """Show a curve: a run of the sweep by its name, or any other by its directory.

        Raises:
            ViewError: there is no such run, or no room.
        """
        name = self._known(run)
        if name not in self._shown.value:
            if len(self._shown.value) >= MOST:
                raise ViewError(f"{MOST} curves are shown already; remove one first")
            self._shown.value = [*self._shown.value, name]

    def remove(self, name: str) -> None:
        """Take a curve away.

        Raises:
            ViewError: it is not shown.
        """
        take_out(self._shown, name)

    def numbers(self, *names: str) -> pd.DataFrame:
        """What runs lost and sent, the means over their seeds.

        Args:
            names: of runs; none for those that are shown. The first is what the bytes of all are compared with.

        Raises:
            ViewError: there is no such run.
        """
        with self._busy, sentences():
            if self.grown():
                self.redraw()
        if missing := [name for name in names if name not in self._runs]:
            raise ViewError(f"{missing[0]}: no such run")
        runs = [self._runs[name] for name in names or self._shown.value]
        return pd.DataFrame(
            {
                "seeds": [run.seeds for run in runs],
                "loss": [run.final_loss for run in runs],
                "kB per step": [run.bytes_per_step / 1e3 for run in runs],
                "times fewer bytes": [runs[0].bytes_per_step / run.bytes_per_step for run in runs],
            },
            index=pd.Index([run.label for run in runs], name="run"),
        )

    def train(self, **choices: Any) -> Training:
        """Start a new run, as the button does.

        Args:
            choices: `strategy`, `every`, `codec`, `steps`, as the controls of the new run take them.

        Returns:
            the training: `wait`, `stop`, `running`.
        """
        if self.new is None:
            raise ViewError("a new run needs the file of the sweep: CompressionView(..., sweep_file=...)")
        self.set(**{f"new_{name}": value for name, value in choices.items()})
        return self.new.training.start()

    # -- what a view says --------------------------------------------------------------------------------------

    def charts(self) -> dict[str, Chart]:
        """Loss, cost of every run, and what was measured at merges."""
        shown = {name: self._runs[name] for name in self._shown.value}
        colours = self._colours(shown)
        # Later points lie on top of others.
        matching = self._matching()
        points = sorted(self._runs, key=lambda name: (name in shown, name in matching))
        return {
            "loss": figures.loss(shown, colours, self._x.value),
            "cost": figures.cost([self._runs[name] for name in points], colours, matching),
            "error": figures.merged(shown, colours, "codec_error"),
            "owed": figures.merged(shown, colours, "error_feedback_norm"),
            "apart": figures.merged(shown, colours, "trunk_distance"),
        }

    def toolbar(self) -> list[Any]:
        """What the loss is drawn against, the curves that are shown, and behind a button each the rest."""
        lists = widgets.Box(
            [
                widgets.VBox([widgets.Label(text), self._controls[name]])
                for name, (text, _) in _FACETS.items()
            ],
            layout={"flex_flow": "row wrap", "width": "100%"},
        )
        choose = _opens(lists, "choose runs", "by strategy, H, codec, density and bits per value")
        first = [widgets.Label("loss against"), self._x, choose]
        hidden = [lists]
        if self.new is not None:
            self._train = _opens(self.new, "new run", "train another one beside these")
            first.append(self._train)
            hidden.append(self.new)
        self._shown.tooltip = "curves; a click on a point of the figure of every run adds or removes one"
        shown = widgets.HBox([widgets.Label("curves"), self._shown], layout={"width": "100%"})
        return [*first, shown, *hidden]

    def clicked(self, panel: str, key: str) -> None:
        """Show the curve of a run of the sweep, or take it away."""
        if panel == "cost":
            self._toggle(key)

    def grown(self) -> bool:
        """Read more of the runs that have a log, and show those that have just begun."""
        busy = any(training.running for training in self._trainings)
        news = [self._adopted(training) for training in self._trainings]
        for name, run in self._live.items():
            if run.log.refresh():
                self._runs[name] = of_run(run, new=self._runs[name].new)
                news.append(True)
        if self._trainings and not busy and not any(news):
            self._trainings.clear()
            if self.new is not None:
                self.new.prepare()
            self.stop()
        return any(news)

    def close(self) -> None:
        """Closes the view and stops the run that it trains."""
        if self.new is not None:
            self.new.training.stop()
        super().close()

    def _begun(self, training: Training) -> None:
        self._trainings.append(training)
        self._train.value = True
        self.follow()

    def _adopted(self, training: Training) -> bool:
        """Show a training's curve as soon as it has a log."""
        if training.name in self._live:
            return False
        try:
            run = Run(training.run_dir)
        except RunLogError:
            return False  # not yet
        name = self._enter(run, new=True)
        self._shown.value = [*self._shown.value[: MOST - 1], name]
        return True

    # -- which runs --------------------------------------------------------------------------------------------

    def _known(self, run: str | Path | Run) -> str:
        """Name of a run, which is read if it is not one of the sweep."""
        if isinstance(run, str) and run in self._runs:
            return run
        with sentences():
            opened = run if isinstance(run, Run) else Run(run)
            for name, other in self._live.items():
                if other.log.paths == opened.log.paths:
                    return name
            return self._enter(opened, new=False)

    def _enter(self, run: Run, *, new: bool) -> str:
        name = run.log.name if run.log.name not in self._runs else f"{run.log.name} (added)"
        self._live[name] = run
        self._runs[name] = of_run(run, new=new)
        self._shown.allowed_tags = list(self._runs)
        return name

    def _matching(self) -> list[str]:
        """Runs that have one of the chosen values in each list; those that were added always do."""
        wanted = {name: self._facets[name].value for name in _FACETS if self._facets[name].value}
        return [
            name
            for name, run in self._runs.items()
            if name in self._live
            or all(_FACETS[by][1](run.settings) in values for by, values in wanted.items())
        ]

    def _filtered(self, _: Any) -> None:
        """The first runs that match get curves; without any filter, those of the beginning."""
        chosen = any(control.value for control in self._facets.values())
        found = self._matching() if chosen else [*self._first, *self._live]
        found = list(dict.fromkeys(sorted(found, key=lambda name: name not in self._live)))
        self._shown.value = found[:MOST]
        left = len(found) - MOST
        more = f"{left} more runs match: click their points to see them" if left > 0 else ""
        self.say(more, trouble=False)

    def _toggle(self, name: str) -> None:
        try:
            if name in self._shown.value:
                self.remove(name)
            else:
                self.add(name)
        except ViewError as error:
            self.say(str(error))

    def _limited(self, change: Any) -> None:
        if len(change["new"]) > MOST:
            self._shown.value = change["old"]
            self.say(f"{MOST} curves are shown already; remove one first")

    def _colours(self, shown: Iterable[str]) -> dict[str, str]:
        """A curve keeps its colour while others come and go."""
        self._slots = {name: slot for name, slot in self._slots.items() if name in shown}
        for name in shown:
            free = set(range(MOST)) - set(self._slots.values())
            self._slots.setdefault(name, min(free, default=0))
        return {name: palette.run(slot) for name, slot in self._slots.items()}

    def _facet(self, name: str) -> widgets.SelectMultiple:
        """A list of what the sweep's runs have, to choose any number of."""
        _, value = _FACETS[name]
        found = list(dict.fromkeys(value(run.settings) for run in self._runs.values()))
        if name in ("every", "bits"):
            found.sort(key=float)
        return widgets.SelectMultiple(options=found, rows=6, layout={"width": "135px"})


def _opens(hidden: Any, label: str, about: str) -> widgets.ToggleButton:
    """A button that shows what is hidden at first."""
    button = widgets.ToggleButton(description=label, tooltip=about, layout={"width": "110px"})

    def change(_: Any = None) -> None:
        hidden.layout.display = "" if button.value else "none"

    button.observe(change, "value")
    button.add_class(f"moe-fragment-opens-{label.replace(' ', '-')}")
    change()
    return button
