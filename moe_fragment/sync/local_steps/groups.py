"""Runs the outer steps of several groups of replicated parameters: first the trunk, then the replicated experts.

Each group has its own transfer and votes. If a cluster were lost between two groups, its samples would be in only some
of the weights. They could then be neither skipped nor trained again without an error.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from moe_fragment.sync.local_steps.diloco import ParameterSync
from moe_fragment.sync.report import SyncReport


def run_in_turn(syncs: Sequence[ParameterSync], step: int, *, last: bool) -> Iterator[SyncReport]:
    """Run and apply each group's outer steps on their own. Collective over the fleet."""
    for index, sync in enumerate(syncs):
        yield from _labeled(sync.run_due(step, last=last, later=() if index else syncs[1:]), index)


def run_jointly(syncs: Sequence[ParameterSync], step: int, *, last: bool) -> Iterator[SyncReport]:
    """Apply the outer steps of all groups, or of none. Each group must be one fragment. Collective over the fleet."""
    failure = "the outer step of other parameters was interrupted"
    reports: list[SyncReport] = []
    try:
        for index, sync in enumerate(syncs):
            own = sync.run_due(step, last=last, later=() if index else syncs[1:], hold=True)
            reports += _labeled(own, index)
            if any(report.outcome == "failed" for report in own):
                failure = own[-1].reason
                break
        else:
            failure = "" if _have_same_clusters(syncs) else "a cluster left between the trunk and the experts"
    finally:  # a checkpoint may follow an exception, and must not contain a held step
        for index, sync in enumerate(syncs):
            reports += _labeled(sync.release(step, failure), index)
    yield from sorted(reports, key=lambda report: report.experts)


def _have_same_clusters(syncs: Sequence[ParameterSync]) -> bool:
    """Return whether each cluster of a held outer step is in all held steps whose parameters it has."""
    held = [(sync, sync.held_clusters) for sync in syncs if sync.held_clusters is not None]
    involved = {cluster for _, clusters in held for cluster in clusters}
    return all(involved.intersection(sync.among) == clusters for sync, clusters in held)


def _labeled(reports: Sequence[SyncReport], group: int) -> list[SyncReport]:
    return [replace(report, experts=group > 0) for report in reports]
