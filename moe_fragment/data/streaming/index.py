"""The seek index of a token stream, which maps sequence numbers to places in the data files.

The index only saves time. A missing or damaged entry makes the reader start from an earlier one, with the same result.
The index therefore needs no atomic update with a checkpoint.
"""

from __future__ import annotations

import json
import logging
from bisect import bisect_right, insort
from collections.abc import Sequence
from contextlib import suppress
from operator import attrgetter
from pathlib import Path
from typing import NamedTuple

from moe_fragment.data.corpus import stable_hash

log = logging.getLogger(__name__)
_SEQUENCE = attrgetter("sequence")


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
        for line in path.read_bytes().splitlines() if path and path.exists() else ():
            with suppress(ValueError, TypeError):
                checksum, fields = json.loads(line)
                if checksum == stable_hash(fields):
                    self._cursors.append(Cursor(*fields))
        self._cursors.sort(key=_SEQUENCE)

    def find(self, sequence: int) -> Cursor:
        """Return the last cursor at or before sequence number `sequence`."""
        return self._cursors[bisect_right(self._cursors, sequence, key=_SEQUENCE) - 1]

    def add(self, cursor: Cursor) -> None:
        """Store a cursor, unless it is already known."""
        if self.find(cursor.sequence).sequence == cursor.sequence:
            return
        insort(self._cursors, cursor, key=_SEQUENCE)
        if self._path is None:
            return
        try:
            with self._path.open("a", encoding="utf-8") as file:
                # The newline comes first, to end a line that a crash left incomplete.
                file.write("\n" + json.dumps([stable_hash(cursor), cursor]))
        except OSError as error:
            log.warning("%s cannot be written (%s), so resuming may be slower", self._path, error.strerror)
