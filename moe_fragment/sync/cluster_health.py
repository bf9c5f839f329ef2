"""What a cluster knows about its own health, and how the clusters combine that with the norms of their updates."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from moe_fragment.sync.update_check import Exclusion, Fault, UpdateNorms, check_updates

SUSPECT_STEPS = 3
"""After this many non-finite steps in a row, the cause is no longer taken to be a single batch."""


@dataclass(frozen=True)
class HealthReport:
    """What a cluster says about itself in the vote on a step, or in the vote that precedes an outer step.

    Attributes:
        tokens: the number of tokens behind its update.
        fault: what the cluster itself knows to be wrong.
        earlier: see `Exclusion.earlier`.
        updates: the norms of the fragment that is synced, followed by those of the fragments that are synced next.
    """

    tokens: float
    fault: Fault
    earlier: int
    updates: Sequence[UpdateNorms] = ()


class ClusterHealth:
    """The evidence against this cluster. It must be equal on all its ranks. No method communicates.

    Attributes:
        learning_rate: the largest learning rate of the latest step; 0 if it is unknown.
        non_finite_steps: the number of consecutive steps that were skipped for their loss or gradients.
        fault: what is known to be wrong with the cluster's state, until that is restored.
        earlier: see `Exclusion.earlier`.
    """

    def __init__(self) -> None:
        self.learning_rate = 0.0
        self.non_finite_steps = 0
        self.fault = Fault.NONE
        self.earlier = 0

    @property
    def is_suspect(self) -> bool:
        """Whether so many steps in a row were skipped that the cluster itself may be the cause."""
        return self.non_finite_steps >= SUSPECT_STEPS

    def record_step(self, learning_rate: float, *, is_finite: bool) -> None:
        """Record a step that was applied or skipped."""
        self.learning_rate = learning_rate
        self.non_finite_steps = 0 if is_finite else self.non_finite_steps + 1

    def record_fault(self, fault: Fault) -> None:
        """Keep this cluster out of all outer steps until `record_restore`."""
        self.fault = max(self.fault, fault)

    def record_restore(self) -> None:
        """Record that the cluster has returned to the global weights, which cures all faults but `Fault.STATE`."""
        self.non_finite_steps = 0
        if self.fault != Fault.STATE:
            self.fault = Fault.NONE

    def report(self, tokens: float, updates: Sequence[UpdateNorms]) -> HealthReport:
        """Return this cluster's ballot for the vote that precedes an outer step."""
        fault = self.fault
        if not fault and self.is_suspect:
            fault = Fault.GRADIENTS
        return HealthReport(tokens, fault, self.earlier, updates)

    def record_verdict(self, cluster: int, exclusions: Iterable[Exclusion]) -> None:
        """Record whether the fleet has left out this cluster, whose index is `cluster`."""
        for exclusion in exclusions:
            if exclusion.cluster == cluster:
                self.record_fault(exclusion.fault)


def find_exclusions(
    reports: Mapping[int, HealthReport], holders: Sequence[Sequence[int]] = (), *, has_peers: bool = False
) -> list[Exclusion]:
    """Return the clusters to leave out, in ascending order.

    Args:
        reports: the report of each cluster that trains, by index.
        holders: for each of the reports' `updates`, the clusters that hold these parameters.
        has_peers: whether there are further clusters, which are assumed to be healthy.
    """
    trained = [cluster for cluster, report in reports.items() if report.tokens and not report.fault]
    # Gradients that are not finite anywhere say nothing about any one cluster.
    found = [
        Exclusion(cluster, report.fault)
        for cluster, report in reports.items()
        if report.fault and (report.fault != Fault.GRADIENTS or trained or has_peers)
    ]
    for index, among in enumerate(holders):
        updates = {cluster: report.updates[index] for cluster, report in reports.items() if cluster in among}
        found += check_updates(updates, trained)
    return [replace(each, earlier=reports[each.cluster].earlier) for each in worst_by_cluster(found)]


def worst_by_cluster(exclusions: Iterable[Exclusion]) -> list[Exclusion]:
    """Return each cluster's worst exclusion, in ascending order of the clusters."""
    ranked = sorted(exclusions, key=lambda each: (each.cluster, each.fault, bool(each.detail)))
    return [*{each.cluster: each for each in ranked}.values()]
