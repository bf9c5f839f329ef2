"""The fleet's record of which samples are in the model, and the assignment of the remaining ones to clusters.

A sample is in the pool, pending, or merged. A step takes samples from the pool and makes them *pending* on a cluster.
They are merged once all replicated weights contain that step. If the cluster is lost or its update is discarded before
then, they return to the pool, and the remaining clusters train on them next.

Every cluster keeps its own copy of the ledger. The copies stay equal without further messages, because each change
depends only on the result of a vote or a rendezvous. Only a cluster itself knows which of its local steps it has
skipped, so it sends a `LocalSteps` with the votes of each outer step.

Site-local samples never enter the pool. A cluster rereads those that were not merged. Without any shared data there is
no pool at all, and each cluster reads its own partition.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from moe_fragment.data.sample_pool import Interval, SamplePool, count_samples
from moe_fragment.data.site_local import SiteLocalData


class PendingStep(NamedTuple):
    """One cluster's samples in a step."""

    number: int
    """The step, counted from 1. Under asynchronous sync, the cluster's position after it; see `AsyncPlan`."""
    intervals: list[Interval]
    site_local: int = 0
    """The number of site-local samples beside `intervals`, in a mixture that has both kinds."""


@dataclass
class LocalSteps:
    """What a cluster's own weights contain of its pending steps."""

    last_applied: int = 0
    """The last step that the optimizer applied. The samples of later steps are not in the weights."""
    skipped: int = 0
    """The number of samples in skipped steps before `last_applied` that the ledger has not counted yet."""
    trailing: int = 0
    """The number of samples in the skipped steps after `last_applied`."""

    def record(self, step: int, samples: int, *, is_applied: bool) -> None:
        """Record a step. If the cluster recovers from non-finite gradients on its own, their samples are given up."""
        if is_applied:
            self.last_applied = step
            self.skipped += self.trailing
            self.trailing = 0
        else:
            self.trailing += samples


@dataclass(frozen=True)
class OuterStepResult:
    """What the fleet has agreed on in the outer steps that follow one training step."""

    captured: Mapping[str, int]
    """For each part of the weights that was merged, the last training step that its update contains."""
    contributors: Collection[str]
    """The clusters whose update is in all of those parts."""
    discarded: Collection[str]
    """The clusters that are absent or have been reset to the global weights."""
    reports: Mapping[str, LocalSteps]
    """What each cluster that voted has reported."""
    earlier: Mapping[str, int] = field(default_factory=dict)
    """Each cluster's last training step that all weights contain, whatever became of the last outer step."""


@dataclass
class DataLedger:
    """Assigns samples to clusters, so that the model is trained on each exactly once. Clusters are given by name."""

    pool: SamplePool | None = None
    """The unassigned samples, or None if clusters cannot read each other's data."""
    read: dict[str, int] = field(default_factory=dict)
    """Each cluster's number of merged and pending samples. Without a pool, this is its position in its partition."""
    shares: dict[str, int] = field(default_factory=dict)
    """The number of samples that each cluster reads in the next step, in topology order. 0 for an absent cluster."""
    pending: dict[str, list[PendingStep]] = field(default_factory=dict)
    captured: dict[str, int] = field(default_factory=dict)
    """The last merged training step of each part of the weights that is synchronized separately."""
    skipped: dict[str, int] = field(default_factory=dict)
    """Each cluster's number of samples that were given up: in skipped steps, or at the user's request."""
    end: int | None = None
    """The run lasts until the samples below this index are assigned. None for a fixed number of steps."""
    remaining_at_end: int | None = None
    """The value of `remaining` after the latest final sync."""
    suspects: list[str] = field(default_factory=list)
    """The clusters that skipped their last steps before that sync. Other clusters get those samples next."""
    site_local: SiteLocalData | None = None
    """Set if the pool holds only the shared samples of a mixture. `end` then counts both kinds."""

    @property
    def is_shared(self) -> bool:
        """Whether clusters can take over each other's samples."""
        return self.pool is not None

    @property
    def remaining(self) -> int:
        """The number of samples that must still be assigned before the run may end."""
        return self._remaining_shared + sum(self.unread_site_local.values())

    @property
    def unread_site_local(self) -> dict[str, int]:
        """The number of site-local samples that each present cluster must still read beside the pool."""
        if self.site_local is None or self.end is None:
            return {}
        return {
            name: count for name, count in self.site_local.unread(self.end).items() if self.shares.get(name)
        }

    @property
    def remaining_steps(self) -> int:
        """The number of steps that the remaining samples take at the current shares."""
        steps = [-(-count // self.shares[name]) for name, count in self.unread_site_local.items()]
        return max([-(-self.remaining // max(1, sum(self.shares.values()))), *steps])

    @property
    def _remaining_shared(self) -> int:
        if self.pool is None or self.end is None:
            return 0
        return self.pool.count_below(self.site_local.count_shared(self.end) if self.site_local else self.end)

    @property
    def merged(self) -> dict[str, int]:
        """Each cluster's number of samples that are not pending."""
        return {name: read - _count_pending(self.pending.get(name, ())) for name, read in self.read.items()}

    def next_step(self) -> dict[str, PendingStep]:
        """Return each cluster's samples in the next step. This changes nothing, so a failed step can be retried."""
        site_local = self._next_site_local()
        has_end = self.pool is not None and self.end is not None
        available = self._remaining_shared if has_end else sum(self.shares.values())
        samples = {}
        skip = 0
        for name in sorted(self.shares, key=self.suspects.__contains__):
            count = min(self.shares[name] - site_local.get(name, 0), available - skip)
            if self.pool is None:
                start = self.read.get(name, 0)
                intervals = [[start, start + count]]
            else:
                intervals = self.pool.peek(count, skip=skip)
            samples[name] = PendingStep(0, intervals, site_local.get(name, 0))
            skip += count
        return samples

    def next_counts(self) -> dict[str, int]:
        """Return the size of each cluster's next batch. It is the cluster's share, unless its data has run out."""
        samples = self.next_step()
        return {name: _count_pending([samples[name]]) for name in self.shares}

    def next_indices(self) -> dict[str, list[int]]:
        """Return each cluster's samples in the next step, as indices into the shared order."""
        indices = {}
        for name, samples in self.next_step().items():
            if self.site_local is None:
                indices[name] = [index for start, end in samples.intervals for index in range(start, end)]
            else:
                indices[name] = self.site_local.full_indices(name, samples.intervals, samples.site_local)
        return indices

    def record_step(self, number: int | Mapping[str, int]) -> None:
        """Make the result of `next_step` pending, under one `number` or one per cluster. Not for a retried step."""
        for name, samples in self.next_step().items():
            if count := _count_pending([samples]):
                own_number = number if isinstance(number, int) else number[name]
                self.pending.setdefault(name, []).append(samples._replace(number=own_number))
                self.read[name] = self.read.get(name, 0) + count
                self._take(name, count - samples.site_local, samples.site_local)

    def skip_batch(self, shares: Mapping[str, int]) -> int:
        """Give up the samples that a step with these shares would read next, and return their number."""
        saved_shares = self.shares
        saved_pending = self.pending
        before = sum(self.skipped.values())
        self.shares = dict(shares)
        self.pending = {}
        if self.end is None or self.remaining_steps > 1:  # The step that is about to run needs a batch.
            self.record_step(0)
            self.give_up_pending()
        self.shares = saved_shares
        self.pending = saved_pending
        return sum(self.skipped.values()) - before

    def record_reports(self, reports: Iterable[Sequence[float]]) -> None:
        """Adopt what each cluster's reader has found out about the data. Only corpora have such reports."""

    def record_gradient_step(self, step: int, readers: Collection[str]) -> None:
        """Merge a step whose gradients all clusters have applied, and settle the skipped steps before it.

        If a cluster has left since those, it may have caused them, so their samples are trained again.
        """
        has_lost_reader = any(name not in readers for name in self.pending)
        for name, steps in [*self.pending.items()]:
            earlier = [entry for entry in steps if entry.number < step]
            if has_lost_reader and (self.is_shared or name not in readers):
                self._return_samples(name, earlier)
            else:
                self.give_up(name, _count_pending(earlier))
        self.pending = {}

    def record_outer_step(
        self, result: OuterStepResult, *, is_final: bool = False, keeps_trailing: bool = False
    ) -> None:
        """Merge the pending samples that all weights now contain, and return those that no cluster's weights do.

        With `keeps_trailing`, a cluster's latest skipped steps stay pending until it recovers or is discarded. If every
        step is followed by an outer step, a batch whose gradient is never finite would otherwise return forever.
        The steps that a cluster passes over while it catches up are not skipped steps, so their samples always return.
        """
        self.captured |= result.captured
        merged_step = min(self.captured.values(), default=0)
        for name, report in result.reports.items():
            if not (keeps_trailing and report.trailing):
                self.release(name, after=report.last_applied)
            if name in result.contributors or name not in result.discarded:
                self.give_up(name, report.skipped)
        applied = {name: report.last_applied for name, report in result.reports.items()}
        for steps in (result.earlier, dict.fromkeys(result.contributors, merged_step)):
            self.merge({name: min(step, applied.get(name, step)) for name, step in steps.items()})
        self.release_all(result.discarded)
        if is_final:
            self.stop_if_stalled(result.reports)

    def merge(self, numbers: Mapping[str, int]) -> None:
        """Merge each cluster's pending steps up to its entry in `numbers`."""
        for name, number in numbers.items():
            self._keep_pending(name, [entry for entry in self.pending.get(name, ()) if entry.number > number])

    def restart(self, survivors: Mapping[str, LocalSteps]) -> None:
        """Continue from a checkpoint. `survivors` are the clusters that have restored their own local weights.

        Several skipped steps in a row point to a fault of the machines, which the restart may have cured.
        """
        self.release_all([name for name in self.pending if name not in survivors])
        for name, local in survivors.items():
            if sum(entry.number > local.last_applied for entry in self.pending.get(name, ())) > 1:
                self.release(name, after=local.last_applied)
                local.trailing = 0

    def admit(self, running: Collection[str]) -> None:
        """Prepare for clusters that join the `running` ones. They start from the global weights."""
        self.release_all([name for name in self.pending if name not in running])

    def release(self, cluster: str, *, after: int = -1) -> None:
        """Return the samples of a cluster's pending steps, or only of those that follow the step `after`."""
        steps = self.pending.get(cluster, [])
        self._return_samples(cluster, [entry for entry in steps if entry.number > after])
        self._keep_pending(cluster, [entry for entry in steps if entry.number <= after])

    def release_all(self, clusters: Iterable[str]) -> None:
        """Return all pending samples of clusters that have lost their local progress."""
        for name in clusters:
            self.release(name)

    def give_up_pending(self) -> None:
        """Give up all pending samples. Under gradient sync, those at the end of a run belong to skipped steps."""
        for name, steps in self.pending.items():
            self.give_up(name, _count_pending(steps))
        self.pending = {}

    def checksum(self) -> int:
        """Return a hash of the next assignment, with which clusters compare their copies."""
        return zlib.crc32(repr((sorted(self.read.items()), self.next_step())).encode())

    def give_up(self, cluster: str, samples: int) -> None:
        """Count samples that a cluster has been given, and that the model is not trained on."""
        if samples:
            self.skipped[cluster] = self.skipped.get(cluster, 0) + samples

    def stop_if_stalled(self, reports: Mapping[str, LocalSteps]) -> None:
        """Give up the remaining samples if their steps were skipped before two final syncs in a row."""
        remaining = self.remaining
        self.suspects = [name for name, report in reports.items() if report.trailing and remaining]
        if self.is_shared and remaining == self.remaining_at_end:
            for name in self.suspects:
                self._give_up_next(name, reports[name].trailing)
        self.remaining_at_end = self.remaining

    def _give_up_next(self, cluster: str, count: int) -> None:
        site_local = min(self.unread_site_local.get(cluster, 0), count)
        shared = min(self._remaining_shared, count - site_local)
        self._take(cluster, shared, site_local)
        self.read[cluster] = self.read.get(cluster, 0) + shared + site_local
        self.give_up(cluster, shared + site_local)

    def _next_site_local(self) -> dict[str, int]:
        """Return how many site-local samples each cluster reads next, so that they keep pace with the shared ones."""
        if self.site_local is None or self.pool is None:
            return {}
        due = self.site_local.due(self.pool.frontier - count_samples(self.pool.returned))
        if self.end is None:
            return {name: min(share, due[name]) for name, share in self.shares.items()}
        unread = self.unread_site_local
        later_steps = self.remaining_steps - 1
        limits = {name: min(self.shares[name], count) for name, count in unread.items()}
        counts = {
            name: min(limit, max(due[name], unread[name] - later_steps * self.shares[name]))
            for name, limit in limits.items()
        }
        vacant = sum(self.shares.values()) - sum(counts.values()) - self._remaining_shared
        for name, limit in limits.items():
            extra = max(0, min(vacant, limit - counts[name]))
            counts[name] += extra
            vacant -= extra
        return counts

    def _take(self, cluster: str, shared: int, site_local: int) -> None:
        if self.pool is not None:
            self.pool.take(shared)
        if self.site_local is not None:
            self.site_local.pass_over({cluster: site_local})

    def _return_samples(self, cluster: str, steps: list[PendingStep]) -> None:
        if not steps:
            return
        self.read[cluster] -= _count_pending(steps)
        self._put(interval for entry in steps for interval in entry.intervals)
        if self.site_local is not None:
            self.site_local.read[cluster] -= sum(entry.site_local for entry in steps)

    def _put(self, intervals: Iterable[Interval]) -> None:
        if self.pool is not None:
            self.pool.put(intervals)

    def _keep_pending(self, cluster: str, steps: list[PendingStep]) -> None:
        if steps:
            self.pending[cluster] = steps
        else:
            self.pending.pop(cluster, None)


def _count_pending(steps: Iterable[PendingStep]) -> int:
    return sum(count_samples(entry.intervals) + entry.site_local for entry in steps)
