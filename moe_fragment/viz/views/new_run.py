"""Trains one more run like those of a sweep, with another strategy, H or codec, while the notebook stays usable."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import mode
from typing import Any

import ipywidgets as widgets

from moe_fragment.schema import load_yaml
from moe_fragment.settings import strategies
from moe_fragment.shipped import find
from moe_fragment.viz.data.codecs import PLAIN
from moe_fragment.viz.data.sweep import LABELS, SeededRun, Settings
from moe_fragment.viz.errors import ViewError, sentences
from moe_fragment.viz.training import Training

_SEEDS = ("model.seed", "data.seed", "train.seed")
_PARTS = (1, 2, 5)
"""What the sweep's steps are divided by for a shorter run."""


class NewRun(widgets.VBox):
    """What can be chosen is what the runs of the sweep have, in any combination; at first what most have.

    With fewer steps than they the learning rate falls sooner: then only the ends of curves compare.

    Args:
        sweep: its file, or the name of a shipped one, whose recipe and settings the new run has.
        runs: of the sweep.
        begun: called with each training that starts.

    Raises:
        ViewError: the file cannot be read, or is not a sweep's.
    """

    def __init__(
        self, sweep: str | Path, runs: Iterable[SeededRun], begun: Callable[[Training], None]
    ) -> None:
        self._begun = begun
        path = Path(sweep)
        with sentences():
            file = find(path, "sweep")
            written = load_yaml(file)
        if "recipe" not in written:
            raise ViewError(f"{path}: recipe: a sweep file has one, but this has none")
        with sentences():
            self._recipe = find(str(written["recipe"]), "recipe", file.parent)
        self._common: dict[str, Any] = dict(written.get("set") or {})
        steps = self._common.get("train.steps")
        if not isinstance(steps, int):
            raise ViewError(f"{path}: set: expected train.steps, which new runs have at most")
        settings = [run.settings for run in runs]
        names = {one.strategy: None for one in settings}
        self._codecs = {_codec_label(one): one for one in settings}
        self.controls: dict[str, Any] = {
            "new_strategy": _dropdown("strategy", [(LABELS.get(n, n), n) for n in names], 130),
            "new_every": _dropdown("H", sorted({one.every for one in settings}), 70),
            "new_codec": _dropdown("codec", list(self._codecs), 170),
            "new_steps": _dropdown("steps", [steps // part for part in _PARTS], 70),
        }
        self.controls["new_strategy"].value = mode(one.strategy for one in settings)
        self.controls["new_every"].value = mode(one.every for one in settings)
        self._slot = widgets.Box()
        self.training = self._prepared()
        row = widgets.HBox([widgets.HTML("<b>new run</b>"), *self.controls.values()])
        super().__init__([row, self._slot], layout={"width": "100%"})
        for control in self.controls.values():
            control.observe(lambda _: self.prepare(), "value")

    def prepare(self) -> None:
        """Make ready what is chosen, unless a run is under way: that keeps its bar and its buttons until it ends."""
        if not self.training.running and self.training.overrides != tuple(self._overrides()):
            old, self.training = self.training, self._prepared()
            old.close()

    def _prepared(self) -> Training:
        training = _Announced(
            self._recipe, *self._overrides(), begun=self._begun, newest=lambda: self.training
        )
        self._slot.children = [training]
        return training

    def _overrides(self) -> list[str]:
        strategy, every, codec, steps = (control.value for control in self.controls.values())
        chosen = self._codecs[codec]
        sync: dict[str, Any] = {"strategy": strategy}
        rare = "every" in strategies.STRATEGIES[strategy].options
        if rare:
            sync["every"] = every
        if chosen.codec.name != PLAIN:
            sync["codec"] = chosen.codec.written
            if chosen.feedback or chosen.codec.bits <= 2:
                sync["error_feedback"] = 0.95 if chosen.feedback else 0
        parts = [strategy, *([f"H{every}"] if rare else []), codec, str(steps)]
        name = re.sub(r"[^A-Za-z0-9._]+", "-", "-".join(["new", *parts]))
        settings = {
            **self._common,
            "sync": sync,
            "train.steps": steps,
            "name": name,
            **dict.fromkeys(_SEEDS, 0),
        }
        return [f"{dotted}={json.dumps(value)}" for dotted, value in settings.items()]


class _Announced(Training):
    """Says when it starts, whoever starts it; if another has taken its place, that one starts.

    A page that is late still has the old button when a reader has chosen something else.
    """

    def __init__(
        self, *arguments: Any, begun: Callable[[Training], None], newest: Callable[[], Training]
    ) -> None:
        self._begun, self._newest = begun, newest
        super().__init__(*arguments)

    def start(self) -> Training:
        if (newest := self._newest()) is not self:
            return newest.start()
        super().start()
        self._begun(self)
        return self


def _codec_label(settings: Settings) -> str:
    return settings.codec.label.replace(PLAIN, "none") + (", feedback" if settings.feedback else "")


def _dropdown(label: str, options: list[Any], width: int) -> widgets.Dropdown:
    style = {"description_width": "initial"}
    return widgets.Dropdown(
        options=options, description=label, style=style, layout={"width": f"{width + 7 * len(label)}px"}
    )
