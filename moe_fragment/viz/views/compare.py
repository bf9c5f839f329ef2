"""Runs over each other: what was reached for how much, and what was different about them."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import ipywidgets as widgets

from moe_fragment.observe import RunLogError
from moe_fragment.viz.charts import Chart
from moe_fragment.viz.data.comparison import Compared
from moe_fragment.viz.data.progress import Followed
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.figures import comparison as figures
from moe_fragment.viz.render import palette
from moe_fragment.viz.views.base import View, take_out

MOST = 8
"""Runs at once, as many as there are colours."""


class CompareView(View):
    """Overlaid loss curves, time of a step, totals, and the fields in which recipes differ.

    Controls: `x` (`step`, `tokens`, `wan_bytes` or `seconds`), `loss` (`training` or `held-out`), `smooth` (mean over
    so many steps), `runs` (names of those shown), `add` (directory of another), `follow` (read on while they train).

    Args:
        runs: run directories.

    Raises:
        ViewError: one of them cannot be read.
    """

    def __init__(self, runs: Iterable[str | Path]) -> None:
        self._runs: dict[str, Followed] = {}
        self._names: dict[Path, str] = {}
        self._slots: dict[str, int] = {}
        self._x = widgets.ToggleButtons(
            options=[
                ("steps", "step"),
                ("tokens", "tokens"),
                ("WAN bytes", "wan_bytes"),
                ("time", "seconds"),
            ],
            style={"button_width": "94px"},
        )
        self._loss = widgets.Dropdown(options=["training", "held-out"], description="loss", **_narrow(160))
        self._smooth = widgets.Dropdown(
            options=[("1 step", 1), ("10 steps", 10), ("100 steps", 100)],
            value=10,
            description="mean of",
            **_narrow(170),
        )
        self._shown = widgets.TagsInput(allow_duplicates=False)
        self._add = widgets.Combobox(
            placeholder="add a run directory", continuous_update=False, layout={"width": "230px"}
        )
        self._follow = widgets.ToggleButton(description="follow", icon="refresh", layout={"width": "90px"})
        self._follow.tooltip = "read on while runs train"
        for run in runs:
            self._enter(run)
        super().__init__(
            {
                "x": self._x,
                "loss": self._loss,
                "smooth": self._smooth,
                "runs": self._shown,
                "add": self._add,
                "follow": self._follow,
            }
        )
        self._add.observe(self._typed, "value")

    def add(self, run: str | Path) -> None:
        """Show another run.

        Raises:
            ViewError: it cannot be read, or there is no room.
        """
        self._enter(run)

    def remove(self, name: str) -> None:
        """Show a run no more.

        Raises:
            ViewError: it is not shown.
        """
        take_out(self._shown, name)

    def charts(self) -> dict[str, Chart]:
        """Losses, time of a step, totals, and differences between recipes."""
        runs = {name: Compared.of(self._runs[name]) for name in self._shown.value}
        held_out = self._loss.value == "held-out"
        return {
            "loss": figures.losses(
                runs, self._colours(), self._x.value, self._smooth.value, held_out=held_out
            ),
            "time": figures.times(runs),
            "totals": figures.totals(runs),
            "recipes": figures.recipes(runs),
        }

    def grown(self) -> bool:
        """Read more steps of all runs; one that was taken away is said and does not keep the others."""
        news, trouble = False, ""
        for run in self._runs.values():
            try:
                news |= run.look()
            except (RunLogError, OSError) as error:
                trouble = str(error)
        if trouble:
            if news:
                self.redraw()
            raise ViewError(trouble)
        return news

    def _enter(self, run: str | Path) -> None:
        """Read a run and show it; one that is known is read anew."""
        followed = Followed(run)
        with sentences():
            followed.look()
        assert followed.run is not None
        path = Path(run).resolve()
        name = self._names.get(path, followed.run.log.name)
        if name in self._runs and path not in self._names:
            name = f"{path.parent.name}/{name}"
        if name not in self._shown.value and len(self._shown.value) >= MOST:
            raise ViewError(f"{MOST} runs are shown already; remove one first")
        self._runs[name], self._names[path] = followed, name
        self._shown.allowed_tags = list(self._runs)
        self._add.options = _beside(path)
        if name not in self._shown.value:
            self._shown.value = [*self._shown.value, name]

    def _colours(self) -> dict[str, str]:
        """A curve keeps its colour while others come and go."""
        shown = self._shown.value
        self._slots = {name: slot for name, slot in self._slots.items() if name in shown}
        for name in shown:
            free = set(range(MOST)) - set(self._slots.values())
            self._slots.setdefault(name, min(free, default=0))
        return {name: palette.run(slot) for name, slot in self._slots.items()}

    def _typed(self, change: Any) -> None:
        if not change["new"]:
            return
        try:
            self.add(change["new"])
            self.say("")
        except ViewError as error:
            self.say(str(error))
        self._add.value = ""


def _beside(path: Path) -> list[str]:
    """Runs in the same place, which one may want to add."""
    return sorted(str(other) for other in path.parent.iterdir() if any(other.glob("*/schema.json")))


def _narrow(width: int) -> dict[str, Any]:
    return {"style": {"description_width": "initial"}, "layout": {"width": f"{width}px"}}
