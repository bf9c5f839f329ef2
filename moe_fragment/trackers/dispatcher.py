"""Creates the configured experiment trackers, and isolates training from their failures."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager

from moe_fragment.observe.writer import WanBytes
from moe_fragment.trackers.prometheus import PrometheusTracker
from moe_fragment.trackers.tensorboard import TensorBoardTracker
from moe_fragment.trackers.tracker import Tracker, TrackerContext
from moe_fragment.trackers.wandb import WandbTracker


class Trackers:
    """Forwards metrics to all configured trackers. One that raises is disabled and reported through `warn`."""

    def __init__(self, context: TrackerContext, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._open: dict[str, Tracker] = {}
        for name, factory in _factories(context).items():
            with self._disable_on_error(name):
                self._open[name] = factory(context)

    def step(self, step: int, scalars: Mapping[str, float], wan_bytes: WanBytes) -> None:
        """Send a training step's metrics and cross-cluster byte counts to every tracker.

        NaN and infinite values in `scalars` are dropped.
        """
        finite = {name: value for name, value in scalars.items() if math.isfinite(value)}
        self._for_each(lambda tracker: tracker.step(step, finite, wan_bytes))

    def evaluation(self, step: int, value: float, name: str = "loss") -> None:
        """Send a held-out loss or metric to every tracker."""
        self._for_each(lambda tracker: tracker.evaluation(step, value, name))

    def close(self) -> None:
        """Flush and close every tracker."""
        self._for_each(lambda tracker: tracker.close())
        self._open.clear()

    def _for_each(self, call: Callable[[Tracker], None]) -> None:
        for name, tracker in [*self._open.items()]:
            with self._disable_on_error(name):
                call(tracker)

    @contextmanager
    def _disable_on_error(self, name: str) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # a tracker's library must never stop training
            self._open.pop(name, None)
            reason = (str(error).strip() or type(error).__name__).splitlines()[0]
            self._warn(f"{name} failed and is disabled: {reason}")


def _factories(context: TrackerContext) -> dict[str, Callable[[TrackerContext], Tracker]]:
    """Return a factory for each configured tracker, by display name."""
    train, factories = context.config.train, dict[str, Callable[[TrackerContext], Tracker]]()
    if train.tensorboard:
        factories["TensorBoard"] = lambda context: TensorBoardTracker(context.directory, context.resumed)
    if train.trackers.wandb is not None:
        factories["Weights & Biases"] = WandbTracker
    if train.trackers.prometheus is not None:
        factories["Prometheus"] = PrometheusTracker
    return factories
