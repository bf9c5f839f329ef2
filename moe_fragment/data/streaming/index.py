"""The seek index of a token stream, which maps sequence numbers to places in the data files.

The index only saves time. A missing or damaged entry makes the reader start from an earlier one, with the same result.
The index therefore needs no atomic update with a checkpoint.
"""

from __future__ import annotations

import json
import logging
import re
import threading
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import Any, NamedTuple

from moe_fragment.data.corpus import stable_hash

log = logging.getLogger(__name__)
_SEQUENCE = attrgetter("sequence")
_FILE_NAME = re.compile(r"[0-9a-f]{32}-[0-9a-f]{32}\.index")


class Cursor(NamedTuple):
    """A place from which a token stream can be continued."""

    sequence: int = 0
    """The number of earlier sequences, over all epochs."""
    epoch: int = 0
    started_files: int = 0
    """The number of files of this epoch that are open or finished."""
    open_files: Sequence[Sequence[int]] = ()
    """The number and next row of each open file, in reading order."""
    used_tokens: int = 0
    """The number of tokens from those rows onward that belong to earlier sequences."""


class SeekIndex:
    """The known cursors of one stream. They are loaded from and appended to `path`, unless that is None."""

    def __init__(self, path: Path | None) -> None:
        self._path, self._cursors = path, [Cursor()]
        self._lock = threading.Lock()  # The prefetch thread adds cursors too.
        for line in path.read_bytes().splitlines() if path and path.exists() else ():
            with suppress(ValueError, TypeError):
                checksum, fields = json.loads(line)
                if checksum == stable_hash(fields):
                    self._cursors.append(Cursor(*fields))
        self._cursors.sort(key=_SEQUENCE)

    def find(self, sequence: int) -> Cursor:
        """Return the last cursor at or before sequence number `sequence`."""
        return self.preceding(sequence)[0]

    def preceding(self, sequence: int) -> list[Cursor]:
        """Return the last cursor at or before `sequence`, and earlier ones at exponentially growing distances."""
        with self._lock:
            count = bisect_right(self._cursors, sequence, key=_SEQUENCE)
            return [self._cursors[count - 2**power] for power in range(count.bit_length())]

    def add(self, cursor: Cursor) -> None:
        """Store a cursor, unless it is already known."""
        with self._lock:
            count = bisect_right(self._cursors, cursor.sequence, key=_SEQUENCE)
            if self._cursors[count - 1].sequence == cursor.sequence:
                return
            self._cursors.insert(count, cursor)
        if self._path is None:
            return
        try:
            with self._path.open("a", encoding="utf-8") as file:
                # The newline comes first, to end a line that a crash left incomplete.
                file.write("\n" + json.dumps([stable_hash(cursor), cursor]))
        except OSError as error:
            log.warning("%s cannot be written (%s), so resuming may be slower", self._path, error.strerror)


class SeekIndexes:
    """The seek indexes of all clusters' streams. They are stored in `directory`, unless that is None."""

    def __init__(self, directory: Path | None) -> None:
        self._directory = directory
        self._indexes = (
            {path.name: SeekIndex(path) for path in directory.glob("*.index")} if directory else {}
        )

    def open(self, dataset: str, cluster: str, settings: Mapping[str, object]) -> SeekIndex:
        """Return the index of a cluster's part of a dataset. `settings` is everything that determines its tokens."""
        return self._open(f"{stable_hash(dataset, cluster)}-{stable_hash(settings)}.index")

    def export(self, dataset: str, cluster: str, sequence: int) -> dict[str, list[Cursor]]:
        """Return the cursors with which `cluster` can continue at or before `sequence`, by the index's file name."""
        prefix = stable_hash(dataset, cluster)
        return {
            name: index.preceding(sequence)
            for name, index in self._indexes.items()
            if name.startswith(prefix)
        }

    def merge(self, exported: Mapping[str, Sequence[Sequence[Any]]]) -> None:
        """Store the cursors that `export` returned on another cluster."""
        for name in filter(_FILE_NAME.fullmatch, exported):
            for fields in exported[name]:
                self._open(name).add(Cursor(*fields))

    def _open(self, name: str) -> SeekIndex:
        if name not in self._indexes:
            self._indexes[name] = SeekIndex(self._directory / name if self._directory else None)
        return self._indexes[name]
