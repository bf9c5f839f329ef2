"""Records which checkpoints a cluster has completed, until all clusters are known to have one in common.

A cluster that died during its first save and one that lost its disk both lack the checkpoint. Only the former still
has this record, which proves that the checkpoint was never committed. Without a record, nothing is proven.

The file is hidden, so that launchers do not copy it to other hosts, where it would become outdated.
"""

from __future__ import annotations

import contextlib
import json
import os
from dataclasses import asdict, dataclass
from pathlib import Path

from pydantic import TypeAdapter

_FILE = ".first_saves.json"


@dataclass(frozen=True)
class FirstSaves:
    """The checkpoints that a cluster has completed since the run started from step 0."""

    start: str
    """A random ID of that start, equal on all clusters that took part in it."""
    steps: list[int]


_RECORD = TypeAdapter(FirstSaves)


def read_first_saves(run: Path) -> FirstSaves | None:
    """Return the record in a cluster's run directory, or None if it is missing or damaged."""
    try:
        return _RECORD.validate_json((run / _FILE).read_bytes())
    except OSError, ValueError:
        return None


def write_first_saves(run: Path, record: FirstSaves) -> None:
    """Replace the record atomically. If that fails, delete the record, because it would omit a checkpoint."""
    partial = run / f"{_FILE}.partial"
    try:
        with partial.open("w", encoding="utf-8") as file:
            json.dump(asdict(record), file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(run / _FILE)
    except OSError:
        delete_first_saves(run)


def record_save(run: Path, step: int) -> bool:
    """Add a completed checkpoint to the record. Return False if there is no record."""
    if (record := read_first_saves(run)) is not None:
        write_first_saves(run, FirstSaves(record.start, sorted({*record.steps, step})))
    return record is not None


def delete_first_saves(run: Path) -> None:
    """Delete the record. The run then never starts over while it has checkpoints."""
    with contextlib.suppress(OSError):
        (run / _FILE).unlink()
