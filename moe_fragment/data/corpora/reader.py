"""Reads the samples that the ledger assigns to a cluster, tokenizes ahead, and reports what it learns about lanes.

What a report says depends only on the ledger, never on how far the background threads have come. A run therefore
repeats exactly, also across a resume.
"""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field

import numpy as np
import psutil

from moe_fragment.data.corpora.encoding import Tokens
from moe_fragment.data.corpora.lane_reader import BLOCK_CHARACTERS, LaneReader
from moe_fragment.data.corpora.source import Corpus
from moe_fragment.data.corpora.storage import retrying_until
from moe_fragment.data.lane_pool import Cursor, Lane, LaneKey, LanePool, LaneReport
from moe_fragment.data.lane_state import LaneLedger
from moe_fragment.data.sample_pool import Interval
from moe_fragment.schema import ConfigError

log = logging.getLogger(__name__)

_MAX_TOKENIZER_THREADS = 16
_REMOTE_THREADS = 16
_PREFETCHED_STEPS = 2
_CHARACTERS_PER_TOKEN = 4


@dataclass
class _Work:
    """What one step asks of one lane."""

    key: LaneKey
    lane: Lane
    spans: list[tuple[int, int, int]] = field(default_factory=list)
    """The (row in the batch, position in the lane, count) of the samples to read."""
    next_position: int = 0
    per_step: float = 0.0
    """The mean number of samples that the owner takes from the lane in a step."""

    @property
    def prefetched(self) -> int:
        """The number of sequences to keep ready."""
        return math.ceil(_PREFETCHED_STEPS * self.per_step) + 1 if self.per_step else 0

    def locate(self, position: int) -> tuple[int, int]:
        """Return the epoch of a position, and its place in that epoch."""
        return divmod(position, self.lane.length) if self.lane.is_exact else (0, position)


class CorpusReader:
    """Reads for one cluster. Only one thread may call it.

    Args:
        corpora: the sources that the cluster can read, by name.
        horizon_steps: the most steps that may pass until the fleet has adopted a report.
    """

    def __init__(self, corpora: Mapping[str, Corpus], horizon_steps: int) -> None:
        self._corpora = corpora
        self._horizon_steps = horizon_steps
        self._lanes: dict[tuple[str, int], LaneReader] = {}
        threads = min(_MAX_TOKENIZER_THREADS, psutil.cpu_count() or 1)
        if any(corpus.files.is_remote for corpus in corpora.values()):
            threads = _REMOTE_THREADS
        self._threads = ThreadPoolExecutor(threads, "corpus")
        self._closed = threading.Event()
        self._prefetching: list[Future[None]] = []
        self._width = next((corpus.width for corpus in corpora.values()), 0)

    def read(
        self, ledger: LaneLedger, clusters: Collection[str], intervals: Sequence[Interval]
    ) -> tuple[Tokens, list[LaneReport]]:
        """Return the sequences of `intervals`, and reports in order of urgency. `clusters` are those it reads for.

        Raises:
            ConfigError: a file is unreadable.
        """
        for future in self._prefetching:
            future.cancel()
        pool = ledger.lanes
        works = self._plan(ledger, clusters, intervals)
        readers = [self._reader(pool, work.key) for work in works]
        for reader in set(self._lanes.values()) - set(readers):
            reader.close()
        rows = np.empty((sum(end - start for start, end in intervals), self._width), np.int32)
        needed = ledger.first_needed()

        def serve(reader: LaneReader, work: _Work) -> LaneReport | None:
            with retrying_until(self._closed):
                return self._serve(reader, work, rows, needed.get(work.key, work.lane.first_unread))

        futures = [
            self._threads.submit(serve, reader, work)
            for reader, work in zip(readers, works, strict=True)
            if work.spans or (work.lane.frontier and not work.lane.is_exact) or work.key in needed
        ]
        reports = [report for future in futures if (report := future.result())]
        reports.sort(
            key=lambda report: (
                pool.lane(report.key).is_exact,
                not report.is_exact,
                pool.lane(report.key).cursor,
            )
        )
        self._prefetching = [
            self._threads.submit(_prefetch, reader, *work.locate(work.next_position), count, work.lane.cursor)
            for reader, work in zip(readers, works, strict=True)
            if (count := work.prefetched) and not reader.holds(*work.locate(work.next_position), count)
        ]
        return rows, reports

    def wait_for_prefetch(self) -> None:
        """Return once the background threads have prepared the next steps."""
        wait(self._prefetching)

    def close(self) -> None:
        """Stop tokenizing ahead, and stop repeating failed requests."""
        self._closed.set()
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _reader(self, pool: LanePool, key: LaneKey) -> LaneReader:
        name = pool.sources[key.source].name
        if (name, key.lane) not in self._lanes:
            self._lanes[name, key.lane] = self._corpora[name].open_lane(key.lane)
        return self._lanes[name, key.lane]

    def _plan(
        self, ledger: LaneLedger, clusters: Collection[str], intervals: Sequence[Interval]
    ) -> list[_Work]:
        pool = ledger.lanes
        works: dict[LaneKey, _Work] = {}
        rates = pool.rates({name: ledger.shares.get(name, 0) for name in clusters})
        for number, source in enumerate(pool.sources):
            unread = source.unread(source.epoch + 1) if rates[number] else ()
            owned = {
                index: count
                for index, count in enumerate(unread)
                if count and source.lanes[index].owner in clusters
            }
            total = sum(owned.values())
            for index, count in owned.items():
                key = LaneKey(number, index)
                lane = source.lanes[index]
                works[key] = _Work(key, lane, [], lane.first_unread, rates[number] * count / total)
        row = 0
        for start, end in intervals:
            key = LaneKey.of(start)
            work = works.setdefault(key, _Work(key, pool.lane(key)))
            work.spans.append((row, start - key.first_sample, end - start))
            work.next_position = end - key.first_sample
            row += end - start
        return [*works.values()]

    def _serve(self, reader: LaneReader, work: _Work, rows: Tokens, first_needed: int) -> LaneReport | None:
        """Fill the lane's rows of the batch, and return what the fleet does not know about it yet."""
        lane = work.lane
        for row, position, count in work.spans:
            rows[row : row + count] = reader.read(*work.locate(position), count, lane.cursor)
        start = work.spans[-1][1] if work.spans else work.next_position

        def look_ahead(end: int) -> int | None:
            return None if lane.is_exact else reader.prefetch(0, start, end - start, lane.cursor)

        look_ahead(work.next_position + 1)
        cursor = reader.find_cursor(*work.locate(min(first_needed, lane.first_unread)), lane.cursor)
        length = lane.length
        if not lane.is_exact:
            length = (cursor != lane.cursor and reader.estimate_length(cursor)) or length
            known = work.next_position + self._lookahead(work, length)
            if (counted := look_ahead(known)) is not None:
                return LaneReport(work.key, counted, True, cursor)
            length = max(length, known)
        is_news = (length, cursor) != (lane.length, lane.cursor)
        return LaneReport(work.key, length, lane.is_exact, cursor) if is_news else None

    def _lookahead(self, work: _Work, length: int) -> int:
        """Return how many further sequences to tokenize now, so that the lane's end is known before it is reached."""
        margin = BLOCK_CHARACTERS // (2 * _CHARACTERS_PER_TOKEN * self._width) + 2
        per_step = max(work.per_step, sum(count for _, _, count in work.spans))
        reach = math.ceil(2 * self._horizon_steps * per_step) + margin
        return 2 * reach if length - work.next_position <= reach else 1


def _prefetch(reader: LaneReader, epoch: int, first: int, count: int, hint: Cursor) -> None:
    """A failed request is not repeated here, where it would hold up the step that needs the lane."""
    at_once = threading.Event()
    at_once.set()
    try:
        with retrying_until(at_once):
            reader.prefetch(epoch, first, count, hint)
    except ConfigError as error:
        log.debug("%s; reading is tried again when training needs this text", error)
