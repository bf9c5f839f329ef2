"""Divides each batch among the clusters, and reads this rank's part from the data source."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.data.data_state import DataState
from moe_fragment.data.lane_state import LaneSource, LaneState
from moe_fragment.data.sources import RestorableSource, StepSamples
from moe_fragment.runtime.batch_balancing import BatchBalancer
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.run_length import RunLength
from moe_fragment.runtime.step import BatchSource, Ranges
from moe_fragment.sync.data_assignment import DataAssignment


def _as_lane_source(source: object) -> LaneSource | None:
    return source if isinstance(source, LaneSource) else None


class RunData:
    """The run's data source with its batch shares and length. It implements `DataPlan`. Not collective."""

    def __init__(
        self,
        context: RunContext,
        progress: Progress,
        balancer: BatchBalancer,
        length: RunLength,
        source: BatchSource | None,
    ) -> None:
        self.progress = progress
        self.nominal = dict(zip(context.fabric.names, context.config.batches(context.topology), strict=True))
        self._config = context.config
        self._fabric = context.fabric
        self._name = context.rank.cluster
        self.balancer = balancer
        self.length = length
        self._source = source
        self._lane_source = _as_lane_source(source)

    def shares(self, readers: Collection[int] | None) -> dict[str, int]:
        return dict(zip(self.nominal, self.balancer.shares(readers), strict=True))

    def rebalance(self) -> str:
        return self.balancer.rebalance()

    def new_state(self) -> DataState:
        kind = DataState if self._lane_source is None else LaneState
        return kind([*self.nominal], {}, getattr(self._source, "fingerprint", ""))

    @property
    def reports(self) -> list[float]:
        return [] if self._lane_source is None else self._lane_source.reports

    def attach(self, state: DataState) -> None:
        self.length.warn_of_other_data(state)
        with self._fabric.busy(self._config.fabric.load_timeout_s, loading=True):  # may sort each dataset
            state.attach(
                self._source, self.nominal, self.progress.step, finishes_data=self.length.finishes_data
            )
        self.length.start(state)

    def count_step(self, state: DataState) -> None:
        state.add_planned(self.nominal if self.length.finishes_data else self.shares(None))

    def skip_batches(self, state: DataState) -> bool:
        is_due = state.apply_skips(self.progress.step, self.nominal)
        if is_due:
            self.length.report_skip(state.skips[-1])
        return is_due

    def update_length(self, state: DataState, *, can_end: bool) -> None:
        self.length.update(state, can_end=can_end)

    def count(self, assignment: DataAssignment) -> int:
        """Return the number of samples that this cluster processes in the current step."""
        if self._config.mode.splits_batch:
            return assignment.shares[self._fabric.cluster]
        return sum(assignment.shares)

    def read(self, assignment: DataAssignment, ranges: Ranges) -> list[Any]:
        """Return this rank's micro-batches of the current step."""
        source = self._source
        state = assignment.state
        if source is None:
            raise RuntimeError("the step has no batches to read; pass data= to FleetManager.prepare()")
        if self._lane_source is not None:
            assert isinstance(state, LaneState)
            batches = self._lane_source.read_lanes(state.ledger, ranges)
            assignment.after_read()
            return batches
        if state.order is None:
            splits_batch = self._config.mode.splits_batch
            start = self.progress.consumed if splits_batch else sum(state.ledger.read.values())
            # A placeholder batch may exceed a share of 0.
            count = max(self.count(assignment), *(end for _, end in ranges))
            return source.read(start, count, ranges)
        assert isinstance(source, RestorableSource)
        by_cluster = state.ledger.next_indices()
        own = by_cluster[self._name]
        if not self._config.mode.splits_batch:
            own = [index for indices in by_cluster.values() for index in indices]
        placeholder = state.order.offset(self._name) if state.ledger.site_local else 0
        return source.read_shared(StepSamples(state.order, by_cluster, own or [placeholder]), ranges)
