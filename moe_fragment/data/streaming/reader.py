"""Read a token stream by sequence number, while a thread downloads and tokenizes ahead."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Generator

import numpy as np
import numpy.typing as npt

from moe_fragment.data.streaming.index import Cursor, SeekIndex

log = logging.getLogger(__name__)

Tokens = npt.NDArray[np.int32]
Blocks = Generator[tuple[Tokens, Cursor]]
"""Yields consecutive arrays of sequences without end, each with the cursor that follows it."""
_CLOSE_S = 5.0


class StreamReader:
    """Gives random access to the sequences that `open_at(cursor)` yields. Consecutive reads are prefetched.

    `where` names the stream in messages. Only one thread may call the methods.
    """

    def __init__(self, open_at: Callable[[Cursor], Blocks], index: SeekIndex, where: str) -> None:
        self._open_at, self._index, self._where = open_at, index, where
        # While the prefetch thread runs, only that thread uses `_blocks` and `_end`.
        self._blocks: Blocks | None = None
        self._end = 0
        self._loaded: dict[int, Tokens] = {}
        self._thread: threading.Thread | None = None
        self._stop = threading.Event()

    def read(self, start: int, count: int) -> Tokens:
        """Return `count` sequences, beginning at sequence number `start`. `count` must be positive."""
        end = start + count
        if sum(map(len, self._slices(start, end))) < count:
            self._stop_prefetch(None)
        if sum(map(len, self._slices(start, end))) < count:
            self._seek(start)
            while self._end < end:
                self._load_block()
                self._evict_before(start)
        self._evict_before(start)
        if self._blocks is not None and not (self._thread and self._thread.is_alive()):
            self._stop.clear()
            self._thread = threading.Thread(
                target=self._prefetch, args=(end + count,), name="stream", daemon=True
            )
            self._thread.start()
        return np.concatenate(self._slices(start, end))

    def close(self) -> None:
        """Stop prefetching and close the files. A stalled download is abandoned."""
        self._stop_prefetch(_CLOSE_S)
        if not (self._thread and self._thread.is_alive()):
            self._close_files()

    def _slices(self, start: int, end: int) -> list[Tokens]:
        loaded = self._loaded.copy()  # the prefetch thread may add a block
        return [rows[max(0, start - first) : end - first] for first, rows in loaded.items() if first < end]

    def _evict_before(self, start: int) -> None:
        for first, rows in self._loaded.copy().items():
            if first + len(rows) <= start:
                del self._loaded[first]

    def _seek(self, start: int) -> None:
        if self._blocks is not None and min(self._loaded, default=self._end) <= start <= self._end:
            return
        self._close_files()
        self._loaded.clear()
        cursor = self._index.find(start)
        self._blocks, self._end = self._open_at(cursor), cursor.sequence
        self._load_block()
        if self._end < start:
            log.warning(
                "%s: the seek index has no entry for sequence %d, so the %d sequences before it are read again and "
                "skipped; to avoid this delay, keep the run directory on persistent storage",
                self._where,
                start,
                start - cursor.sequence,
            )

    def _load_block(self) -> None:
        assert self._blocks is not None
        try:
            rows, following = next(self._blocks)
        except BaseException:
            self._close_files()  # A generator that has raised cannot continue.
            raise
        self._index.add(following)
        self._loaded[self._end], self._end = rows, following.sequence

    def _prefetch(self, end: int) -> None:
        """Load the sequences before `end`, and one more block."""
        try:
            while max(self._loaded.copy()) < end and not self._stop.is_set():
                self._load_block()
        except Exception as error:
            log.warning("%s; reading is tried again when training needs this data", error)

    def _stop_prefetch(self, timeout_s: float | None) -> None:
        self._stop.set()
        if self._thread is not None:
            self._thread.join(timeout_s)

    def _close_files(self) -> None:
        if self._blocks is not None:
            self._blocks.close()
            self._blocks = None
