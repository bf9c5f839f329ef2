"""The samples of a shared dataset that no cluster has been given yet.

All epochs form one endless *shared order*, and a sample is an index into it. An interval is `[start, end]` and excludes
its end. Intervals are lists, because checkpoints store them as JSON.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

Interval = list[int]


def count_samples(intervals: Iterable[Interval]) -> int:
    """Return the total length of `intervals`."""
    return sum(end - start for start, end in intervals)


@dataclass
class SamplePool:
    """An endless set of sample indices, from which the lowest are taken first."""

    frontier: int = 0
    """The index from which no sample has ever been taken."""
    returned: list[Interval] = field(default_factory=list)
    """The sorted, disjoint intervals below `frontier` that are available again."""

    def peek(self, count: int, *, skip: int = 0) -> list[Interval]:
        """Return the `count` samples that follow the first `skip`, without removing them."""
        found = []
        for start, end in (*self.returned, [self.frontier, self.frontier + skip + count]):
            if not count:
                break
            skipped = min(skip, end - start)
            skip -= skipped
            if size := min(count, end - start - skipped):
                found.append([start + skipped, start + skipped + size])
                count -= size
        return found

    def take(self, count: int) -> list[Interval]:
        """Remove the first `count` samples, and return them."""
        taken = self.peek(count)
        if taken:
            limit = taken[-1][1]
            self.returned = [[max(start, limit), end] for start, end in self.returned if end > limit]
            self.frontier = max(self.frontier, limit)
        return taken

    def put(self, intervals: Iterable[Interval]) -> None:
        """Make samples that were taken earlier available again."""
        joined: list[Interval] = []
        for start, end in sorted([*self.returned, *intervals]):
            if joined and joined[-1][1] == start:
                joined[-1][1] = end
            else:
                joined.append([start, end])
        if joined and joined[-1][1] == self.frontier:
            self.frontier = joined.pop()[0]
        self.returned = joined

    def count_below(self, limit: int) -> int:
        """Return how many samples in the pool have an index below `limit`."""
        intervals = (*self.returned, [self.frontier, limit])
        return sum(max(0, min(end, limit) - start) for start, end in intervals)


@dataclass
class SharedOrder:
    """Interleaves the clusters' partitions of the data into the shared order.

    A *partition* is the endless sequence of samples that one cluster reads in a run without failures. The shared order
    consists of such a run's global batches, so it does not change when a cluster is lost or changes its batch share.
    """

    widths: dict[str, int]
    """The number of samples that each partition contributes to a global batch, by the name of its cluster."""
    origins: dict[str, int]
    """The position in each partition at which the shared order begins."""

    def locate(self, index: int) -> tuple[str, int]:
        """Return the partition of the sample `index`, and its position in that partition."""
        batch, offset = divmod(index, sum(self.widths.values()))
        for name, width in self.widths.items():
            if offset < width:
                return name, self.origins.get(name, 0) + batch * width + offset
            offset -= width
        raise AssertionError("the offset exceeds the global batch")

    def spans(self, indices: Iterable[int]) -> list[tuple[str, int, int]]:
        """Return the samples `indices` as runs of consecutive positions: (partition, first position, count)."""
        spans: list[tuple[str, int, int]] = []
        for name, position in map(self.locate, indices):
            count = spans[-1][2] if spans else 0
            if spans and spans[-1] == (name, position - count, count):
                spans[-1] = (name, position - count, count + 1)
            else:
                spans.append((name, position, 1))
        return spans

    def intervals(self, partition: str, start: int, end: int) -> list[Interval]:
        """Return the indices of the samples at the positions from `start` to `end` of a partition."""
        width = self.widths[partition]
        if not width:
            return []
        origin = self.origins.get(partition, 0)
        position = max(0, start - origin)
        found = []
        while position < end - origin:
            batch, offset = divmod(position, width)
            size = min(width - offset, end - origin - position)
            first = batch * sum(self.widths.values()) + self.offset(partition) + offset
            found.append([first, first + size])
            position += size
        return found

    def pool_after(self, positions: Mapping[str, int]) -> SamplePool:
        """Return the pool that remains once each partition has been read up to its entry in `positions`."""
        batches = max(
            -(-(positions.get(name, 0) - self.origins.get(name, 0)) // width)
            for name, width in self.widths.items()
            if width
        )
        pool = SamplePool(max(0, batches) * sum(self.widths.values()))
        ends = self.positions_before(pool.frontier)
        pool.put(
            interval
            for name, end in ends.items()
            for interval in self.intervals(name, positions.get(name, 0), end)
        )
        return pool

    def first_unread(self, pool: SamplePool) -> dict[str, int]:
        """Return the position of each partition's first sample in `pool`."""
        positions = self.positions_before(pool.frontier)
        for start, end in reversed(pool.returned):
            starts = self.positions_before(start)
            ends = self.positions_before(end)
            positions |= {name: position for name, position in starts.items() if position < ends[name]}
        return positions

    def positions_before(self, index: int) -> dict[str, int]:
        """Return how far each partition has been read once all samples before `index` have."""
        batch, offset = divmod(index, sum(self.widths.values()))
        return {
            name: self.origins.get(name, 0) + batch * width + min(max(offset - self.offset(name), 0), width)
            for name, width in self.widths.items()
        }

    def offset(self, partition: str) -> int:
        """Return the index of a partition's first sample."""
        return sum([*self.widths.values()][: [*self.widths].index(partition)])
