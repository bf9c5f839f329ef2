"""Saves a cluster's checkpoints during training."""

from __future__ import annotations

import time

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.schedule import CheckpointSchedule
from moe_fragment.fabric import FleetError
from moe_fragment.run_directory import CheckpointError, saved_steps
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.global_weights import local_weights
from moe_fragment.runtime.save_tracker import SaveTracker


class Saver:
    """Saves the current step if its state is valid. Saving is collective over the cluster.

    Attributes:
        tracker: follows each save until it is complete.
        schedule: says when the next periodic checkpoint is due. It exists after `start`.
        has_valid_state: whether the model's state corresponds to the step count. False until a rollback has finished.
        has_left: whether this cluster has left the fleet, so that no other cluster saves the same step.
    """

    def __init__(
        self, context: RunContext, progress: Progress, checkpointer: Checkpointer, tracker: SaveTracker
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._progress = progress
        self.checkpointer = checkpointer
        self.tracker = tracker
        self._sync = checkpointer.state.sync
        self.has_valid_state = True
        self.has_left = False

    def start(self) -> None:
        """Start the checkpoint timer. Call this after restoring the training state, which may take long."""
        self.schedule = CheckpointSchedule(
            self._config.train, self._fabric, alone=not self._sync.has_common_step
        )

    @property
    def is_saved(self) -> bool:
        """Whether this cluster has a checkpoint of the current step."""
        return self._progress.step in saved_steps(self._directory)

    def save_once(self, *, scheduled: bool) -> None:
        """Return once this cluster has a complete checkpoint of the current step."""
        try:
            self.tracker.finish()
        except CheckpointError:  # the disk may have recovered, and this can be the last chance to save
            self.save(scheduled=False)
            raise
        if not self.is_saved:
            self.save(scheduled=scheduled)

    def save(self, *, scheduled: bool = True, background: bool = False, as_best: bool = False) -> None:
        """Save a checkpoint, start backing it up to another cluster, and log the save.

        All ranks of this cluster must call this method. Pass `scheduled=True` only if every cluster saves at this step,
        because it allows old checkpoints to be deleted. With `background`, the files are written while training
        continues, and `tracker.finish` does the rest. For `as_best`, see `Checkpointer.save`.

        Nothing is saved while this cluster is rolling back or rejoining, because its weights do not yet match the step
        counter.
        """
        self.tracker.finish()
        if not self.has_valid_state or self._rank.cluster_index not in self._fabric.contributing:
            return
        started_s = time.monotonic()
        self.write_checkpoint(scheduled=scheduled, background=background, as_best=as_best)
        paused_s = time.monotonic() - started_s
        if not as_best:  # the other clusters need this one's timer for their next common checkpoint
            self.schedule.record_save(paused_s)
        self.tracker.track(self._progress.step, paused_s)
        corruption = self.checkpointer.saved_health.corruption
        if corruption and not background and self._progress.step == self._progress.last_step:
            raise FleetError(
                f"the final checkpoint is corrupt: {corruption}. Start the run again to resume from a healthy one"
            )

    def write_checkpoint(self, *, scheduled: bool, background: bool = False, as_best: bool = False) -> None:
        """Write this cluster's checkpoint files.

        `scheduled` means that all clusters save this same step, which makes it safe to delete old checkpoints.
        """
        is_timed = self._config.saves_independently and self._progress.step < self._progress.last_step
        alone = is_timed or (self.has_left and not self._sync.lockstep)
        # Peers with faster disks wait.
        with self._fabric.busy(self._config.fabric.join_timeout_s), local_weights(self._sync):
            self.checkpointer.save(
                self._progress, scheduled=scheduled, background=background, alone=alone, as_best=as_best
            )
