"""Runs the synchronization that follows optimizer steps: outer steps and the averaging of router biases."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import OK, FleetError
from moe_fragment.observe.step_time import Phase
from moe_fragment.replicas.policy import ReplicaPolicy
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport
from moe_fragment.sync.data_assignment import DataAssignment
from moe_fragment.sync.report import SyncReport


class OuterSteps:
    """Synchronizes the clusters between optimizer steps.

    Methods are collective over the fleet. While this cluster waits for its peers, it calls the `admit` callback so that
    disconnected clusters can rejoin.
    """

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        hooks: HookDispatcher,
        executor: StepExecutor,
        replicas: ReplicaPolicy,
        data: DataAssignment,
        admit: Callable[[], object],
    ) -> None:
        self._config = context.config
        self._fabric = context.fabric
        self._progress = progress
        self._hooks = hooks
        self._executor = executor
        self._replicas = replicas
        self._data = data
        self._admit = admit
        self._reports: list[SyncReport] = []
        """The outer steps since the last training step."""
        self._biases_merged_at = 0

    def after_step(self, report: StepReport) -> tuple[StepReport, list[SyncReport]]:
        """Run the outer steps that are due, and add their time to the step's report."""
        started_s = time.monotonic()
        step = self._progress.step
        executor = self._executor
        self._fabric.clock.reset()
        is_last = step == self._progress.last_step
        self._replicas.after_step(step, is_last=is_last)
        tokens = report.cluster_tokens * (report.outcome == OK)
        executor.sync.mark_unsynced()
        with self._recording_data(is_final=is_last), executor.phases.labelled(Phase.OUTER_STEP.label):
            if is_last:
                syncs = self._sync_everything(tokens)
            else:
                syncs = self._run_due(tokens)
                if executor.balance.drifts and executor.sync.averages_router_biases(step, syncs):
                    self._merge_biases(step)  # on failure, the next outer step tries again
            executor.sync.catch_up.after_step(step, synced=bool(syncs))
        return report.plus(time.monotonic() - started_s, self._fabric.clock.reset()), syncs

    def final_sync(self) -> list[SyncReport]:
        """Run the last outer step for a checkpoint that was saved before it."""
        with self._recording_data(is_final=True):
            return self._sync_everything(0.0)

    @contextmanager
    def _recording_data(self, *, is_final: bool) -> Iterator[None]:
        """Record which samples the block's outer steps merge, also if it fails and a checkpoint is saved."""
        self._reports = []
        self._data.before_syncs()
        try:
            yield
        finally:
            self._data.record_syncs(self._reports, is_final=is_final)

    def _sync_everything(self, tokens: float) -> list[SyncReport]:
        """Run the last outer step of training, retrying on failure.

        This outer step covers all parameters that are synchronized across clusters. `tokens` is the number of tokens
        that this cluster processed in its last training step.
        """
        syncs: list[SyncReport] = []
        attempts = self._config.fabric.max_retries + 1
        for _ in range(attempts):
            self.wait_for_peers(last=True)
            if self._progress.step < self._progress.last_step:  # this cluster takes over a lost one's samples
                return syncs + self._run_due(tokens)
            reports = self._run_due(tokens, last=True)
            syncs += reports
            if not (failures := [sync.reason for sync in reports if sync.outcome == "failed"]):
                return syncs
            tokens = 0.0
        raise FleetError(
            f"the final outer step failed {attempts} times (fabric.max_retries is {attempts - 1}): {failures[0]}"
        )

    def _run_due(self, tokens: float, *, last: bool = False) -> list[SyncReport]:
        """Let the strategy run its outer steps. Those that have completed are reported even if a later one raises."""
        reports: list[SyncReport] = []
        try:
            position = self._data.position
            reports.extend(
                self._executor.sync.outer_steps(self._progress.step, tokens, consumed=position, last=last)
            )
        finally:
            self._reports += reports
            for callback in self._hooks.callbacks if reports else ():
                callback.post_sync(reports)
        return reports

    def wait_for_peers(self, *, last: bool = False) -> None:
        """Wait until the other clusters have reached this cluster's training step.

        Only asynchronous strategies need to wait. Disconnected clusters can rejoin in the meantime. Pass `last=True` at
        the end of training, to tell the other clusters that this one has finished. That wait also ends if the run gets
        longer.
        """
        while not self._executor.sync.barrier(self._progress.step, last=last):
            if self._fabric.should_stop(alone=True):
                raise FleetError(
                    f"the run was stopped while this cluster waited for the other clusters to finish "
                    f"step {self._progress.step}"
                )
            self._admit()
            if last and self._progress.step < self._progress.last_step:
                return

    def _merge_biases(self, step: int) -> bool:
        """Average the router biases once, weighting the clusters by `sync.weight_by`. Return whether that succeeded."""
        # A cluster without data counts too, because it may be the only one that holds an expert.
        sequences = max(1, self._data.shares[self._fabric.cluster])
        is_merged = self._executor.balance.merge(
            step, sequences if self._config.sync.weight_by == "tokens" else 1
        )
        if is_merged:
            self._biases_merged_at = step
        return is_merged

    @property
    def has_own_biases(self) -> bool:
        """Whether the routers' load-balancing biases differ between the clusters. Not collective."""
        has_peers = len(self._fabric.contributing) > 1
        return self._executor.balance.drifts and has_peers and self._biases_merged_at != self._progress.step

    def average_router_biases(self) -> None:
        """Average the routers' load-balancing biases across clusters, retrying on failure.

        The biases diverge only when each cluster updates them independently. Otherwise, this method does nothing.
        """
        if not self._executor.balance.drifts:
            return
        step = self._progress.step
        attempts = self._config.fabric.max_retries + 1
        for _ in range(attempts):
            self.wait_for_peers()
            if self._merge_biases(step):
                return
        raise FleetError(
            f"averaging the router biases after step {step} failed {attempts} times in a row: "
            f"{self._fabric.failure_reason() or 'see the logs of the other clusters'}"
        )
