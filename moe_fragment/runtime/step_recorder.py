"""Reports a step that was applied or skipped to the run log and the callbacks, and acts on bad clusters."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.fabric import FleetError
from moe_fragment.runtime.containment import Containment
from moe_fragment.runtime.data_plan import RunData
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.membership import MembershipTracker
from moe_fragment.runtime.monitoring.run_logger import RunLogger
from moe_fragment.runtime.monitoring.tracer import Tracer
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.runtime.step import Step
from moe_fragment.sync.data_assignment import DataAssignment
from moe_fragment.sync.report import SyncReport


class StepRecorder:
    """Updates everything that depends on the result of a step. Its methods are collective over the fleet."""

    def __init__(
        self,
        hooks: HookDispatcher,
        executor: StepExecutor,
        *,
        data: RunData,
        assignment: DataAssignment,
        logger: RunLogger,
        checkpointer: Checkpointer,
        membership: MembershipTracker,
        containment: Containment,
        tracer: Tracer,
    ) -> None:
        self.logger = logger
        self._progress = data.progress
        self._hooks = hooks
        self._executor = executor
        self._data = data
        self._assignment = assignment
        self._checkpointer = checkpointer
        self._membership = membership
        self._containment = containment
        self._tracer = tracer

    @contextmanager
    def logging(self, step: Step, *, is_idle: bool) -> Iterator[None]:
        """Log `step` and act on its result after the block, which runs its outer steps."""
        report = step.report
        try:
            yield
        except FleetError:  # the step will be saved and never repeated, so it must reach the log
            self.logger.post_step(step)
            raise
        self.logger.post_step(step)
        if not self._tracer.is_tracing:  # The profiler's overhead must not change the batch shares.
            self._data.balancer.record(step.metrics["compute_s"])
        self._record_syncs(step.syncs)
        # Callbacks may save a checkpoint, so the progress must be up to date.
        for callback in self._hooks.callbacks:
            if callback is not self.logger:
                callback.post_step(step)
        self._containment.after_step(report, step.syncs, is_idle=is_idle)
        self._check_outer_steps(step.syncs)

    def record_passed_step(self, syncs: Sequence[SyncReport]) -> None:
        """Act on the outer steps that have followed a step in which this cluster did not train."""
        self._record_syncs(syncs)
        self._containment.after_syncs(syncs)
        self._check_outer_steps(syncs)

    def _record_syncs(self, syncs: Sequence[SyncReport]) -> None:
        """Log the clusters that a step or its outer steps have lost, and update what depends on their results."""
        step = self._progress.step
        self._membership.record_lost_clusters(step - 1)
        self._data.length.announce(self._assignment.state)
        if self._executor.sync.confirms_step(syncs):
            self._checkpointer.confirm_step(step)
        if change := self._assignment.rebalance():
            self._hooks.log_event("shares", change)
        if self._executor.budget is not None and (warning := self._executor.budget.new_warning()):
            self._hooks.log_event("budget", warning)

    def _check_outer_steps(self, syncs: Sequence[SyncReport]) -> None:
        if not self._progress.is_at_end():  # the final outer step has its own retry loop
            self._membership.outer_step_failures.check(syncs)
