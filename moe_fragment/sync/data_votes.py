"""Exchanges what the data ledger needs to know about an outer step, as extra numbers in that step's votes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from moe_fragment.data.ledger import LocalSteps, OuterStepResult
from moe_fragment.sync.replicas import ReplicaLayout
from moe_fragment.sync.report import SyncReport


def part_name(fragment: int, *, experts: bool) -> str:
    """Return the ledger's name for a part of the weights that is merged separately."""
    return f"{'experts' if experts else 'trunk'} {fragment}"


TRUNK_PART = part_name(0, experts=False)


@dataclass(frozen=True)
class _Report:
    """What a cluster attaches to its votes after training step `step`. `checksum` is that of its ledger."""

    step: int
    checksum: int
    local: LocalSteps
    reader: list[float]
    """See `DataPlan.reports`."""


class DataVotes:
    """Attaches a cluster's `LocalSteps` to its votes, and reads those of all clusters. Not collective.

    `parts` names the parts of the weights that are merged separately.
    """

    def __init__(self, layout: ReplicaLayout, parts: Sequence[str], reader: Sequence[float] = ()) -> None:
        self._fabric = layout.fabric
        self._expert_holders = {
            cluster for group in layout.groups if group.experts for cluster in group.among
        }
        self._parts = parts
        self.attach(-1, 0, LocalSteps(), reader)

    def attach(self, step: int, checksum: int, local: LocalSteps, reader: Sequence[float] = ()) -> None:
        """Set the report to send from now on, and forget those that were received."""
        self._fabric.attachment = _Report(step, checksum, replace(local), [*reader])
        self._fabric.attachments.clear()

    @property
    def readers(self) -> list[int]:
        """The clusters that took part in the last vote and have the current weights."""
        fabric = self._fabric
        return [cluster for cluster in fabric.last_voters if cluster not in fabric.catching_up]

    def checksums(self, step: int) -> dict[str, int]:
        """Return the checksum of each cluster that has voted after `step`. Empty if no vote has succeeded."""
        return {name: report.checksum for name, report in self._received(step).items()}

    def reader_reports(self, step: int) -> list[list[float]]:
        """Return the `DataPlan.reports` of each cluster that has voted after `step`."""
        return [report.reader for report in self._received(step).values()]

    def result(self, step: int, syncs: Sequence[SyncReport]) -> OuterStepResult:
        """Summarize the outer steps that followed `step`."""
        fabric = self._fabric
        captured = {}
        contributors = set(fabric.all_clusters)
        for part in self._parts:
            reports = [sync for sync in syncs if part_name(sync.fragment, experts=sync.experts) == part]
            merged = [sync for sync in reports if sync.outcome == "merged"]
            if merged and reports[-1].outcome != "failed":
                captured[part] = merged[-1].captured or step
                merged = [sync for sync in merged if sync.captured == merged[-1].captured]
                holders = self._expert_holders if merged[0].experts else set(fabric.all_clusters)
                contributors -= holders.difference(*(sync.contributors for sync in merged))
        absent = set(fabric.all_clusters) - set(fabric.last_voters)
        poisoned = {cluster for sync in syncs for cluster in sync.poisoned}
        return OuterStepResult(
            captured,
            contributors=[fabric.names[cluster] for cluster in sorted(contributors - poisoned) if captured],
            discarded=[fabric.names[cluster] for cluster in sorted(absent | poisoned)],
            reports={name: report.local for name, report in self._received(step).items()},
            earlier=self._merged_earlier(step, syncs),
        )

    def _merged_earlier(self, step: int, syncs: Sequence[SyncReport]) -> dict[str, int]:
        """Return the last step of each cluster in an overlapped outer step that another one has followed at once."""
        if len(self._parts) > 1:
            return {}
        return {
            self._fabric.names[cluster]: sync.captured or step
            for sync in syncs[:-1]
            for cluster in sync.contributors
        }

    def _received(self, step: int) -> dict[str, _Report]:
        reports = sorted(self._fabric.attachments.items())
        return {self._fabric.names[cluster]: report for cluster, report in reports if report.step == step}
