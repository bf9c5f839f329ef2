"""Notebook controls for training an additional sweep run with a different strategy, sync interval or codec."""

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
from moe_fragment.viz.errors import ViewError, user_errors
from moe_fragment.viz.views.controls import dropdown
from moe_fragment.viz.views.training import Training

_SEEDS = ("model.seed", "data.seed", "train.seed")
_STEP_DIVISORS = (1, 2, 5)
"""The run lengths that the user can choose are the sweep's `train.steps` divided by each of these numbers."""


class NewRun(widgets.VBox):
    """Notebook controls for training one more run to compare with the runs of a sweep.

    The user picks a sync strategy, sync interval and codec from those in the sweep. The strategy and interval default
    to the most common values.

    The user can also shorten the run. Its learning rate then decays sooner, so only its final loss is comparable with
    the sweep's loss curves.

    Args:
        sweep: a sweep file, or the name of a bundled sweep.

    Raises:
        ViewError: if the file is unreadable or is not a sweep file.
    """

    def __init__(
        self, sweep: str | Path, runs: Iterable[SeededRun], on_start: Callable[[Training], None]
    ) -> None:
        self._on_start = on_start
        path = Path(sweep)
        with user_errors():
            file = find(path, "sweep")
            config = load_yaml(file)
        if "recipe" not in config:
            raise ViewError(f"{path}: a sweep file needs a `recipe` field that names the recipe to train")
        with user_errors():
            self._recipe = find(str(config["recipe"]), "recipe", file.parent)
        self._common: dict[str, Any] = dict(config.get("set") or {})
        steps = self._common.get("train.steps")
        if not isinstance(steps, int):
            raise ViewError(
                f"{path}: add an integer `train.steps` under `set`; it gives the length of new runs"
            )
        settings = [run.settings for run in runs]
        names = {item.strategy: None for item in settings}
        self._codecs = {_codec_label(item): item for item in settings}
        self.controls: dict[str, Any] = {
            "new_strategy": dropdown("strategy", [(LABELS.get(n, n), n) for n in names], 130),
            "new_every": dropdown("H", sorted({item.every for item in settings}), 70),
            "new_codec": dropdown("codec", list(self._codecs), 170),
            "new_steps": dropdown("steps", [steps // part for part in _STEP_DIVISORS], 70),
        }
        self.controls["new_strategy"].value = mode(item.strategy for item in settings)
        self.controls["new_every"].value = mode(item.every for item in settings)
        self._slot = widgets.Box()
        self.training = self._make_training()
        row = widgets.HBox([widgets.HTML("<b>new run</b>"), *self.controls.values()])
        super().__init__([row, self._slot], layout={"width": "100%"})
        for control in self.controls.values():
            control.observe(lambda _: self.prepare(), "value")

    def prepare(self) -> None:
        """Apply the selected settings to the next run by replacing the `training` widget.

        Does nothing while a run is in progress.
        """
        if not self.training.running and self.training.overrides != tuple(self._overrides()):
            old, self.training = self.training, self._make_training()
            old.close()

    def _make_training(self) -> Training:
        training = _ObservedTraining(
            self._recipe, *self._overrides(), on_start=self._on_start, newest=lambda: self.training
        )
        self._slot.children = [training]
        return training

    def _overrides(self) -> list[str]:
        strategy, every, codec, steps = (control.value for control in self.controls.values())
        chosen = self._codecs[codec]
        sync: dict[str, Any] = {"strategy": strategy}
        periodic = "every" in strategies.STRATEGIES[strategy].options
        if periodic:
            sync["every"] = every
        if chosen.codec.name != PLAIN:
            sync["codec"] = chosen.codec.config
            if chosen.feedback or chosen.codec.bits <= 2:
                sync["error_feedback"] = 0.95 if chosen.feedback else 0
        parts = [strategy, *([f"H{every}"] if periodic else []), codec, str(steps)]
        name = re.sub(r"[^A-Za-z0-9._]+", "-", "-".join(["new", *parts]))
        settings = {
            **self._common,
            "sync": sync,
            "train.steps": steps,
            "name": name,
            **dict.fromkeys(_SEEDS, 0),
        }
        return [f"{dotted}={json.dumps(value)}" for dotted, value in settings.items()]


class _ObservedTraining(Training):
    """A `Training` widget that calls `on_start` when training starts.

    The widget is replaced whenever the user changes a setting. A slow browser may still show the old widget's start
    button, so `start` always forwards to the current widget, which `newest()` returns.
    """

    def __init__(
        self, *arguments: Any, on_start: Callable[[Training], None], newest: Callable[[], Training]
    ) -> None:
        self._on_start, self._newest = on_start, newest
        super().__init__(*arguments)

    def start(self) -> Training:
        if (newest := self._newest()) is not self:
            return newest.start()
        super().start()
        self._on_start(self)
        return self


def _codec_label(settings: Settings) -> str:
    return settings.codec.label.replace(PLAIN, "none") + (", feedback" if settings.feedback else "")
