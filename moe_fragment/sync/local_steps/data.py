"""With local steps, a cluster's samples are merged once an outer step has covered all parts of its update."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from moe_fragment.data.ledger import LocalSteps
from moe_fragment.fabric import FleetError
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.data_votes import TRUNK_PART, DataVotes
from moe_fragment.sync.protocol import SyncStrategy
from moe_fragment.sync.report import SyncReport


class LocalStepsData(DataAssignment):
    """The data assignment of strategies with synchronous outer steps.

    Args:
        parts: the names of the parts of the weights that are merged separately.
        syncs_every_step: whether an outer step is scheduled after every training step.
        lags: whether each outer step is in flight until the next, so that the latest samples are rarely merged.
    """

    def __init__(
        self,
        sync: SyncStrategy,
        plan: DataPlan,
        parts: Sequence[str] = (TRUNK_PART,),
        *,
        syncs_every_step: bool = False,
        lags: bool = False,
    ) -> None:
        super().__init__(sync.layout.fabric, plan, lockstep=sync.lockstep)
        self._sync = sync
        self._parts = parts
        self._syncs_every_step = syncs_every_step
        self._lags = lags
        self._votes = DataVotes(sync.layout, parts, plan.reports)

    def record_step(self, contributors: Collection[int], *, is_applied: bool) -> None:
        self._mark_pending(contributors, is_applied=is_applied)
        self._publish(is_merged=False, can_end=True)

    def before_syncs(self) -> None:
        self._votes.attach(self._progress.step, self.state.ledger.checksum(), self._local, self._plan.reports)

    def record_syncs(self, syncs: Sequence[SyncReport], *, is_final: bool) -> None:
        progress = self._progress
        ledger = self.state.ledger
        is_merged = any(sync.outcome == "merged" for sync in syncs)
        checksums = self._votes.checksums(progress.step) if syncs else {}
        if checksums:
            if len(set(checksums.values())) > 1:
                raise FleetError(
                    f"after step {progress.step}, the clusters disagree on which samples each of them has read; "
                    "restart all clusters to resume"
                )
            ledger.record_reports(self._votes.reader_reports(progress.step))
            result = self._votes.result(progress.step, syncs)
            keeps_trailing = self._syncs_every_step and not is_final
            ledger.record_outer_step(result, is_final=is_final, keeps_trailing=keeps_trailing)
            trailing = self._local.trailing if keeps_trailing and self._name not in result.discarded else 0
            self._local = LocalSteps(last_applied=self._local.last_applied, trailing=trailing)
            ledger.shares = self._plan.shares(self._votes.readers)
        if is_final and self._sync.ended and self._has_ended():
            self.state.finish()
        is_behind = all(sync.captured != progress.step for sync in syncs)
        if is_merged and is_behind and self._lags:
            progress.merged_by = ledger.merged
            is_merged = False
        self._publish(is_merged=is_merged)
