"""Tells the shared samples of a mixture from the site-local ones, which only their own cluster can read.

The two kinds are numbered separately. The pool holds indices into the sequence of all shared samples, and each cluster
has a position in the sequence of its site-local samples. An absence then leaves no gaps in either. A *full index*
counts both kinds, as `SharedOrder` does.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache

from moe_fragment.data.sample_pool import Interval, SamplePool, SharedOrder

SHARED = "S"
SITE_LOCAL = "L"


@dataclass
class SiteLocalData:
    """The site-local samples of each partition, and how many of them have been read."""

    widths: dict[str, int]
    """See `SharedOrder.widths`."""
    patterns: dict[str, str]
    """The repeating sequence of `SHARED` and `SITE_LOCAL` in each partition. At least one sample is shared."""
    read: dict[str, int] = field(default_factory=dict)
    """Each cluster's position among its site-local samples."""

    @property
    def _order(self) -> SharedOrder:
        return SharedOrder(self.widths, {})

    def count_shared(self, full_index: int) -> int:
        """Return the number of shared samples before `full_index`."""
        positions = self._order.positions_before(full_index)
        return sum(self.count(name, position, SHARED) for name, position in positions.items())

    def count(self, partition: str, position: int, kind: str) -> int:
        """Return the number of samples of one kind before `position` in a partition."""
        pattern = self.patterns[partition]
        offsets = _offsets(pattern, kind)
        cycles, phase = divmod(position, len(pattern))
        return cycles * len(offsets) + bisect_left(offsets, phase)

    def unread(self, full_index: int) -> dict[str, int]:
        """Return each cluster's number of unread site-local samples before `full_index`."""
        return {
            name: max(0, self.count(name, position, SITE_LOCAL) - self.read.get(name, 0))
            for name, position in self._order.positions_before(full_index).items()
        }

    def due(self, shared: int) -> dict[str, int]:
        """Return how many site-local samples each cluster must read to keep pace with the shared sample `shared`."""
        return self.unread((self._batch_of(shared) + 1) * sum(self.widths.values()))

    def full_indices(self, cluster: str, shared: Iterable[Interval], site_local: int) -> list[int]:
        """Return the sorted full indices of the `shared` samples and of a cluster's next `site_local` ones."""
        indices = [index for start, end in shared for index in self._shared_indices(start, end)]
        first = self.read.get(cluster, 0)
        for number in range(first, first + site_local):
            position = self._position(cluster, number, SITE_LOCAL)
            indices.append(self._order.intervals(cluster, position, position + 1)[0][0])
        return sorted(indices)

    def to_shared(self, intervals: Iterable[Interval]) -> list[Interval]:
        """Return the shared samples in intervals of full indices."""
        converted = ([self.count_shared(start), self.count_shared(end)] for start, end in intervals)
        return [[start, end] for start, end in converted if start < end]

    def first_unread(self, pool: SamplePool) -> dict[str, int]:
        """Return one position per partition: as close to its site-local position as its shared samples allow."""
        numbers = self._count_shared_by_partition(pool.frontier)
        for start, end in reversed(pool.returned):
            ends = self._count_shared_by_partition(end)
            starts = self._count_shared_by_partition(start)
            numbers |= {name: number for name, number in starts.items() if number < ends[name]}
        return {name: self._closest_position(name, number) for name, number in numbers.items()}

    def pass_over(self, counts: Mapping[str, int]) -> None:
        """Move each cluster's position forward by its entry in `counts`."""
        for name, count in counts.items():
            self.read[name] = self.read.get(name, 0) + count

    def _closest_position(self, partition: str, shared: int) -> int:
        pattern = self.patterns[partition]
        if SITE_LOCAL not in pattern:
            return shared
        position = self._position(partition, self.read.get(partition, 0), SITE_LOCAL)
        if SHARED not in pattern:
            return position
        lowest = self._position(partition, shared - 1, SHARED) + 1 if shared else 0
        return min(max(position, lowest), self._position(partition, shared, SHARED))

    def _count_shared_by_partition(self, shared: int) -> dict[str, int]:
        (full_index,) = self._shared_indices(shared, shared + 1)
        positions = self._order.positions_before(full_index)
        return {name: self.count(name, position, SHARED) for name, position in positions.items()}

    def _position(self, partition: str, number: int, kind: str) -> int:
        """Return the position in a partition of its sample `number` of one kind."""
        pattern = self.patterns[partition]
        offsets = _offsets(pattern, kind)
        cycles, phase = divmod(number, len(offsets))
        return cycles * len(pattern) + offsets[phase]

    def _count_shared_in(self, batches: int) -> int:
        return sum(self.count(name, batches * width, SHARED) for name, width in self.widths.items())

    def _batch_of(self, shared: int) -> int:
        """Return the global batch that contains the shared sample `shared`."""
        limit = (shared + 1) * max(map(len, self.patterns.values()))
        return bisect_right(range(limit + 1), shared, key=self._count_shared_in) - 1

    def _shared_indices(self, start: int, end: int) -> list[int]:
        batch = self._batch_of(start)
        order = self._order

        def is_shared(full_index: int) -> bool:
            name, position = order.locate(full_index)
            return self.patterns[name][position % len(self.patterns[name])] == SHARED

        skipped = start - self._count_shared_in(batch)
        following = filter(is_shared, itertools.count(batch * sum(self.widths.values())))
        return [*itertools.islice(following, skipped, skipped + end - start)]


@lru_cache(maxsize=256)
def _offsets(pattern: str, kind: str) -> tuple[int, ...]:
    return tuple(offset for offset, each in enumerate(pattern) if each == kind)
