"""Decides after which steps a cluster writes a checkpoint.

All clusters must save the same step, although their clocks and disk speeds differ. Each cluster therefore has its own
timer, and the fleet saves once all timers have expired. Clusters report their timers in the message that confirms a
successful step. Clusters that only communicate at outer steps save at an outer step.

In asynchronous training, clusters have no common step counter. Each cluster then saves when its own timer expires.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from moe_fragment.fabric import Fabric
from moe_fragment.settings.sections import TrainConfig
from moe_fragment.settings.train import FRACTION_AT_RISK, MAX_INTERVAL_S, MAX_OVERHEAD, MIN_INTERVAL_S


class CheckpointSchedule:
    """One rank's step-based and time-based schedule. `alone` means that the clusters have no common step."""

    def __init__(
        self,
        train: TrainConfig,
        fabric: Fabric,
        clock: Callable[[], float] = time.monotonic,
        *,
        alone: bool = False,
    ) -> None:
        self._train = train
        self._fabric = fabric
        self._clock = clock
        self._alone = alone
        self.last_step = train.steps
        """The step at which the run ends. The training loop keeps it current."""
        self._started_s = clock()
        self._present: frozenset[int] = frozenset()
        """The clusters that were in the fleet at the last call of `is_due_after_loss`."""
        # A cluster that keeps rejoining must not postpone the checkpoints of its peers.
        self._due_s = -math.inf if fabric.is_late_joiner else self._started_s + self._interval_s(0.0)

    def before_step(self, *, is_saving: bool = False) -> None:
        """Check whether this cluster's checkpoint timer has expired. All ranks of the cluster must call this.

        The result is stored in `fabric.wants_checkpoint`, which the clusters use to agree on when to save. No
        checkpoint is requested while the previous one is still being written (`is_saving`).
        """
        fabric = self._fabric
        fabric.checkpoint_agreed = False
        fabric.wants_checkpoint = self._train.checkpoints_by_time and bool(
            fabric.cluster_min(int(not is_saving and self._clock() >= self._due_s))
        )

    def is_fixed(self, step: int) -> bool:
        """Return whether a checkpoint follows training step `step` regardless of the time."""
        every = self._train.checkpoint_every
        return step == self.last_step or bool(every and step % every == 0)

    def is_due(self, step: int) -> bool:
        """Return whether to save a checkpoint after training step `step`. Steps are counted from 1."""
        if self.is_fixed(step):
            return True
        return self._fabric.wants_checkpoint if self._alone else self._fabric.checkpoint_agreed

    def is_due_after_loss(self) -> bool:
        """Return whether to save because a cluster has been lost. Call this after every step.

        The cluster may have died before it had uploaded the last checkpoint, which a resume would then pass over.
        Without a new one, a total outage would cost a further interval for each such loss.
        """
        present = frozenset(self._fabric.present)
        lost = self._present - present
        self._present = present
        is_periodic = self._train.checkpoint_every or self._train.checkpoints_by_time
        return bool(lost and is_periodic and self._train.remote_storage) and not self._alone

    def record_save(self, duration_s: float) -> None:
        """Restart the timer after a checkpoint that paused training for `duration_s` seconds."""
        self._due_s = self._clock() + self._interval_s(duration_s)

    def _interval_s(self, save_s: float) -> float:
        if self._train.checkpoint_interval_s is not None:
            return self._train.checkpoint_interval_s
        ramp_s = min(FRACTION_AT_RISK * (self._clock() - self._started_s), MAX_INTERVAL_S)
        return max(MIN_INTERVAL_S, ramp_s, save_s / MAX_OVERHEAD)
