"""Connects the data ledger to the training loop: what a step reads, what is merged, and when the run ends.

Clusters that take local steps do not notice a failure at the same step. The assignment therefore never depends on a
cluster's own view of the fleet, but only on the results of votes and rendezvous.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Any

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.data_state import DataState
from moe_fragment.data.ledger import LocalSteps
from moe_fragment.data.sources import RestorableSource, StepSamples
from moe_fragment.fabric import OK, FleetError
from moe_fragment.runtime.batch_balancing import BatchBalancer
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.data_votes import DataVotes
from moe_fragment.runtime.optimizer_step import StepExecutor, StepReport
from moe_fragment.runtime.run_length import RunLength
from moe_fragment.runtime.step import BatchSource, Ranges
from moe_fragment.sync import SyncReport


class DataAssignment:
    """Gives each step its samples, and keeps the data fields of `Progress` current. Not collective unless noted.

    Attributes:
        needs_agreement: whether the clusters must restart their sync strategy and call `agree` before the next step.
    """

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        executor: StepExecutor,
        balancer: BatchBalancer,
        length: RunLength,
        source: BatchSource | None,
    ) -> None:
        self._config = context.config
        self._fabric = context.fabric
        self._name = context.rank.cluster
        self._progress = progress
        self._executor = executor
        self._balancer = balancer
        self._length = length
        self._source = source
        self._nominal = dict(zip(self._fabric.names, context.config.batches(context.topology), strict=True))
        self._votes = DataVotes(self._fabric, executor.sync, is_enabled=not context.config.sync.is_gradient)
        self._state = self._initial_state()
        self._local = LocalSteps()
        self._step_counts: dict[str, int] | None = None
        """The size of each cluster's batch in the step that is about to run or running."""
        self.needs_agreement = False

    def resume(self) -> None:
        """Continue from the restored progress, after all present clusters have started. Collective over the fleet."""
        state = self._saved_state()
        local = state.local
        present = self._fabric.present
        if self._progress.step:
            reports = dict(self._fabric.gather("data state", [self._name, state.to_json()]))
            states = {name: DataState.from_json(fields) for name, fields in reports.items()}
            survivors = {name: other.local for name, other in states.items() if other.local is not None}
            # Pipeline layers from an older backup come with an older state.
            state = max(states.values(), key=lambda other: sum(other.ledger.read.values()))
            state.ledger.restart(survivors)
            local = survivors.get(self._name)
            present = tuple(map(self._fabric.names.index, reports))
        self._start(state, local or LocalSteps(), present)

    def join(self, members: Collection[int], newcomers: Collection[int]) -> None:
        """Continue from the progress of the running clusters, which have called `admit` with the same arguments."""
        state = self._saved_state()
        state.ledger.admit(self._with_local_progress(members, newcomers))
        self._start(state, LocalSteps(), members)

    def admit(self, members: Collection[int], newcomers: Collection[int]) -> None:
        """Give samples to all `members` of a new quorum. Those of `newcomers` that fail to join return later."""
        self._state.ledger.admit(self._with_local_progress(members, newcomers))
        self._plan(members)

    def agree(self) -> None:
        """Divide the remaining samples again. Only asynchronous clusters need this. Collective over the fleet."""

    def before_step(self) -> None:
        """Update the shares for the next step. Call this again after the step's rendezvous."""
        if self._executor.lockstep:
            self._plan(self._fabric.contributing)
        self._step_counts = self._state.ledger.next_counts()

    @property
    def shares(self) -> tuple[int, ...]:
        """The number of samples that each cluster reads in the current step. Between steps, its batch share."""
        if self._step_counts is not None:
            return tuple(self._step_counts.values())
        if self._executor.lockstep:
            return self._balancer.shares(self._fabric.contributing)
        return tuple(self._state.ledger.shares.values())

    @property
    def count(self) -> int:
        """The number of samples that this cluster processes in the current step."""
        if self._config.mode.splits_batch:
            return self.shares[self._fabric.cluster]
        return sum(self.shares)

    @property
    def position(self) -> int:
        """The data position to send with this cluster's updates."""
        return self._progress.consumed

    def read(self, ranges: Ranges) -> list[Any]:
        """Return this rank's micro-batches of the current step."""
        source = self._source
        state = self._state
        if source is None:
            raise RuntimeError("the step has no batches to read; pass data= to FleetManager.prepare()")
        if state.order is None:
            splits_batch = self._config.mode.splits_batch
            start = self._progress.consumed if splits_batch else sum(state.ledger.read.values())
            count = max(
                self.count, *(end for _, end in ranges)
            )  # a placeholder batch may exceed a share of 0
            return source.read(start, count, ranges)
        assert isinstance(source, RestorableSource)
        by_cluster = state.ledger.next_indices()
        own = by_cluster[self._name]
        if not self._config.mode.splits_batch:
            own = [index for indices in by_cluster.values() for index in indices]
        placeholder = state.order.offset(self._name) if state.ledger.site_local else 0
        return source.read_shared(StepSamples(state.order, by_cluster, own or [placeholder]), ranges)

    def record_step(self, report: StepReport | None) -> None:
        """Record the step that has just ended. `report` is None if this cluster is catching up and has not run it."""
        step = self._progress.step
        ledger = self._state.ledger
        self._end_step()
        if report is not None and self._executor.lockstep:
            ledger.shares = self._shares_of(report.contributors)
        read = ledger.read.get(self._name, 0)
        ledger.record_step(step)
        count = ledger.read.get(self._name, 0) - read
        # A batch without target tokens is skipped too, but has nothing to train on.
        is_applied = report is not None and (report.outcome == OK or not report.tokens)
        if report is not None and self._fabric.cluster in report.contributors:
            self._local.record(step, count, is_applied=is_applied)
        if self._config.sync.is_gradient:
            if report is not None and is_applied:
                ledger.record_gradient_step(step, [name for name, share in ledger.shares.items() if share])
                self._local = LocalSteps(last_applied=step)
            if self._has_ended():
                ledger.give_up_pending()
                self._state.finish()
        self._publish(is_merged=self._config.sync.is_gradient, can_end=True)

    def before_syncs(self) -> None:
        """Attach this cluster's report to the votes of any outer steps that follow."""
        self._votes.attach(self._progress.step, self._state.ledger.checksum(), self._local)

    def record_syncs(self, syncs: Sequence[SyncReport], *, is_final: bool) -> None:
        """Merge or return the pending samples according to the outer steps that followed the last step.

        Raises:
            FleetError: the clusters' ledgers differ.
        """
        progress = self._progress
        ledger = self._state.ledger
        is_merged = any(sync.outcome == "merged" for sync in syncs)
        checksums = self._votes.checksums(progress.step) if syncs else {}
        if checksums:
            if len(set(checksums.values())) > 1:
                raise FleetError(
                    f"after step {progress.step}, the clusters disagree on which samples each of them has read; "
                    "restart all clusters to resume"
                )
            result = self._votes.result(progress.step, syncs)
            keeps_trailing = self._votes.follow_every_step and not is_final
            ledger.record_outer_step(result, is_final=is_final, keeps_trailing=keeps_trailing)
            trailing = self._local.trailing if keeps_trailing and self._name not in result.discarded else 0
            self._local = LocalSteps(last_applied=self._local.last_applied, trailing=trailing)
            ledger.shares = self._shares_of(self._votes.readers)
        if is_final and self._executor.sync.ended and self._has_ended():
            self._state.finish()
        is_behind = all(sync.captured != progress.step for sync in syncs)
        if is_merged and is_behind and self._config.sync.traits.overlaps_interval:
            progress.merged_by = ledger.merged
            is_merged = False
        self._publish(is_merged=is_merged)

    def rebalance(self) -> str:
        """Adopt a faster division of the batch if there is one, and return a log message or an empty string."""
        shares = self._state.ledger.shares.values()
        readers = [cluster for cluster, share in enumerate(shares) if share]
        change = self._balancer.rebalance()
        if change:
            self._plan(readers)
        return change

    def schedule_index(self, *, can_rewind: bool) -> int:
        """Return the index into the learning rate schedule for the next step."""
        return self._state.schedule_index(can_rewind=can_rewind)

    def update_length(self) -> None:
        """Recompute the run's last step, which early stopping may have moved."""
        self._publish(is_merged=False)

    def announce_length(self) -> None:
        """Log a change of the run's length. Call this after logging the lost clusters that have caused it."""
        self._length.announce(self._state)

    def report_untrained(self) -> None:
        """Log how many of the planned samples the final model has not been trained on, if any."""
        self._length.report_untrained(self._state)

    def _with_local_progress(self, members: Collection[int], newcomers: Collection[int]) -> list[str]:
        """Return the clusters whose weights contain their pending steps. Under gradient sync, those were skipped."""
        return [] if self._config.sync.is_gradient else self._names(set(members) - set(newcomers))

    def _has_ended(self) -> bool:
        self._state.update(self._progress.step)
        return self._state.last_step == self._progress.step

    def _initial_state(self) -> DataState:
        return DataState([*self._nominal], {}, getattr(self._source, "fingerprint", ""))

    def _saved_state(self) -> DataState:
        fields = self._progress.data_state
        return DataState.from_json(fields) if fields else self._initial_state()

    def _start(self, state: DataState, local: LocalSteps, readers: Collection[int]) -> None:
        self._local = local
        if not state.planned_steps:  # the oldest checkpoints lack the positions of other clusters
            unknown = [name for name in state.partitions if name not in state.ledger.read]
            state.ledger.read |= {name: self._progress.step * self._nominal.get(name, 0) for name in unknown}
        self._attach(state)
        state.ledger.captured = {part: state.ledger.captured.get(part, 0) for part in self._votes.parts}
        self._plan(readers, can_end=True)

    def _attach(self, state: DataState) -> None:
        """Make the source continue `state`, and apply the configured length of the run."""
        self._state = state
        self._step_counts = None
        self._length.warn_of_other_data(state)
        with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):  # may sort each dataset
            state.attach(
                self._source, self._nominal, self._progress.step, finishes_data=self._length.finishes_data
            )
        self._length.start(state)

    def _end_step(self) -> None:
        self._step_counts = None
        planned = self._nominal.values() if self._length.finishes_data else self._balancer.shares(None)
        for name, share in zip(self._nominal, planned, strict=True):
            self._state.planned[name] = self._state.planned.get(name, 0) + share

    def _plan(self, readers: Collection[int], *, can_end: bool = False) -> None:
        self._state.ledger.shares = self._shares_of(readers)
        self._publish(is_merged=False, can_end=can_end)

    def _shares_of(self, readers: Collection[int]) -> dict[str, int]:
        return dict(zip(self._nominal, self._balancer.shares(readers), strict=True))

    def _names(self, clusters: Collection[int]) -> list[str]:
        return [self._fabric.names[cluster] for cluster in sorted(clusters)]

    def _publish(self, *, is_merged: bool, can_end: bool = False) -> None:
        """Copy the state to `Progress`, which any later checkpoint saves. For `can_end`, see `DataState.update`."""
        progress = self._progress
        state = self._state
        if progress.step or self._config.sync.is_asynchronous:
            progress.consumed_by = {name: state.ledger.read.get(name, 0) for name in self._nominal}
            progress.consumed = progress.consumed_by[self._name]
            progress.merged_by = {
                name: min(progress.merged_by.get(name, 0), read)
                for name, read in progress.consumed_by.items()
            }
        if is_merged:
            progress.merged_by = dict(progress.consumed_by)
        self._length.update(state, can_end=can_end)
        state.local = self._local
        progress.data_state = state.to_json()
