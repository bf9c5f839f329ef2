"""Connects the data ledger to the training loop: what a step reads, what is merged, and when the run ends.

Clusters that take local steps do not notice a failure at the same step. The assignment therefore never depends on a
cluster's own view of the fleet, but only on the results of votes and rendezvous.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from moe_fragment.data.data_state import DataState
from moe_fragment.data.lane_state import load_data_state
from moe_fragment.data.ledger import LocalSteps
from moe_fragment.fabric import Fabric
from moe_fragment.sync.data_votes import TRUNK_PART
from moe_fragment.sync.report import SyncReport


class DataProgress(Protocol):
    """The members of `checkpoint.Progress` that concern the data."""

    step: int
    consumed: int
    consumed_by: dict[str, int]
    merged_by: dict[str, int]
    data_state: dict[str, Any]

    @property
    def last_step(self) -> int: ...


class DataPlan(Protocol):
    """What the run's settings and data source determine, whatever the strategy. Batch shares are by cluster name."""

    @property
    def progress(self) -> DataProgress: ...

    @property
    def nominal(self) -> Mapping[str, int]:
        """The configured batch shares."""

    @property
    def reports(self) -> list[float]:
        """What this cluster's reader has found out about the data. All clusters always have equally many numbers."""

    def shares(self, readers: Collection[int]) -> dict[str, int]:
        """Divide the batch among the clusters with these indices."""

    def rebalance(self) -> str:
        """Adopt a faster division of the batch if there is one, and return a log message or an empty string."""

    def new_state(self) -> DataState:
        """Return the state before the first step."""

    def attach(self, state: DataState) -> None:
        """Make the source continue `state`, and apply the configured length of the run."""

    def count_step(self, state: DataState) -> None:
        """Add one step to the samples that the run would have read without failures."""

    def skip_batches(self, state: DataState) -> bool:
        """Pass over the batches that the user has excluded at this step, and return whether there were any."""

    def update_length(self, state: DataState, *, can_end: bool) -> None:
        """Recompute the run's last step. For `can_end`, see `DataState.update`."""


class DataAssignment(ABC):
    """Gives each step its samples, and keeps the data fields of the progress current. Not collective unless noted.

    Each family of strategies has a subclass, which decides when samples count as merged.

    Attributes:
        needs_agreement: whether the clusters must restart their sync strategy and call `agree` before the next step.
    """

    _parts: Sequence[str] = (TRUNK_PART,)
    """The names of the parts of the weights that are merged separately."""
    _has_positions_at_start = False

    def __init__(self, fabric: Fabric, plan: DataPlan, *, lockstep: bool) -> None:
        self.state = plan.new_state()
        self.needs_agreement = False
        self._fabric = fabric
        self._name = fabric.names[fabric.cluster]
        self._plan = plan
        self._progress = plan.progress
        self._lockstep = lockstep
        self._local = LocalSteps()
        self._step_counts: dict[str, int] | None = None
        """The size of each cluster's batch in the step that is about to run or running."""

    def resume(self) -> None:
        """Continue from the restored progress, after all present clusters have started. Collective over the fleet."""
        state = self._saved_state()
        local = state.local
        present = self._fabric.present
        if self._progress.step:
            reports = dict(self._fabric.gather("data state", [self._name, state.to_json()]))
            states = {name: load_data_state(fields) for name, fields in reports.items()}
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
        self.state.ledger.admit(self._with_local_progress(members, newcomers))
        self._divide(members)

    def agree(self) -> None:
        """Divide the remaining samples again. Only asynchronous clusters need this. Collective over the fleet."""
        return

    def before_step(self) -> None:
        """Update the shares for the next step. Call this again after the step's rendezvous."""
        if self._plan.skip_batches(self.state):
            self._publish(is_merged=False)
        if self._lockstep:
            self._divide(self._fabric.contributing)
        self._step_counts = self.state.ledger.next_counts()

    @property
    def shares(self) -> tuple[int, ...]:
        """The number of samples that each cluster reads in the current step. Between steps, its batch share."""
        if self._step_counts is not None:
            return tuple(self._step_counts.values())
        if self._lockstep:
            return tuple(self._plan.shares(self._fabric.contributing).values())
        return tuple(self.state.ledger.shares.values())

    @property
    def position(self) -> int:
        """The data position to send with this cluster's updates."""
        return self._progress.consumed

    def after_read(self) -> None:
        """Attach the reader's reports to the vote on the current step, if that is where the clusters meet."""
        return

    @abstractmethod
    def record_step(self, contributors: Collection[int], *, is_applied: bool) -> None:
        """Record the step that has just ended, in which the clusters `contributors` have read samples."""

    def before_syncs(self) -> None:
        """Attach this cluster's report to the votes of any outer steps that follow."""
        return

    @abstractmethod
    def record_syncs(self, syncs: Sequence[SyncReport], *, is_final: bool) -> None:
        """Merge or return the pending samples according to the outer steps that followed the last step.

        Raises:
            FleetError: the clusters' ledgers differ.
        """

    def rebalance(self) -> str:
        """Adopt a faster division of the batch if there is one, and return a log message or an empty string."""
        shares = self.state.ledger.shares.values()
        readers = [cluster for cluster, share in enumerate(shares) if share]
        change = self._plan.rebalance()
        if change:
            self._divide(readers)
        return change

    def update_length(self) -> None:
        """Recompute the run's last step, which early stopping may have moved."""
        self._publish(is_merged=False)

    def _mark_pending(self, contributors: Collection[int], *, is_applied: bool) -> None:
        """Take the samples of the step that has just ended out of the pool."""
        ledger = self.state.ledger
        self._end_step()
        if self._lockstep:
            ledger.shares = self._plan.shares(contributors)
        read = ledger.read.get(self._name, 0)
        ledger.record_step(self._progress.step)
        if self._fabric.cluster in contributors:
            self._local.record(
                self._progress.step, ledger.read.get(self._name, 0) - read, is_applied=is_applied
            )

    def _with_local_progress(self, members: Collection[int], newcomers: Collection[int]) -> list[str]:
        """Return the clusters whose weights contain their pending steps."""
        return self._names(set(members) - set(newcomers))

    def _has_ended(self) -> bool:
        self.state.update(self._progress.step)
        return self.state.last_step == self._progress.step

    def _saved_state(self) -> DataState:
        fields = self._progress.data_state
        return load_data_state(fields) if fields else self._plan.new_state()

    def _start(self, state: DataState, local: LocalSteps, readers: Collection[int]) -> None:
        self._local = local
        if not state.planned_steps:  # the oldest checkpoints lack the positions of other clusters
            unknown = [name for name in state.partitions if name not in state.ledger.read]
            state.ledger.read |= {
                name: self._progress.step * self._plan.nominal.get(name, 0) for name in unknown
            }
        self._attach(state)
        state.ledger.captured = {part: state.ledger.captured.get(part, 0) for part in self._parts}
        self._divide(readers, can_end=True)

    def _attach(self, state: DataState) -> None:
        self.state = state
        self._step_counts = None
        self._plan.attach(state)

    def _end_step(self) -> None:
        self._step_counts = None
        self._plan.count_step(self.state)

    def _divide(self, readers: Collection[int], *, can_end: bool = False) -> None:
        self.state.ledger.shares = self._plan.shares(readers)
        self._publish(is_merged=False, can_end=can_end)

    def _names(self, clusters: Collection[int]) -> list[str]:
        return [self._fabric.names[cluster] for cluster in sorted(clusters)]

    def _publish(self, *, is_merged: bool, can_end: bool = False) -> None:
        """Copy the state to the progress, which any later checkpoint saves."""
        progress = self._progress
        state = self.state
        if progress.step or state.skips or self._has_positions_at_start:
            progress.consumed_by = {name: state.ledger.read.get(name, 0) for name in self._plan.nominal}
            progress.consumed = progress.consumed_by[self._name]
            progress.merged_by = {
                name: min(progress.merged_by.get(name, 0), read)
                for name, read in progress.consumed_by.items()
            }
        if is_merged:
            progress.merged_by = dict(progress.consumed_by)
        self._plan.update_length(state, can_end=can_end)
        state.local = self._local
        progress.data_state = state.to_json()
