"""Under a gradient all-reduce, a step's samples are merged as soon as the step is applied."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from moe_fragment.data.ledger import LocalSteps
from moe_fragment.sync.data_assignment import DataAssignment
from moe_fragment.sync.report import SyncReport


class AllReduceData(DataAssignment):
    """The data assignment of a fleet whose replicas are always equal."""

    def record_step(self, contributors: Collection[int], *, is_applied: bool) -> None:
        step = self._progress.step
        ledger = self.state.ledger
        self._mark_pending(contributors, is_applied=is_applied)
        if is_applied:
            ledger.record_gradient_step(step, [name for name, share in ledger.shares.items() if share])
            self._local = LocalSteps(last_applied=step)
        if self._has_ended():
            ledger.give_up_pending()
            self.state.finish()
        self._publish(is_merged=True, can_end=True)

    def record_syncs(self, syncs: Sequence[SyncReport], *, is_final: bool) -> None:
        if is_final and self._has_ended():
            self.state.finish()
        self._publish(is_merged=False)

    def _with_local_progress(self, members: Collection[int], newcomers: Collection[int]) -> list[str]:
        """Return no cluster, because only steps that were skipped are pending."""
        return []
