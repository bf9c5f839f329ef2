"""Reads short stretches of text from across a corpus, at places that hardly change when files are added.

Each file draws the times of a Poisson process whose rate is its size, from a hash of its name. The earliest events
select the stretches. A compressed file can be probed only at its beginning.
"""

from __future__ import annotations

import heapq
import itertools
import math
from collections.abc import Iterator, Sequence
from contextlib import closing
from typing import NamedTuple

import xxhash

from moe_fragment.data.corpora.documents import UNIT_BYTES, Document, Units
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.corpora.storage import StoredFile

PROBE_BYTES = 32 * UNIT_BYTES
_BATCH = 16
_GOLDEN_RATIO = 0.6180339887498949
_MAX_OPEN_FILES = 64


class Probe(NamedTuple):
    """The documents in a stretch of a file."""

    file: StoredFile
    offset_bytes: float
    documents: list[Document]
    stored_bytes: float


def probe(source: SourceFiles, files: Sequence[StoredFile], size_bytes: int = PROBE_BYTES) -> Iterator[Probe]:
    """Yield stretches of about `size_bytes` in random order, until they cover the files. Raises `ConfigError`."""
    probers: dict[int, _FileProber] = {}
    draws = _draw(files, size_bytes)
    while batch := [*itertools.islice(draws, _BATCH)]:
        for index in batch:
            # The most recently used come last.
            is_new = index not in probers
            probers[index] = _FileProber(source, files[index], size_bytes) if is_new else probers.pop(index)
        counts = {index: batch.count(index) for index in batch}
        results = source.map(lambda item: probers[item[0]].read(item[1]), counts.items())
        for prober in [*probers.values()][:-_MAX_OPEN_FILES]:
            prober.close()
        for index in counts:
            if probers[index].is_finished:
                del probers[index]
        yield from (each for probes in results for each in probes)


def _uniform(*key: object) -> float:
    return (xxhash.xxh3_64_intdigest(repr(key).encode()) + 1) / 2**64


def _draw(files: Sequence[StoredFile], size_bytes: int) -> Iterator[int]:
    """Yield the index of a file once for each of its stretches."""
    events = [
        (-math.log(_uniform(file.name, 0)) / file.size_bytes, index, 1) for index, file in enumerate(files)
    ]
    heapq.heapify(events)
    while events:
        time, index, drawn = heapq.heappop(events)
        yield index
        if (left_bytes := files[index].size_bytes - drawn * size_bytes) > 0:
            delay = -math.log(_uniform(files[index].name, drawn)) / left_bytes
            heapq.heappush(events, (time + delay, index, drawn + 1))


class _FileProber:
    """Reads the stretches of one file: spread over it if it can be cut, and otherwise one after the other."""

    def __init__(self, source: SourceFiles, file: StoredFile, size_bytes: int) -> None:
        self._source = source
        self._file = file
        self._size_bytes = size_bytes
        self._count = -(-file.size_bytes // size_bytes)
        self._drawn = 0
        self._stride = next(
            step
            for step in itertools.count(round(self._count * _GOLDEN_RATIO))
            if math.gcd(step, self._count) == 1
        )
        self._ranges: dict[int, _Range] = {}
        """The ranges that were begun, by their start."""

    @property
    def is_finished(self) -> bool:
        return self._drawn >= self._count

    def read(self, count: int) -> list[Probe]:
        reader = self._source.open(self._file) if self._count > 1 else None
        probes = []
        for _ in range(count):
            number = (int(_uniform(self._file.name) * self._count) + self._drawn * self._stride) % self._count
            self._drawn += 1
            offset = number * self._size_bytes
            start, stop = (
                reader.range_around(offset, offset + self._size_bytes)
                if reader
                else (0, self._file.size_bytes)
            )
            if start not in self._ranges:
                self._ranges[start] = _Range(self._source, self._file, start, stop)
            probes.append(self._ranges[start].read(self._size_bytes, is_last=self.is_finished))
        return probes

    def close(self) -> None:
        for each in self._ranges.values():
            each.close()


class _Range:
    """A range of a file that is read from its start, in several stretches."""

    def __init__(self, source: SourceFiles, file: StoredFile, start: int, stop: int) -> None:
        self._source = source
        self._file = file
        self._bounds = (start, stop)
        self._position = 0
        self._offset_bytes: float = start
        self._units: Units | None = None

    def read(self, size_bytes: int, *, is_last: bool) -> Probe:
        start, stop = self._bounds
        began = self._offset_bytes
        documents: list[Document] = []
        if began >= stop:
            return Probe(self._file, began, documents, 0)
        self._units = self._units or self._source.units(self._file, start, stop, self._position)
        self._offset_bytes = stop
        for unit in self._units:
            documents += unit.documents
            self._position = unit.position
            if began + size_bytes <= unit.offset_bytes < stop:
                self._offset_bytes = unit.offset_bytes
                break
        if is_last or self._offset_bytes >= stop:
            self.close()
        return Probe(self._file, began, documents, self._offset_bytes - began)

    def close(self) -> None:
        if self._units is not None:
            with closing(self._units):
                self._units = None
