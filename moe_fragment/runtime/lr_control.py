"""Keeps the learning rate schedule at the fleet's step count across retries, skipped steps, resumes and rejoins."""

from __future__ import annotations

import warnings
from typing import Any

from torch.optim.lr_scheduler import ReduceLROnPlateau

from moe_fragment.schema import ConfigError
from moe_fragment.sync.sharded_state import ShardedState


class LearningRateControl:
    """Sets each step's learning rate from a scheduler object or from a function of the step index.

    The scheduler is not checkpointed but fast-forwarded from step 0, because a rejoining cluster continues at the
    fleet's current step, for which it has no checkpoint.
    """

    def __init__(self, schedule: Any, shards: ShardedState) -> None:
        if isinstance(schedule, ReduceLROnPlateau):
            raise ConfigError(
                "lr_scheduler: ReduceLROnPlateau is not supported, because a cluster that rejoins after a failure "
                "would lack the past metrics. Use a scheduler that depends only on the step"
            )
        self._schedule, self._shards = schedule, shards
        self._step, self._expected_counter = 0, self._counter()

    def _counter(self) -> int | None:
        """Return the step counter of a torch or DeepSpeed scheduler."""
        return getattr(self._schedule, "last_epoch", getattr(self._schedule, "last_batch_iteration", None))

    @property
    def can_rewind(self) -> bool:
        """Whether `seek` can return to an earlier step."""
        return callable(self._schedule)

    def seek(self, step: int) -> float:
        """Set and return the learning rate of the step with this zero-based index."""
        if callable(self._schedule):
            rate = float(self._schedule(step))
            self._shards.set_learning_rate(rate)
            return rate
        if self._counter() != self._expected_counter:
            raise ConfigError(
                "the training script stepped lr_scheduler, but FleetManager already does that; remove "
                "scheduler.step() from the loop"
            )
        while self._schedule is not None and self._step < step:
            with warnings.catch_warnings():  # torch warns if the optimizer has not stepped yet
                warnings.filterwarnings("ignore", r".*`optimizer\.step\(\)`")
                self._schedule.step()
            self._step, self._expected_counter = self._step + 1, self._counter()
        return self._shards.learning_rate
