"""The control flow between training steps: rejoins, evaluations, checkpoints and early exits.

`FleetManager` is the public interface of this loop. Every method is collective over the fleet unless noted.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from moe_fragment.catalog.parts import short_hash
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import CheckpointError
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.expert_backup import ExpertBackup
from moe_fragment.fault_tolerance.watchdog import Watchdog
from moe_fragment.runtime.batch_balancing import BatchBalancer
from moe_fragment.runtime.between_steps import BetweenSteps
from moe_fragment.runtime.containment import Containment
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.data_plan import RunData
from moe_fragment.runtime.evaluation import Evaluations
from moe_fragment.runtime.final_vote import confirm_last_step
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.lr_control import LearningRateControl
from moe_fragment.runtime.membership import MembershipTracker
from moe_fragment.runtime.monitoring.run_logger import RunLogger
from moe_fragment.runtime.monitoring.tracer import Tracer
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.runtime.outer_steps import OuterSteps
from moe_fragment.runtime.recovery_policy import ContinuePolicy, RecoveryPolicy, RollbackPolicy
from moe_fragment.runtime.remote_storage import Uploads
from moe_fragment.runtime.run_length import RunLength
from moe_fragment.runtime.save_tracker import SaveTracker
from moe_fragment.runtime.saver import Saver
from moe_fragment.runtime.setup import build_replica_policy
from moe_fragment.runtime.spike_check import SpikeCheck
from moe_fragment.runtime.start_reporter import StartReporter
from moe_fragment.runtime.step import BatchSource, Step
from moe_fragment.runtime.step_recorder import StepRecorder
from moe_fragment.runtime.stopping import StopControl, TrainingStopped
from moe_fragment.runtime.topology_change import TopologyChanges
from moe_fragment.runtime.traffic_budget import TrafficBudget
from moe_fragment.runtime.train_step import StepRunner
from moe_fragment.runtime.validation import BestSave, Validation, ValidationRule

log = logging.getLogger(__name__)


class TrainLoop:
    """Runs the steps of one rank, from restoring its state to the final checkpoint."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        executor: StepExecutor,
        state: TrainState,
        *,
        data: BatchSource | None,
        lr_schedule: Any,
        backup: ExpertBackup | None,
        watchdog: Watchdog,
        finishes_data: bool = False,
        validation_rule: ValidationRule | None = None,
    ) -> None:
        self._config = context.config
        self._topology = context.topology
        self._fabric = context.fabric
        self._watchdog = watchdog
        self.progress = progress
        self.executor = executor
        self.state = state
        self.save_requested = False
        self._is_running = False
        balancer = BatchBalancer(self._config, self._topology, context.rank, self._fabric, progress)
        rule = validation_rule or ValidationRule.of(self._config.train)
        length = RunLength(
            context, progress, hooks, data, finishes_data=finishes_data, patience=rule.patience
        )
        lr = LearningRateControl(lr_schedule, executor.shards)
        self.data = RunData(context, progress, balancer, length, data)
        self.assignment = executor.sync.assign_data(self.data)

        train = self._config.train
        if train.skip_spikes and self._config.sync.is_gradient:
            data_facts = {
                key: value for key, value in self._config.facts().items() if key.startswith("recipe data")
            }
            executor.spike_check = SpikeCheck(progress, short_hash(data_facts))
        self.checkpointer = Checkpointer(
            context.directory,
            self._fabric,
            state,
            keep=train.keep_checkpoints,
            milestones=train.keep_milestones,
        )
        self.uploads = Uploads(context, progress, watchdog)
        self._saves = SaveTracker(context, hooks, self.checkpointer, backup, self.uploads)
        self.saver = Saver(context, progress, self.checkpointer, self._saves)
        self._containment = Containment(context, progress, hooks, executor, self.saver)
        self._changes = TopologyChanges(context, progress, self.saver, data)
        self.stops = StopControl(context, progress, hooks, self.saver, self._changes, watchdog)

        membership = MembershipTracker(context, progress, hooks, state)
        self.replicas = build_replica_policy(context, hooks, self.checkpointer, membership.report)
        listener = StartReporter(hooks, self.checkpointer, self.uploads, length)
        shared = (context, progress, hooks, self.saver, self.stops, membership, listener, self.assignment)
        self.policy: RecoveryPolicy
        if self._config.mode.needs_all_clusters:
            self.policy = RollbackPolicy(*shared)
        else:
            self.policy = ContinuePolicy(*shared, self.replicas)

        self.logger = RunLogger(context, progress, hooks, executor, self.replicas)
        self._tracer = Tracer(context, progress, hooks, executor)
        self.outer = OuterSteps(
            context, progress, hooks, executor, self.replicas, self.assignment, self.policy.admit
        )
        recorder = StepRecorder(
            hooks,
            executor,
            data=self.data,
            assignment=self.assignment,
            logger=self.logger,
            checkpointer=self.checkpointer,
            membership=membership,
            containment=self._containment,
            tracer=self._tracer,
        )
        self._runner = StepRunner(
            context,
            hooks,
            executor,
            data=self.data,
            assignment=self.assignment,
            lr=lr,
            policy=self.policy,
            outer=self.outer,
            recorder=recorder,
        )
        self.between_steps = BetweenSteps(
            context, progress, self.saver, self.replicas, self.outer.wait_for_peers
        )
        self.evaluations = Evaluations(
            context, progress, hooks, executor, self.replicas, self.outer, self.between_steps
        )
        self.validation = Validation(
            context, progress, hooks, self.saver, rule, self.evaluations.describe_mismatch
        )

    def start(self, cleanup: ExitStack) -> None:
        """Prepare this rank for training.

        The rank starts a new run, resumes from a checkpoint, or rejoins a running fleet. Callbacks that release the
        loop's resources are registered on `cleanup`.
        """
        config = self._config
        fabric = self._fabric
        cleanup.callback(self.checkpointer.close)
        cleanup.callback(self.replicas.close)
        self.policy.start()
        self.replicas.start(self.progress, self.policy.newcomers)
        self.saver.start()
        if config.experts.is_limited and len(fabric.names) > 1:
            fragmented = self.executor.engine.fragmented
            self.executor.budget = TrafficBudget(
                config.experts, self._topology, fabric, fragmented, self.progress
            )
        self._changes.start()
        self.stops.start(cleanup)
        self._tracer.start(cleanup)
        if self.progress.step:
            self._saves.back_up(self.progress.step)
        if config.train.skip_batches is not None and self.progress.step == config.train.resume_step:
            self.save_requested = (
                True  # A restart without the override then finds the request in a checkpoint.
            )

    def steps(self) -> Iterator[Step]:
        """Yield each remaining training step for the caller to run.

        A step that fails is yielded again. If a `FleetError` ends training, a checkpoint is saved before the error
        propagates.
        """
        self._is_running = True
        self.between_steps.has_entered_loop = True
        try:
            yield from self.policy.run(self._remaining_steps)
            self._watchdog.peers = []  # from here on, a rank that exits has not failed
            self._saves.finish_backups()
        except TrainingStopped:
            self._is_running = False
            raise
        except FleetError:
            self._is_running = False
            self.saver.has_left = True
            self._watchdog.exit_if_evicted(None)  # saving may take long
            try:
                self.saver.save_once(scheduled=False)
            except CheckpointError as error:
                log.error("%s", error)
            else:
                self.stops.stop_if_leaving()
            raise
        except CheckpointError as error:  # a ConfigError would tell the launcher that a restart is futile
            raise FleetError(str(error)) from None
        finally:  # a script that leaves its loop early may go on to read the checkpoint, or destroy the process groups
            self._saves.wait()

    def warn_if_unsaved(self) -> None:
        """Warn if the user's training loop exited early without a checkpoint of its latest step. Not collective."""
        if self._is_running and self.progress.step and not self.saver.is_saved:
            log.warning(
                "the training loop ended after step %d, which is not saved; to exit the loop early, call "
                "fleet.save_checkpoint() first",
                self.progress.step,
            )

    def _remaining_steps(self) -> Iterator[Step]:
        train = self._config.train
        schedule = self.saver.schedule
        if self.progress.is_at_end() and not self.executor.sync.ended:
            self._containment.after_syncs(self.outer.final_sync())
            if self.progress.is_at_end():  # unless a lost cluster's samples have extended the run
                confirm_last_step(self._config, self._fabric, self.progress.step)
                self.data.length.report_untrained(self.assignment.state)
                self.evaluations.run()
                self.validation.after_step(is_last=True)
                self.saver.save()
        while not self.progress.is_at_end():
            self.stops.stop_for_change(can_train=True)
            self.policy.admit_or_restart()
            self.assignment.before_step()
            schedule.last_step = self.progress.last_step
            # Waiting before the step lets its commit vote prove that all clusters have the previous checkpoint.
            self._saves.finish(wait=schedule.is_fixed(self.progress.step + 1))
            schedule.before_step(is_saving=self.checkpointer.writer.pending is not None)
            self.validation.before_step()
            yield from self.attempts()
            is_last = self.progress.is_at_end()
            if is_last:
                self.executor.sync.catch_up.finish(self.progress.step, self._config.fabric.max_retries)
                confirm_last_step(self._config, self._fabric, self.progress.step)
                self.data.length.report_untrained(self.assignment.state)
            if is_last or (train.eval_every and self.progress.step % train.eval_every == 0):
                self._tracer.finish()  # An evaluation may run any number of operators.
                self.evaluations.run()
            best_save = self._judge_step(is_last=is_last)
            schedule.last_step = self.progress.last_step
            is_due = schedule.is_due(self.progress.step)
            if is_due:
                self.checkpointer.confirm_idle(self.progress.step)
            if schedule.is_due_after_loss():
                self.save_requested = True
            if is_due or self.save_requested or best_save is BestSave.ALL_CLUSTERS:
                self.save_requested = False
                self.saver.save(background=not is_last)
            elif best_save is BestSave.THIS_CLUSTER:
                self.saver.save(scheduled=False, background=True, as_best=True)
            if not is_last:
                self.stops.after_step()
        self.stops.stop_for_change(can_train=False)

    def _judge_step(self, *, is_last: bool) -> BestSave:
        best_save = self.validation.after_step(is_last=is_last)
        if self.progress.step < self.data.length.stop_step < self.progress.last_step:
            self.assignment.update_length()
        return best_save

    def attempts(self) -> Iterator[Step]:
        """Yield the next training step for the caller to run, and yield it again if it fails."""
        self.between_steps.has_entered_loop = True
        with self._tracer.step():
            yield from self._runner.attempts()

    @property
    def is_finished(self) -> bool:
        """Whether the run's last step is trained and saved. A script that leaves its loop early may be resumed."""
        return self._is_running and self.progress.is_at_end() and self.saver.is_saved
