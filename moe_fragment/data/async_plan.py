"""Drives the data ledger for clusters that train at their own speeds.

Such clusters meet only when the fleet starts or changes. They then agree on a *plan*, from which each can compute every
cluster's samples in every later step. The steps are assigned in order, whichever cluster is ahead.

A cluster's *position* counts the samples that it has been given. It sends that number with each update, and the
parameter server returns the latest ones that it has merged. Unlike a step number, it never decreases when a cluster
rejoins, so the ledger's pending steps are numbered by the position at which they end.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from moe_fragment.data.ledger import DataLedger, LocalSteps, PendingStep


@dataclass(frozen=True)
class MergedPositions:
    """How far the global weights contain each cluster's samples. Parts of the weights are merged separately."""

    in_all: Mapping[str, int]
    in_any: Mapping[str, int]


@dataclass
class AsyncPlan:
    """What the clusters have last agreed on, and how far this copy of the ledger has followed it."""

    number: int = 0
    """The number of agreements so far."""
    shares: dict[str, int] = field(default_factory=dict)
    """The batch share of every cluster, in topology order. 0 for an absent cluster."""
    starts: dict[str, int] = field(default_factory=dict)
    """The number of steps that each present cluster had completed."""
    last_step: int = 0
    step: int = 0
    """The last step whose samples have been assigned."""
    positions: dict[str, int] = field(default_factory=dict)
    """Each cluster's position after `step`."""
    reset_at: dict[str, int] = field(default_factory=dict)
    """The `number` of the latest agreement that has taken back each cluster's unmerged samples."""

    @staticmethod
    def from_positions(
        ledger: DataLedger, reports: Mapping[str, LocalSteps], merged: MergedPositions
    ) -> AsyncPlan:
        """Return a plan for clusters that have only read their own partitions so far, and reset `ledger` to it."""
        ledger.read = dict(merged.in_any)
        ledger.read |= {name: max(ledger.read[name], local.last_applied) for name, local in reports.items()}
        ledger.pending = {
            name: [PendingStep(position, [[merged.in_all[name], position]])]
            for name, position in ledger.read.items()
            if merged.in_all[name] < position
        }
        return AsyncPlan(positions=dict(ledger.read))

    def seek(self, ledger: DataLedger, step: int) -> None:
        """Assign the samples of all steps up to `step`, and set the ledger's shares for the step after it."""
        while True:
            ledger.shares = {
                name: share if self.starts.get(name, 0) <= self.step else 0
                for name, share in self.shares.items()
            }
            if self.step >= step:
                return
            self.step += 1
            for name, count in ledger.next_counts().items():
                self.positions[name] = self.positions.get(name, 0) + count
            ledger.record_step(self.positions)

    def keeps_progress(self, cluster: str, local: LocalSteps, number: int, merged: MergedPositions) -> bool:
        """Return whether a cluster's unmerged steps are still its own. It has last followed the plan `number`.

        A cluster's checkpoint may be older than those of its peers.
        """
        return number >= self.reset_at.get(cluster, 0) and local.last_applied >= merged.in_any[cluster]

    def settle(
        self, ledger: DataLedger, survivors: Mapping[str, LocalSteps], merged: MergedPositions
    ) -> None:
        """End this plan. Return all samples that are neither merged nor in the weights of the `survivors`."""
        reached = {**merged.in_any, **{name: local.last_applied for name, local in survivors.items()}}
        while self.step < self.last_step and any(
            self.positions.get(name, 0) < reached[name] for name, share in self.shares.items() if share
        ):
            self.seek(ledger, self.step + 1)
        self.number += 1
        for name, position in reached.items():
            if name in survivors:
                ledger.release(name, after=position)
                ledger.give_up(name, survivors[name].skipped)
            else:
                ledger.release(name, after=merged.in_all[name])
                self.reset_at[name] = self.number
        self.positions = reached
        ledger.merge(merged.in_all)

    def assign(
        self, ledger: DataLedger, shares: Mapping[str, int], starts: Mapping[str, int], least: int
    ) -> None:
        """Begin a new plan after `settle`. The run ends at step `least`, or later if the remaining samples need it."""
        self.shares = dict(shares)
        self.starts = dict(starts)
        self.step = min(starts.values())
        ledger.shares = self.shares
        # Clusters that are ahead have that many fewer steps left.
        samples = ledger.remaining + sum(shares[name] * start for name, start in starts.items())
        ends = [-(-samples // max(1, sum(shares.values())))]
        ends += [starts[name] - (-count // shares[name]) for name, count in ledger.unread_site_local.items()]
        self.last_step = max(least, *ends)
