"""Follows a checkpoint until it is complete, and only then backs it up, logs it and notifies the callbacks."""

from __future__ import annotations

import logging
import math
import sys
import time

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.expert_backup import ExpertBackup
from moe_fragment.heap import trim_heap
from moe_fragment.observe.layout import UNHEALTHY_CHECKPOINT
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.remote_storage import Uploads
from moe_fragment.units import format_size

log = logging.getLogger(__name__)

_NOTABLE_BACKUP_BYTES = 1e9


class SaveTracker:
    """Reports the outcome of a rank's saves on the training thread.

    In the event log, `took_s` is the time for which a save paused training, and `write_s` the time to write it.
    """

    def __init__(
        self,
        context: RunContext,
        hooks: HookDispatcher,
        checkpointer: Checkpointer,
        backup: ExpertBackup | None,
        uploads: Uploads,
    ) -> None:
        self._config = context.config
        self._directory = context.directory
        self._fabric = context.fabric
        self._hooks = hooks
        self._checkpointer = checkpointer
        self._writer = checkpointer.writer
        self._backup = backup
        self._uploads = uploads
        self._paused_s = 0.0

    def track(self, step: int, paused_s: float) -> None:
        """Follow the save of `step`, which has paused training for `paused_s`. A blocking save is reported at once."""
        self._paused_s = paused_s
        if self._writer.pending is None:
            self._announce(step, paused_s)

    def finish(self, *, wait: bool = True) -> None:
        """Report the background save once it is complete. Collective over the cluster.

        Without `wait`, do nothing if the save is still running. Raise `CheckpointError` if it has failed.
        """
        if wait:
            self.wait()
        if (save := self._writer.collect()) is not None:
            self._announce(save.step, save.write_s)

    def wait(self) -> None:
        """Wait for the background save, and keep the other clusters from timing out meanwhile. Not collective."""
        if self._writer.pending is not None:
            started_s = time.monotonic()
            with self._fabric.busy(self._config.fabric.join_timeout_s):
                self._writer.wait()
            self._paused_s += time.monotonic() - started_s

    def close(self) -> None:
        """Wait for the background save and log its outcome. Not collective.

        `post_checkpoint` hooks do not run, because they may communicate while this rank exits alone.

        Raises:
            FleetError: the save has failed. If another exception is being handled, the failure is only logged.
        """
        self.wait()
        save = self._writer.pending
        self._writer.pending = None
        if save is not None and save.error:
            if sys.exception() is None:
                raise FleetError(save.error)
            log.error("%s", save.error)
        elif save is not None:
            self._log(save.step, save.write_s)

    def back_up(self, step: int) -> None:
        """Start copying the unreplicated experts in the checkpoint of `step` to another cluster, if backups are on."""
        if self._backup is not None:
            self._backup.saved(checkpoint_path(self._directory, step), self._checkpointer.identity)

    def finish_backups(self, limit_s: float = math.inf) -> None:
        """Let the cluster exchange its last backups before it exits. Call this only if the whole fleet stops."""
        config = self._config
        if self._backup is None or config.remote_storage_path is not None or config.saves_independently:
            return
        self._backup.finish(config.fabric.join_timeout_s, limit_s)
        if limit_s == math.inf and (size := self._backup.size_bytes) > _NOTABLE_BACKUP_BYTES:
            message = f"sends the last backup of its experts ({format_size(size)}) before it exits"
            self._hooks.log_event("last_backup", message)

    def _log(self, step: int, write_s: float) -> None:
        self._hooks.log_event(
            "checkpoint", f"saved step {step}", step, took_s=self._paused_s, write_s=write_s
        )
        health = self._checkpointer.saved_health
        if health.problem:
            message = f"the checkpoint of step {step} is not healthy: {health.problem}"
            reasons = {"corruption": health.corruption, "divergence": health.divergence}
            self._hooks.log_event(UNHEALTHY_CHECKPOINT, message, step, **reasons)

    def _announce(self, step: int, write_s: float) -> None:
        if not self._checkpointer.saved_health.corruption:  # a backup replaces the previous one
            self.back_up(step)
        self._log(step, write_s)
        self._uploads.check()
        trim_heap()
        for callback in self._hooks.callbacks:
            callback.post_checkpoint(checkpoint_path(self._directory, step))
