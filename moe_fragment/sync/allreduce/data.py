"""Under a gradient all-reduce, a step's samples are merged as soon as the step is applied."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from moe_fragment.data.ledger import LocalSteps
from moe_fragment.fabric import Fabric
from moe_fragment.sync.data_assignment import DataAssignment, DataPlan
from moe_fragment.sync.report import SyncReport


class AllReduceData(DataAssignment):
    """The data assignment of a fleet whose replicas are always equal."""

    def __init__(self, fabric: Fabric, plan: DataPlan, *, lockstep: bool) -> None:
        super().__init__(fabric, plan, lockstep=lockstep)
        self._attach_reports(-1)

    def after_read(self) -> None:
        self._attach_reports(self._progress.step + 1)

    def _attach_reports(self, step: int) -> None:
        reports = self._plan.reports
        self._fabric.attachment = [step, *reports] if reports else None
        self._fabric.attachments.clear()

    def record_step(self, contributors: Collection[int], *, is_applied: bool) -> None:
        step = self._progress.step
        ledger = self.state.ledger
        self._mark_pending(contributors, is_applied=is_applied)
        received = (numbers for _, numbers in sorted(self._fabric.attachments.items()))
        ledger.record_reports(numbers[1:] for numbers in received if numbers and numbers[0] == step)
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
