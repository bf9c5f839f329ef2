"""Ends training early, with a checkpoint: on an interrupt, a preemption, a failover or a topology change."""

from __future__ import annotations

import time
from collections import deque
from contextlib import ExitStack
from itertools import pairwise
from typing import NoReturn

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fault_tolerance.failover import Failover
from moe_fragment.fault_tolerance.watchdog import Watchdog
from moe_fragment.launch.preemption import AFTER_OUTER_STEP, NOW, STAY, PreemptionNotice
from moe_fragment.prose import join_names
from moe_fragment.run_directory import pop_restart_request, request_restart, write_failed_over
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.saver import Saver
from moe_fragment.runtime.topology_change import TopologyChanges
from moe_fragment.runtime.wait_interrupter import WaitInterrupter

_SYNC_WAIT_FRACTION = 0.5
"""The part of `fabric.quorum_timeout` for which an interrupted cluster may train on to reach an outer step."""
_BACKUP_WAIT_FRACTION = 0.5
"""The part of the shortest grace period for which a stopped fleet waits for its last expert backups."""


class TrainingStopped(SystemExit):
    """Training ended before its last step because of an interrupt, a preemption or a planned restart.

    The state has been saved. If the exception is not caught, the script exits with code 0.
    """


class StopControl:
    """Decides between steps whether training must stop. Methods are collective over the fleet unless noted."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        saver: Saver,
        changes: TopologyChanges,
        watchdog: Watchdog,
    ) -> None:
        self._config = context.config
        self._rank = context.rank
        self._directory = context.directory
        self._fabric = context.fabric
        self._grace_period_s = min(cluster.grace_period_s for cluster in context.topology.clusters)
        self._progress = progress
        self._hooks = hooks
        self._sync = saver.checkpointer.state.sync
        self._saver = saver
        self._changes = changes
        self._watchdog = watchdog
        self._step_ends_s: deque[float] = deque(maxlen=4)
        self._sync_deadline_s: float | None = None

    def start(self, cleanup: ExitStack) -> None:
        """Watch for preemption notices and lost clusters until `cleanup` closes. Collective over the cluster."""
        self._preemption = PreemptionNotice(self._directory)
        if self._rank.is_first:
            self._preemption.begin()
            cleanup.callback(self._preemption.end)
            pop_restart_request(self._directory)  # clears the restart request of the previous attempt
            self._fabric.is_preempted = lambda: self._preemption.read() != STAY
        self._fabric.cluster_min(0)  # no rank may read a notice that an earlier attempt has left
        self._interrupter = WaitInterrupter(self._preemption, self._fabric)
        cleanup.callback(self._interrupter.close)
        self._failover = Failover(self._config, self._saver.checkpointer)

    def is_requested(self) -> bool:
        """Return whether the launcher has asked the fleet to stop."""
        return self._fabric.should_stop(alone=not self._sync.lockstep)

    def after_step(self) -> None:
        """Like `stop_if_requested`, but an interrupt may be postponed until the next outer step."""
        self._step_ends_s.append(time.monotonic())
        self.stop_if_requested(can_train=True)

    def stop_if_requested(self, *, can_train: bool = False) -> None:
        """Save a checkpoint and raise `TrainingStopped` if training must stop.

        The causes are an interrupt, a preemption, or a restart in which the survivors take over a lost cluster's work.
        """
        step = self._progress.step
        if self.is_requested() and not (can_train and self._postpone_interrupt()):
            self._sync.catch_up.before_stop(step, self._config.fabric.max_retries)
            self._saver.save_once(scheduled=self._sync.lockstep)
            self._saver.tracker.finish_backups(_BACKUP_WAIT_FRACTION * self._grace_period_s)
            message = f"stopped after step {step}, as requested"
            if self._sync_deadline_s is not None and self._progress.merged_by != self._progress.consumed_by:
                message += (
                    "; its steps since the last sync are discarded if another cluster stopped at a later step"
                )
            self._stop("stopped", message)
        if self._should_leave(can_train=can_train):
            self._watchdog.exit_if_evicted(None)  # saving may take long
            self._saver.has_left = True
            self._fabric.leave()  # first, so that the peers train on while this cluster saves
            self._saver.save_once(scheduled=False)
            self._stop("left", f"left after step {step}, as requested")
        if lost := self._failover.agreed(step):
            if self._rank.is_first:
                write_failed_over(self._directory, [*self._config.placement.failed_over, *lost])
            part = self._config.mode.partition_unit
            self.restart(f"the remaining clusters take over the {part} of cluster {join_names(lost)}")

    def stop_if_leaving(self) -> None:
        """Raise `TrainingStopped` if a preemption explains the `FleetError` that has ended training. Not collective."""
        if self._interrupter.is_due:
            self._stop("left", f"stopped waiting and left after step {self._progress.step}, as requested")

    def stop_for_change(self, *, can_train: bool) -> None:
        """Save a checkpoint and raise `TrainingStopped` if the user asked to add or remove clusters.

        `can_train` says whether the fleet can run more steps. If so, the stop is postponed until all clusters have
        synced their updates, so that no work is lost.
        """
        if message := self._changes.prepare_if_due(can_train=can_train):
            self._stop("stopped", message)

    def _postpone_interrupt(self) -> bool:
        """Return whether to train on until the next outer step; collective over the cluster only.

        Between outer steps, clusters would stop at different steps, and a resume would discard the inner steps of those
        that are behind. A checkpoint is saved first, because the launcher may kill the cluster while it syncs.
        """
        fabric = self._fabric
        remaining_steps = self._sync.steps_before_stop(self._progress.step)
        if not remaining_steps or fabric.stop_agreed or len(fabric.contributing) < 2:
            return False
        if self._sync_deadline_s is None:
            self._sync_deadline_s = (
                time.monotonic() + _SYNC_WAIT_FRACTION * self._config.fabric.quorum_timeout_s
            )
            self._saver.save_once(scheduled=False)
        # The shortest recent interval is the least likely to include a sync, an evaluation or a save.
        step_s = min((end - start for start, end in pairwise(self._step_ends_s)), default=0.0)
        return bool(
            fabric.cluster_min(int(time.monotonic() + remaining_steps * step_s < self._sync_deadline_s))
        )

    def _should_leave(self, *, can_train: bool) -> bool:
        """Return whether this preempted cluster should leave now; collective over the cluster only.

        Leaving discards the inner steps since the last outer step, so the cluster first waits for the next outer step
        if the preemption deadline allows. If the fleet cannot continue without it, it waits for an outer step whose
        vote tells the other clusters to stop too.
        """
        if not self._fabric.should_leave(alone=not self._sync.lockstep):
            return False
        urgency = self._fabric.cluster_min(
            self._preemption.read() if self._rank.is_first else AFTER_OUTER_STEP
        )
        if urgency == NOW:
            return True
        is_needed = len(self._fabric.contributing) > 1 and not self._fabric.can_spare_cluster
        if is_needed and can_train and self._sync.steps_before_stop(self._progress.step):
            return False
        return self._progress.merged_by == self._progress.consumed_by

    def restart(self, reason: str) -> NoReturn:
        """Save a checkpoint, ask the launcher to start all clusters again, and raise `TrainingStopped`."""
        self._saver.save_once(scheduled=self._sync.lockstep)
        if self._rank.is_first:
            request_restart(self._directory, reason)
        self._stop("stopped", f"stopped after step {self._progress.step} to restart: {reason}")

    def _stop(self, kind: str, message: str) -> NoReturn:
        self._hooks.log_event(kind, message)
        self._watchdog.peers = []
        raise TrainingStopped(0)
