"""A notebook view of how sync strategy, sync interval and codec trade traffic against loss."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import ipywidgets as widgets
import pandas as pd

from moe_fragment.observe import RunLogError
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.codecs import PLAIN
from moe_fragment.viz.data.sweep import LABELS, Settings, from_run, read_sweep
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.figures import compression as figures
from moe_fragment.viz.run import Run
from moe_fragment.viz.views.base import View, assign_colours, remove_tag
from moe_fragment.viz.views.new_run import NewRun
from moe_fragment.viz.views.training import Training

MAX_CURVES = 7
"""Maximum number of curves shown at once, limited by the palette."""
_INITIAL_CURVES = 5


_FACETS: dict[str, tuple[str, Callable[[Settings], Any]]] = {
    "strategy": ("strategy", lambda sync: LABELS.get(sync.strategy, sync.strategy)),
    "every": ("H (steps)", lambda sync: sync.every),
    "codec": ("codec", lambda sync: sync.codec.name.replace(PLAIN, "none")),
    "density": ("density", lambda sync: sync.codec.density_label),
    "bits": ("bits per value", lambda sync: f"{sync.codec.bits:g}"),
}
"""For each filter control, its heading and a function that reads the value to filter on from a run's `Settings`."""


class CompressionView(View):
    """Shows the loss, traffic, compression error and distance between trunk replicas for the runs in a sweep.

    Controls: the filters `strategy`, `every` (steps between syncs), `codec`, `density` (fraction of values sent) and
    `bits` (per value); `runs` (names of the plotted runs); and `x` (the x axis: `wan_bytes`, `step` or `seconds`).
    An empty filter accepts all runs, and the first matching runs are plotted.
    Clicking a point in the `cost` figure toggles that run's curve.

    Args:
        sweep: the output directory of `moe-fragment sweep`.
        runs: names of sweep runs or other run directories to show initially. Defaults to the runs with most seeds.
        sweep_file: the sweep's YAML file. If given, the view can train new runs with the sweep's recipe.

    Raises:
        ViewError: if the sweep or a run cannot be read.
    """

    new: NewRun | None = None
    """The controls for training a new run; None without `sweep_file`."""

    def __init__(
        self, sweep: str | Path, runs: Sequence[str | Path | Run] = (), sweep_file: str | Path | None = None
    ) -> None:
        self._runs = read_sweep(sweep)
        self._live: dict[str, Run] = {}
        self._trainings: list[Training] = []
        self._slots: dict[str, int] = {}
        self._facets = {name: self._facet(name) for name in _FACETS}
        self._shown = widgets.TagsInput(allowed_tags=list(self._runs), allow_duplicates=False)
        self._shown.layout = {"flex": "1"}  # leaves space to type a name
        by_seeds = sorted(self._runs, key=lambda name: -self._runs[name].seeds)
        self._initial = [self._resolve_run(run) for run in runs] or by_seeds[:_INITIAL_CURVES]
        self._shown.value = self._initial[:MAX_CURVES]
        self._shown.observe(self._enforce_limit, "value")
        self._x = widgets.ToggleButtons(
            options=[("WAN bytes", "wan_bytes"), ("steps", "step"), ("time", "seconds")],
            style={"button_width": "96px"},
        )
        for control in self._facets.values():
            control.observe(self._apply_filters, "value")
        self.new = None if sweep_file is None else NewRun(sweep_file, self._runs.values(), self._on_start)
        chosen = {"runs": self._shown, "x": self._x, **(self.new.controls if self.new else {})}
        super().__init__({**self._facets, **chosen}, height=380)  # extra height for long legends

    def add(self, run: str | Path | Run) -> None:
        """Add a run's curve to the plots.

        `run` is the name of a run in the sweep, a run directory or a `Run`. Raises ViewError if the run is not found,
        or if `MAX_CURVES` curves are already shown.
        """
        name = self._resolve_run(run)
        if name not in self._shown.value:
            if len(self._shown.value) >= MAX_CURVES:
                raise ViewError(f"{MAX_CURVES} curves are shown already; remove one first")
            self._shown.value = [*self._shown.value, name]

    def remove(self, name: str) -> None:
        """Remove a run's curve. Raise ViewError if it is not shown."""
        remove_tag(self._shown, name)

    def numbers(self, *names: str) -> pd.DataFrame:
        """Return loss and traffic of the named runs (default: those shown), averaged over seeds.

        The traffic reduction is relative to the first run. An unknown name raises ViewError.
        """
        with self._lock, user_errors():
            if self.poll():
                self.redraw()
        if missing := [name for name in names if name not in self._runs]:
            raise ViewError(f"{missing[0]}: no such run in this view; add it with add() first")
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
        """Start training a new run in the background. `choices` may set `strategy`, `every`, `codec` and `steps`."""
        if self.new is None:
            raise ViewError(
                "training needs the sweep's YAML file; create the view with CompressionView(..., sweep_file=...)"
            )
        self.set(**{f"new_{name}": value for name, value in choices.items()})
        return self.new.training.start()

    def charts(self) -> dict[str, Chart]:
        """Plot loss, traffic, compression error, error feedback norm and the distance between the clusters' trunks."""
        shown = {name: self._runs[name] for name in self._shown.value}
        colours = assign_colours(self._slots, shown)
        # Later points lie on top of others.
        matching = self._matching()
        points = sorted(self._runs, key=lambda name: (name in shown, name in matching))
        return {
            "loss": figures.loss(shown, colours, self._x.value),
            "cost": figures.cost([self._runs[name] for name in points], colours, matching),
            "error": figures.outer_step_metric(shown, colours, "codec_error"),
            "owed": figures.outer_step_metric(shown, colours, "error_feedback_norm"),
            "apart": figures.outer_step_metric(shown, colours, "trunk_distance"),
        }

    def toolbar(self) -> list[Any]:
        """Return the axis selector, the curve list, and the collapsible filter and new-run controls."""
        lists = widgets.Box(
            [
                widgets.VBox([widgets.Label(text), self._controls[name]])
                for name, (text, _) in _FACETS.items()
            ],
            layout={"flex_flow": "row wrap", "width": "100%"},
        )
        choose = _disclosure_button(lists, "choose runs", "by strategy, H, codec, density and bits per value")
        first = [widgets.Label("loss against"), self._x, choose]
        hidden = [lists]
        if self.new is not None:
            self._train = _disclosure_button(self.new, "new run", "train an additional run")
            first.append(self._train)
            hidden.append(self.new)
        self._shown.tooltip = "click a point in the scatter plot to add or remove its curve"
        shown = widgets.HBox([widgets.Label("curves"), self._shown], layout={"width": "100%"})
        return [*first, shown, *hidden]

    def clicked(self, panel: str, key: str) -> None:
        """Toggle the curve of the run whose point was clicked."""
        if panel == "cost":
            self._toggle(key)

    def poll(self) -> bool:
        """Read new steps of live runs, add runs that have just started, and return whether anything changed."""
        busy = any(training.running for training in self._trainings)
        changes = [self._attach(training) for training in self._trainings]
        for name, run in self._live.items():
            if run.log.refresh():
                self._runs[name] = from_run(run, new=self._runs[name].new)
                changes.append(True)
        if self._trainings and not busy and not any(changes):
            self._trainings.clear()
            if self.new is not None:
                self.new.prepare()
            self.stop()
        return any(changes)

    def close(self) -> None:
        """Close the view and stop any run that it is training."""
        if self.new is not None:
            self.new.training.stop()
        super().close()

    def _on_start(self, training: Training) -> None:
        self._trainings.append(training)
        self._train.value = True
        self.follow()

    def _attach(self, training: Training) -> bool:
        """Add the curve of a newly started training run to the plots.

        Returns False if the run has no log yet or was added earlier, and True otherwise.
        """
        if training.name in self._live:
            return False
        try:
            run = Run(training.run_dir)
        except RunLogError:
            return False  # no log yet
        name = self._register_run(run, new=True)
        self._shown.value = [*self._shown.value[: MAX_CURVES - 1], name]
        return True

    def _resolve_run(self, run: str | Path | Run) -> str:
        """Return a run's name in this view, loading the run first if it is not known yet."""
        if isinstance(run, str) and run in self._runs:
            return run
        with user_errors():
            opened = run if isinstance(run, Run) else Run(run)
            for name, other in self._live.items():
                if other.log.paths == opened.log.paths:
                    return name
            return self._register_run(opened, new=False)

    def _register_run(self, run: Run, *, new: bool) -> str:
        name = run.log.name if run.log.name not in self._runs else f"{run.log.name} (added)"
        self._live[name] = run
        self._runs[name] = from_run(run, new=new)
        self._shown.allowed_tags = list(self._runs)
        return name

    def _matching(self) -> list[str]:
        """Return the runs that pass all filters. Runs added from outside the sweep always pass."""
        wanted = {name: self._facets[name].value for name in _FACETS if self._facets[name].value}
        return [
            name
            for name, run in self._runs.items()
            if name in self._live
            or all(_FACETS[by][1](run.settings) in values for by, values in wanted.items())
        ]

    def _apply_filters(self, _: Any) -> None:
        """Update the plotted runs after a filter changes, showing at most `MAX_CURVES` runs.

        If all filters are empty, the initial selection is restored. Runs that the user added from outside the sweep are
        included regardless of the filters.
        """
        chosen = any(control.value for control in self._facets.values())
        names = self._matching() if chosen else [*self._initial, *self._live]
        names = list(dict.fromkeys(sorted(names, key=lambda name: name not in self._live)))
        self._shown.value = names[:MAX_CURVES]
        omitted = len(names) - MAX_CURVES
        message = f"{omitted} more runs match: click their points to see them" if omitted > 0 else ""
        self.show_message(message, trouble=False)

    def _toggle(self, name: str) -> None:
        try:
            if name in self._shown.value:
                self.remove(name)
            else:
                self.add(name)
        except ViewError as error:
            self.show_message(str(error))

    def _enforce_limit(self, change: Any) -> None:
        if len(change["new"]) > MAX_CURVES:
            self._shown.value = change["old"]
            self.show_message(f"{MAX_CURVES} curves are shown already; remove one first")

    def _facet(self, name: str) -> widgets.SelectMultiple:
        """Create a multi-select filter over the values of one setting in the sweep."""
        _, value = _FACETS[name]
        options = list(dict.fromkeys(value(run.settings) for run in self._runs.values()))
        if name in ("every", "bits"):
            options.sort(key=float)
        return widgets.SelectMultiple(options=options, rows=6, layout={"width": "135px"})


def _disclosure_button(hidden: Any, label: str, tooltip: str) -> widgets.ToggleButton:
    """Hide the widget `hidden`, and return a toggle button that shows or hides it."""
    button = widgets.ToggleButton(description=label, tooltip=tooltip, layout={"width": "110px"})

    def change(_: Any = None) -> None:
        hidden.layout.display = "" if button.value else "none"

    button.observe(change, "value")
    button.add_class(f"moe-fragment-opens-{label.replace(' ', '-')}")
    change()
    return button
