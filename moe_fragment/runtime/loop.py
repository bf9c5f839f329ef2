"""The control flow around optimizer steps: retries, outer steps, evaluation, checkpoints and early exits.

`FleetManager` is the public interface of this loop. Every method is collective over the fleet unless noted.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn

from moe_fragment.callbacks.run_logger import RunLogger
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.format import CheckpointError
from moe_fragment.checkpoint.progress import Progress
from moe_fragment.checkpoint.rng_state import random_state, restore_random_state
from moe_fragment.checkpoint.schedule import CheckpointSchedule
from moe_fragment.checkpoint.train_state import TrainState
from moe_fragment.fabric import FAILED, OK, FleetError
from moe_fragment.fault_tolerance.expert_backup import ExpertBackup
from moe_fragment.fault_tolerance.failover import Failover
from moe_fragment.launch.preemption import AFTER_OUTER_STEP, NOW, STAY, PreemptionNotice
from moe_fragment.observe import STEP_DISCARDED, STEP_SKIPPED
from moe_fragment.run_directory import (
    pop_restart_request,
    request_restart,
    saved_steps,
    write_failed_over,
)
from moe_fragment.runtime.batch_balancing import BatchBalancer
from moe_fragment.runtime.lr_control import LearningRateControl
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport, StepTotals
from moe_fragment.runtime.outer_steps import OuterSteps
from moe_fragment.runtime.recovery_policy import ContinuePolicy, RollbackPolicy
from moe_fragment.runtime.save_tracker import SaveTracker
from moe_fragment.runtime.setup import build_replica_policy
from moe_fragment.runtime.step import BatchSource, Ranges, Step
from moe_fragment.runtime.topology_change import TopologyChanges
from moe_fragment.runtime.traffic_budget import TrafficBudget
from moe_fragment.schema import ConfigError
from moe_fragment.sync import SyncReport
from moe_fragment.sync.health import OuterStepFailures

if TYPE_CHECKING:
    from moe_fragment.runtime.manager import FleetManager

log = logging.getLogger(__name__)


class TrainingStopped(SystemExit):
    """Training ended before its last step because of an interrupt, a preemption or a planned restart.

    The state has been saved. If the exception is not caught, the script exits with code 0.
    """


class TrainLoop:
    """Runs the steps of one rank, from restoring its state to the final checkpoint."""

    def __init__(
        self,
        fleet: FleetManager,
        executor: StepExecutor,
        state: TrainState,
        data: BatchSource | None,
        lr_schedule: Any,
        backup: ExpertBackup | None,
    ) -> None:
        self.fleet, self.executor, self.state, self._data = fleet, executor, state, data
        self._config, self._fabric, self._rank = fleet.config, fleet.fabric, fleet.rank
        self._lr = LearningRateControl(lr_schedule, executor.shards)
        self.checkpointer = Checkpointer(
            fleet.directory, fleet.fabric, state, keep=fleet.config.train.keep_checkpoints
        )
        self.saves = SaveTracker(fleet, self.checkpointer.writer, backup)
        self.progress = Progress()
        self.merge_failures = OuterStepFailures(fleet.config.fabric.max_retries)
        self.policy = RollbackPolicy(self) if state.info.pipeline_layers else ContinuePolicy(self)
        self.replicas = build_replica_policy(fleet, self.checkpointer, self.policy.report)
        self.logger = RunLogger(fleet, executor, self.replicas)
        self.outer = OuterSteps(fleet, executor, self.replicas, self.policy.admit)
        self.save_requested = self.has_open_step = self._is_running = False
        self._skipped_in_a_row = 0
        self._has_left = False
        self._changes = TopologyChanges(self, data)
        self._route_for_training()

    def start(self, cleanup: ExitStack) -> None:
        """Prepare this rank for training.

        The rank starts a new run, resumes from a checkpoint, or rejoins a running fleet. Callbacks that release the
        loop's resources are registered on `cleanup`.
        """
        fleet, config, fabric = self.fleet, self._config, self._fabric
        cleanup.callback(self.checkpointer.close)
        cleanup.callback(self.replicas.close)
        self.progress = self.policy.start()
        self.replicas.start(self.progress, self.policy.newcomers)
        self._schedule = CheckpointSchedule(config.train, fabric)
        self.balancer = BatchBalancer(config, fleet.topology, self._rank, fabric, self.progress)
        if config.experts.is_limited and len(fabric.names) > 1:
            fragmented = self.executor.engine.fragmented
            self.executor.budget = TrafficBudget(
                config.experts, fleet.topology, fabric, fragmented, self.progress
            )
        self._changes.start()
        self._preemption = PreemptionNotice(fleet.directory)
        if self._rank.is_first:
            self._preemption.begin()
            cleanup.callback(self._preemption.end)
            pop_restart_request(fleet.directory)  # clears the restart request of the previous attempt
            fabric.is_preempted = lambda: self._preemption.read() != STAY
        self._failover = Failover(config, self.checkpointer)
        if self.progress.step:
            self.saves.back_up(self.progress.step)

    def steps(self) -> Iterator[Step]:
        """Yield each remaining training step for the caller to run.

        A step that fails is yielded again. If a `FleetError` ends training, a checkpoint is saved before the error
        propagates.
        """
        self._is_running = True
        try:
            yield from self.policy.run(self._remaining_steps)
            self.fleet.world.watchdog.peers = []  # from here on, a rank that exits has not failed
        except FleetError:
            self._is_running = False
            self._has_left = True
            self.fleet.world.watchdog.exit_if_evicted(None)  # saving may take long
            try:
                self.save_once(scheduled=False)
            except CheckpointError as error:
                log.error("%s", error)
            raise
        except CheckpointError as error:  # a ConfigError would tell the launcher that a restart is futile
            raise FleetError(str(error)) from None
        finally:  # a script that leaves its loop early may go on to read the checkpoint, or destroy the process groups
            self.saves.wait()

    def warn_if_unsaved(self) -> None:
        """Warn if the user's training loop exited early without a checkpoint of its latest step. Not collective."""
        if self._is_running and self.progress.step and not self.is_saved:
            log.warning(
                "the training loop ended after step %d, which is not saved; to exit the loop early, call "
                "fleet.save_checkpoint() first",
                self.progress.step,
            )

    def _remaining_steps(self) -> Iterator[Step]:
        train = self._config.train
        if self.progress.step == train.steps and not self.executor.sync.ended:
            self.outer.final_sync(0.0)
            self._evaluate()
            self.save()
        while self.progress.step < train.steps:
            self.stop_for_change(can_train=True)
            self.admit()
            # Waiting before the step lets its commit vote prove that all clusters have the previous checkpoint.
            self.saves.finish(wait=self._schedule.is_fixed(self.progress.step + 1))
            self._schedule.before_step(is_saving=self.checkpointer.writer.pending is not None)
            yield from self.attempts()
            is_last = self.progress.step == train.steps
            if is_last:
                self._finish_catch_up()
            if is_last or (train.eval_every and self.progress.step % train.eval_every == 0):
                self._evaluate()
            is_due = self._schedule.is_due(self.progress.step, asynchronous=self._config.sync.is_asynchronous)
            if is_due:
                self.checkpointer.confirm_idle(self.progress.step)
            if not self._config.sync.is_asynchronous and self._schedule.is_due_after_loss():
                self.save_requested = True
            if is_due or self.save_requested:
                self.save_requested = False
                self.save(background=not is_last)
            if not is_last:
                self.stop_if_requested()
        self.stop_for_change(can_train=False)

    def attempts(self) -> Iterator[Step]:
        """Yield the next training step for the caller to run, and yield it again if it fails.

        A step can fail when a link to another cluster breaks. It is retried up to `fabric.max_retries` times. A step
        that is skipped because its gradients overflowed is not retried.
        """
        if self._rank.cluster_index in self._fabric.catching_up and not self.executor.lockstep:
            self._pass_step()
            return
        index, rng, attempts = self.progress.step, random_state(), self._config.fabric.max_retries + 1
        for _ in range(attempts):
            self.policy.wait_for_experts()
            with ExitStack() as scope:  # aborts the attempt if the caller never runs it
                step, totals = self._open_step(index, scope)
                yield step
                if step.error is not None:
                    raise step.error
                if totals.report is None:
                    raise RuntimeError(
                        f"step {index + 1} was not run; run its micro-batches inside `with step:`"
                    )
            if step.report.outcome != FAILED:
                return
            restore_random_state(rng)
            self.fleet.log_event(
                STEP_DISCARDED, f"step {index + 1} failed and is retried: {step.report.reason}"
            )
        raise FleetError(
            f"step {index + 1} failed {attempts} times in a row (fabric.max_retries is {attempts - 1}). "
            f"Last failure: {step.report.reason}"
        )

    def _open_step(self, index: int, scope: ExitStack) -> tuple[Step, StepTotals]:
        learning_rate = self._lr.seek(index)
        after_vote = scope.enter_context(ExitStack())
        totals = scope.enter_context(self.executor.open_step(index))
        count = self.fleet.batch_shares()[self._rank.cluster_index]
        ranges = self._rank.micro_batch_ranges(count, self._config.train.accumulation)
        step = Step(index, learning_rate, self.executor, totals, ranges, partial(self._read, count), scope)
        after_vote.callback(lambda: self._finish_step(step, totals.report))
        self.has_open_step = True
        return step, totals

    def _read(self, count: int, ranges: Ranges) -> list[Any]:
        if self._data is None:
            raise RuntimeError("the step has no batches to read; pass data= to FleetManager.prepare()")
        count = max(count, *(end for _, end in ranges))  # a placeholder batch may exceed a share of 0
        return self.logger.integrity.read(partial(self._data.read, self.progress.consumed, count, ranges))

    def _finish_step(self, step: Step, report: StepReport | None) -> None:
        self.has_open_step = False
        if report is None:  # the block raised
            return
        step.report = report
        if report.outcome == FAILED:
            return
        self.progress.step += 1
        self.progress.consumed += self.balancer.shares(report.contributors)[self._rank.cluster_index]
        try:
            step.report, step.syncs = self.outer.after_step(self.policy.cluster_report(report))
        except FleetError:  # the step will be saved and never repeated, so it must reach the log
            self.logger.post_step(step)
            raise
        self.logger.post_step(step)
        self.balancer.record(step.metrics["compute_s"])
        self._update_progress(report.contributors, step.syncs)
        for (
            callback
        ) in self.fleet.callbacks:  # they may save a checkpoint, so the progress must be up to date
            if callback is not self.logger:
                callback.post_step(step)
        self._check_skipped(report)
        self._check_outer_steps(step.syncs)

    def _pass_step(self) -> None:
        """Advance the step counter without training.

        Under DiLoCo, a rejoining cluster does this to keep up with the fleet until it has received the trunk.
        """
        self.progress.step += 1
        self.executor.catch_up.wait_for_donor(self.progress.step)
        readers = self._fabric.contributing
        _, syncs = self.outer.after_step(StepReport(OK, math.nan, 0, 0.0))
        self._update_progress(readers, syncs)
        self._check_outer_steps(syncs)

    def _update_progress(self, readers: Sequence[int], syncs: Sequence[SyncReport]) -> None:
        """Advance the clusters' data positions after a training step.

        `readers` are the clusters that read a batch in this step. If `syncs` reports a successful outer step, a
        snapshot of the positions is kept. A cluster that fails later rereads its data from that snapshot.
        """
        config, fabric, progress = self._config, self._fabric, self.progress
        self.policy.record_lost_clusters(progress.step - 1)
        consumed, shares = progress.consumed_by, self.balancer.shares(readers)
        nominal = config.batches(self.fleet.topology)
        for cluster in fabric.filter_present(readers) if config.chain is None else fabric.all_clusters:
            name = fabric.names[cluster]
            consumed[name] = consumed.get(name, (progress.step - 1) * nominal[cluster]) + shares[cluster]
        if config.sync.is_gradient or any(sync.outcome == "merged" for sync in syncs):
            progress.merged_by = dict(consumed)
            if not config.sync.is_asynchronous:
                self.checkpointer.confirm_step(progress.step)
        if change := self.balancer.rebalance():
            self.fleet.log_event("shares", change)
        if self.executor.budget is not None and (warning := self.executor.budget.new_warning()):
            self.fleet.log_event("budget", warning)

    def _check_outer_steps(self, syncs: Sequence[SyncReport]) -> None:
        if self.progress.step < self._config.train.steps:  # the final outer step has its own retry loop
            self.merge_failures.check(syncs)

    def _check_skipped(self, report: StepReport) -> None:
        self._skipped_in_a_row = 0 if report.outcome == OK else self._skipped_in_a_row + 1
        if self._skipped_in_a_row:
            self.fleet.log_event(STEP_SKIPPED, f"step {self.progress.step} was skipped: {report.reason}")
        if self._skipped_in_a_row >= self._config.train.max_skipped_steps:
            raise FleetError(
                f"{self._skipped_in_a_row} steps in a row were skipped (train.max_skipped_steps), "
                f"the last one because: {report.reason}"
            )

    def _evaluate(self) -> None:
        config, backend = self._config, self.executor.engine
        if self.progress.step == config.train.steps or config.sync.is_asynchronous:  # their only rendezvous
            self.outer.average_router_biases()
        self.replicas.update(self.progress)
        if self.skips_evaluation():
            return
        # Evaluation routes to all experts even if training does not.
        has_all_experts = not config.experts.uses_remote_experts and self.state.placement.is_fully_replicated
        backend.fragmented.route_locally(has_all_experts or config.chain is not None)
        modes = {module: module.training for module in backend.module.modules()}
        backend.module.eval()
        try:
            for callback in self.fleet.callbacks:
                callback.evaluate()
        finally:  # a pipeline that loses a stage here rolls back and trains on
            for module, mode in modes.items():
                module.training = mode
            self._route_for_training()

    def skips_evaluation(self) -> bool:
        """Return whether evaluation must be skipped because a lost cluster's experts are unavailable.

        If so, also log the reason.
        """
        if problem := self.replicas.problem:
            message = (
                f"step {self.progress.step} is not evaluated without a lost cluster's experts: {problem}"
            )
            self.fleet.log_event("not_evaluated", message)
        return bool(problem)

    def _route_for_training(self) -> None:
        is_local = not self._config.experts.uses_remote_experts or self._config.chain is not None
        try:
            self.executor.engine.fragmented.route_locally(is_local)
        except ValueError as error:
            raise ConfigError(
                f"this cluster holds too few experts for `experts.exchange: local`: {error}"
            ) from None

    def _finish_catch_up(self) -> None:
        """Finish sending weights to rejoining clusters, so that every cluster can save the upcoming checkpoint."""
        self.executor.catch_up.finish(self.progress.step, self._config.fabric.max_retries)

    def admit(self) -> None:
        """Let waiting clusters rejoin the fleet.

        If they cannot join during training, save a checkpoint and restart all clusters.
        """
        if reason := self.policy.admit():
            self.restart(reason)

    def stop_if_requested(self) -> None:
        """Save a checkpoint and raise `TrainingStopped` if training must stop.

        The causes are an interrupt, a preemption, or a restart in which the survivors take over a lost cluster's work.
        """
        step = self.progress.step
        if self.fleet.stop_requested():
            if self._config.sync.is_gradient:
                self._finish_catch_up()
            self.save_once(scheduled=self.executor.lockstep)
            self._stop("stopped", f"stopped after step {step}, as requested")
        if self._should_leave():
            self.fleet.world.watchdog.exit_if_evicted(None)  # saving may take long
            self._has_left = True
            self._fabric.leave()  # first, so that the peers train on while this cluster saves
            self.save_once(scheduled=False)
            self._stop("left", f"left after step {step}, as requested")
        if lost := self._failover.agreed(step):
            if self._rank.is_first:
                write_failed_over(self.fleet.directory, [*self._config.placement.adopted, *lost])
            part = "experts" if self._config.chain is None else "layers"
            self.restart(f"the remaining clusters take over the {part} of cluster {' and '.join(lost)}")

    def stop_for_change(self, *, can_train: bool) -> None:
        """Save a checkpoint and raise `TrainingStopped` if the user asked to add or remove clusters.

        `can_train` says whether the fleet can run more steps. If so, the stop is postponed until all clusters have
        synced their updates, so that no work is lost.
        """
        if message := self._changes.prepare_if_due(can_train=can_train):
            self._stop("stopped", message)

    def _should_leave(self) -> bool:
        """Return whether this preempted cluster should leave now; collective over the cluster only.

        Leaving discards the inner steps since the last outer step, so the cluster first waits for the next outer step
        if the preemption deadline allows.
        """
        if not self._fabric.should_leave(alone=not self.executor.lockstep):
            return False
        urgency = self._fabric.cluster_min(
            self._preemption.read() if self._rank.is_first else AFTER_OUTER_STEP
        )
        return urgency == NOW or self.progress.merged_by == self.progress.consumed_by

    def restart(self, reason: str) -> NoReturn:
        """Save a checkpoint, ask the launcher to start all clusters again, and raise `TrainingStopped`."""
        self.save_once(scheduled=self.executor.lockstep)
        if self._rank.is_first:
            request_restart(self.fleet.directory, reason)
        self._stop("stopped", f"stopped after step {self.progress.step} to restart: {reason}")

    def _stop(self, kind: str, message: str) -> NoReturn:
        self._is_running = False
        self.fleet.log_event(kind, message)
        self.fleet.world.watchdog.peers = []
        raise TrainingStopped(0)

    @property
    def is_finished(self) -> bool:
        """Whether the run's last step is trained and saved. A script that leaves its loop early may be resumed."""
        return self._is_running and self.progress.step == self._config.train.steps and self.is_saved

    @property
    def is_saved(self) -> bool:
        """Whether this cluster has a checkpoint of the current step."""
        return self.progress.step in saved_steps(self.fleet.directory)

    def save_once(self, *, scheduled: bool) -> None:
        """Return once this cluster has a complete checkpoint of the current step."""
        try:
            self.saves.finish()
        except CheckpointError:  # the disk may have recovered, and this can be the last chance to save
            self.save(scheduled=False)
            raise
        if not self.is_saved:
            self.save(scheduled=scheduled)

    def save(self, *, scheduled: bool = True, background: bool = False) -> None:
        """Save a checkpoint, start backing it up to another cluster, and log the save.

        All ranks of this cluster must call this method. Pass `scheduled=True` only if every cluster saves at this step,
        because it allows old checkpoints to be deleted. With `background`, the files are written while training
        continues, and `saves.finish` does the rest.

        Nothing is saved while this cluster is rolling back or rejoining, because its weights do not yet match the step
        counter.
        """
        self.saves.finish()
        if not self.policy.has_valid_state or self._rank.cluster_index not in self._fabric.contributing:
            return
        started_s = time.monotonic()
        self.write_checkpoint(scheduled=scheduled, background=background)
        paused_s = time.monotonic() - started_s
        self._schedule.record_save(paused_s)
        self.saves.track(self.progress.step, paused_s)

    def write_checkpoint(self, *, scheduled: bool, background: bool = False) -> None:
        """Write this cluster's checkpoint files.

        `scheduled` means that all clusters save this same step, which makes it safe to delete old checkpoints.
        """
        is_timed = self._config.saves_independently and self.progress.step < self._config.train.steps
        alone = is_timed or (self._has_left and not self.executor.lockstep)
        with self._fabric.busy(self._config.fabric.join_timeout_s):  # peers with faster disks wait
            self.checkpointer.save(self.progress, scheduled=scheduled, background=background, alone=alone)
