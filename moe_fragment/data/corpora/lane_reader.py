"""Turns one lane into a stream of sequences that can be read from any position.

In each epoch, the lane's pieces are read in a new order. Their documents are shuffled in blocks, tokenized,
concatenated, and cut into sequences. The last sequence is padded. A cursor names the start of a block.
"""

from __future__ import annotations

import threading
from bisect import bisect_right
from collections import deque
from collections.abc import Generator, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from moe_fragment.data.batch import EXAMPLE_START, PADDING
from moe_fragment.data.corpora.documents import Document
from moe_fragment.data.corpora.encoding import DocumentEncoder, Tokens, without_held_out
from moe_fragment.data.corpora.lanes import Piece, lane_bytes
from moe_fragment.data.corpora.source_files import SourceFiles
from moe_fragment.data.corpus import permutation
from moe_fragment.data.lane_pool import Cursor

BLOCK_CHARACTERS = 1 << 16
"""The size of a block. The order of stored runs depends on it."""
_PRIOR_BYTES = 1 << 18
"""The first estimate of a lane's tokens per byte counts as much as so many bytes that were read."""
_CHARACTERS_PER_TOKEN = 4


@dataclass(frozen=True, kw_only=True)
class StreamSettings:
    """What all lanes of a source share."""

    files: SourceFiles
    encoder: DocumentEncoder
    width: int
    seed: int
    held_out_below: int


def count_sequences(tokens: int, width: int) -> int:
    """Return the length of a lane. A lone last token predicts nothing, so it is not a sequence."""
    return max(0, -(-(tokens - 1) // width))


class _Block(NamedTuple):
    piece: int
    position: int
    documents: list[Document]
    end_bytes: float
    """How much of the lane has been read after this block."""


class LaneReader:
    """Reads one lane. Its methods may be called from any thread, and raise `ConfigError` if a file is unreadable.

    `tokens` estimates its size. A `hint` is a cursor from which reading may start, if it precedes what is needed.
    """

    def __init__(self, settings: StreamSettings, number: int, pieces: Sequence[Piece], tokens: int) -> None:
        self._prior_tokens = tokens * _PRIOR_BYTES / lane_bytes(pieces)
        self._settings = settings
        self._number = number
        self._pieces = pieces
        self._lock = threading.Lock()
        self._blocks: Generator[_Block] | None = None
        self._documents: deque[Document] = deque()
        self._epoch = 0
        self._arrays: deque[Tokens] = deque()
        self._start = 0
        self._end = 0
        """`_arrays` holds the epoch's tokens from `_start` to here."""
        self._is_finished = False
        self._read_bytes: float | None = None
        self._cursors: list[Cursor] = []
        self._bytes_before: dict[Cursor, float] = {}

    def read(self, epoch: int, first: int, count: int, hint: Cursor) -> Tokens:
        """Return `count` sequences of an epoch, [count, width]. Those beyond its end hold only padding."""
        width = self._settings.width
        with self._lock:
            self._load(epoch, first * width, (first + count) * width, hint)
            rows = np.full(count * width, PADDING, np.int32)
            offset = self._start - first * width
            for array in self._arrays:
                if offset >= len(rows):
                    break
                part = array[max(0, -offset) : len(rows) - offset]
                rows[max(0, offset) : max(0, offset) + len(part)] = part
                offset += len(array)
        sequences = rows.reshape(count, width)
        sequences[(sequences[:, -1] == PADDING) & (sequences[:, 0] != PADDING), 0] |= EXAMPLE_START
        return sequences

    def prefetch(self, epoch: int, first: int, count: int, hint: Cursor) -> int | None:
        """Prepare what `read` would return. Return the lane's length if that ends before these sequences do."""
        width = self._settings.width
        with self._lock:
            self._load(epoch, first * width, (first + count) * width, hint)
            is_short = self._is_finished and self._end < (first + count) * width
            return count_sequences(self._end, width) if is_short else None

    def holds(self, epoch: int, first: int, count: int) -> bool:
        """Return whether `prefetch` would probably have nothing to do. This does not wait for another thread."""
        has_end = self._is_finished or self._end >= (first + count) * self._settings.width
        return self._blocks is not None and self._epoch == epoch and has_end

    def find_cursor(self, epoch: int, sequence: int, hint: Cursor) -> Cursor:
        """Return the last known cursor at or before a sequence, and forget the ones before `hint`."""
        with self._lock:
            while self._cursors and self._cursors[0] < hint:
                self._bytes_before.pop(self._cursors.pop(0), None)
            count = bisect_right(
                self._cursors, (epoch, sequence * self._settings.width), key=lambda each: each[:2]
            )
            return self._cursors[count - 1] if count else hint

    def estimate_length(self, cursor: Cursor) -> int | None:
        """Extrapolate the number of sequences from the text before a cursor, if this reader has passed it."""
        if (read_bytes := self._bytes_before.get(cursor)) is None:
            return None
        density = (cursor.tokens + self._prior_tokens) / (read_bytes + _PRIOR_BYTES)
        tokens = cursor.tokens + density * max(0.0, lane_bytes(self._pieces) - read_bytes)
        return int(tokens // self._settings.width) + 1

    def count_tokens(self) -> int:
        """Read the whole lane, and return its number of tokens."""
        return sum(map(len, self.token_arrays()))

    def token_arrays(self) -> Generator[Tokens]:
        """Yield the tokens of the first epoch, without keeping them."""
        with closing(self._read_blocks(Cursor())) as blocks:
            for block in blocks:
                yield from self._settings.encoder.encode(block.documents)

    def close(self) -> None:
        """Release the open file and the buffers."""
        with self._lock:
            self._close()

    def _close(self) -> None:
        if self._blocks is not None:
            self._blocks.close()
        self._blocks = None
        self._documents.clear()
        self._arrays.clear()

    def _load(self, epoch: int, start: int, stop: int, hint: Cursor) -> None:
        """Make `_arrays` hold the tokens from `start` to `stop`, as far as they exist."""
        known = [
            cursor
            for cursor in (hint, *self._cursors[-1:])
            if cursor.epoch == epoch and cursor.tokens <= start
        ]
        is_open = self._blocks is not None and self._epoch == epoch and self._start <= start
        if not is_open or (known and max(known).tokens > self._end):
            earlier = (
                cursor
                for cursor in (hint, *self._cursors)
                if cursor.epoch == epoch and cursor.tokens <= start
            )
            self._seek(max(earlier, default=Cursor(epoch)))
        try:
            while True:
                while self._arrays and self._start + len(self._arrays[0]) <= start:
                    self._start += len(self._arrays.popleft())
                if self._end >= stop or self._is_finished:
                    return
                self._tokenize(min(stop - self._end, BLOCK_CHARACTERS))
        except BaseException:
            self._close()  # A generator that has raised cannot continue.
            raise

    def _seek(self, cursor: Cursor) -> None:
        self._close()
        self._blocks = self._read_blocks(cursor)
        self._epoch = cursor.epoch
        self._start = cursor.tokens
        self._end = cursor.tokens
        self._is_finished = False
        self._read_bytes = None

    def _tokenize(self, tokens: int) -> None:
        """Append about `tokens` more tokens, but none of a later block."""
        assert self._blocks is not None
        if not self._documents:
            if (block := next(self._blocks, None)) is None:
                self._is_finished = True
                return
            self._add_cursor(Cursor(self._epoch, self._end, block.piece, block.position))
            self._read_bytes = block.end_bytes
            self._documents.extend(block.documents)
        batch = []
        characters = tokens * _CHARACTERS_PER_TOKEN
        while self._documents and characters > 0:
            batch.append(self._documents.popleft())
            characters -= len(batch[-1].content)
        for array in self._settings.encoder.encode(batch):
            self._arrays.append(array)
            self._end += len(array)

    def _add_cursor(self, cursor: Cursor) -> None:
        place = bisect_right(self._cursors, cursor)
        if not place or self._cursors[place - 1] != cursor:
            self._cursors.insert(place, cursor)
        if self._read_bytes is not None:
            self._bytes_before[cursor] = self._read_bytes

    def _read_blocks(self, cursor: Cursor) -> Generator[_Block]:
        settings = self._settings
        order = permutation(len(self._pieces), settings.seed, self._number, cursor.epoch)
        pieces = [self._pieces[index] for index in order]
        done_bytes = lane_bytes(pieces[: cursor.piece])
        begin = (cursor.piece, cursor.position)
        documents: list[Document] = []
        characters = 0
        for number in range(cursor.piece, len(pieces)):
            file, start, stop = pieces[number]
            position = cursor.position if number == cursor.piece else 0
            with closing(settings.files.units(settings.files.train[file], start, stop, position)) as units:
                for unit in units:
                    for document in without_held_out(unit.documents, settings.held_out_below):
                        documents.append(document)
                        characters += len(document.content)
                    if characters >= BLOCK_CHARACTERS:
                        read_bytes = done_bytes + max(0, unit.offset_bytes - start)
                        yield _Block(*begin, self._shuffled(documents, cursor.epoch, begin), read_bytes)
                        begin = (number, unit.position)
                        documents = []
                        characters = 0
            done_bytes += stop - start
        if documents:
            yield _Block(*begin, self._shuffled(documents, cursor.epoch, begin), done_bytes)

    def _shuffled(self, documents: list[Document], epoch: int, begin: tuple[int, int]) -> list[Document]:
        """Shuffle the whole documents among themselves. The parts of long ones keep their places."""
        places = [place for place, document in enumerate(documents) if document.starts and document.ends]
        order = permutation(len(places), self._settings.seed, self._number, epoch, *begin)
        shuffled = [*documents]
        for place, index in zip(places, order, strict=True):
            shuffled[place] = documents[places[index]]
        return shuffled
