"""What every tracker is told, and those that a recipe asks for."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

from moe_fragment.observe.writer import WanBytes
from moe_fragment.settings.fleet import FleetConfig


@dataclass(frozen=True)
class TrackerContext:
    """Whose scalars they are."""

    config: FleetConfig
    cluster: str
    directory: Path
    """The cluster's run directory."""
    resumed: int | None
    """Step that this life goes on from; None for a new run."""


class Tracker(Protocol):
    """Takes what a cluster measures, until `close`."""

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """A committed step: its finite scalars, and what it sent to each peer and got from it, by channel."""

    def evaluation(self, step: int, loss: float) -> None:
        """A held-out loss."""

    def close(self) -> None:
        """Leave it complete."""


class Trackers:
    """All that a recipe asks for; none that fails disturbs the run.

    Args:
        story: of this life.
        complain: told, in a sentence, of one that is not used any more.
    """

    def __init__(self, story: TrackerContext, complain: Callable[[str], None]) -> None:
        self._complain = complain
        self._open: dict[str, Tracker] = {}
        for name, begin in _wanted(story).items():
            self._try(name, lambda name=name, begin=begin: self._open.update({name: begin(story)}))  # type: ignore[misc]

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """See `Tracker`."""
        finite = {name: value for name, value in scalars.items() if math.isfinite(value)}
        self._tell(lambda tracker: tracker.step(step, finite, wan_bytes))

    def evaluation(self, step: int, loss: float) -> None:
        """See `Tracker`."""
        self._tell(lambda tracker: tracker.evaluation(step, loss))

    def close(self) -> None:
        """See `Tracker`."""
        self._tell(lambda tracker: tracker.close())
        self._open.clear()

    def _tell(self, what: Callable[[Tracker], None]) -> None:
        for name, tracker in [*self._open.items()]:
            self._try(name, lambda tracker=tracker: what(tracker))  # type: ignore[misc]

    def _try(self, name: str, act: Callable[[], Any]) -> None:
        try:
            act()
        except Exception as error:  # whatever a library of others raises
            self._open.pop(name, None)
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            self._complain(f"{name} is not told any more: {reason}")


def _wanted(story: TrackerContext) -> dict[str, Callable[[TrackerContext], Tracker]]:
    """By name; what needs a library imports it when it begins."""
    train, wanted = story.config.train, dict[str, Callable[[TrackerContext], Tracker]]()
    if train.tensorboard:
        from moe_fragment.callbacks.trackers.tensorboard import Board

        wanted["TensorBoard"] = lambda story: Board(story.directory, story.resumed)
    if train.trackers.wandb is not None:
        from moe_fragment.callbacks.trackers.wandb import WandbRun

        wanted["Weights & Biases"] = WandbRun
    if train.trackers.prometheus is not None:
        from moe_fragment.callbacks.trackers.prometheus import Exporter

        wanted["Prometheus"] = Exporter
    return wanted
