"""Reads the end of a cluster's binary logs. It needs no NumPy, which a long-lived launcher does not load."""

from __future__ import annotations

import json
import os
import struct
from pathlib import Path
from typing import Literal

from moe_fragment.observe.layout import SCHEMA_FILE

_VALUE_FORMATS = {"load": "i", "wan": "q"}
_STEP = struct.Struct("<q")
_LATER_RECORDS = 8
_LATER_BYTES = 1 << 16
"""A log may have grown beyond the requested step. So many records, and so many bytes, are read in addition."""


def recent_records(
    directory: Path, kind: Literal["load", "wan"], step: int, steps: int
) -> list[tuple[int, ...]]:
    """Return the flattened values of each record among the `steps` steps that end at `step`, which must be recent.

    The result is empty if the log is missing or damaged.
    """
    try:
        schema = json.loads((directory / SCHEMA_FILE).read_text(encoding="utf-8"))
        (name,) = (name for name in schema["records"] if str(name).startswith(kind))
        size = schema["records"][name]["bytes"]
        count, rest = divmod(size - _STEP.size, struct.calcsize(_VALUE_FORMATS[kind]))
        if count <= 0 or rest:
            return []
        values = struct.Struct(f"<{count}{_VALUE_FORMATS[kind]}")
        with (directory / name).open("rb") as file:
            records = file.seek(0, os.SEEK_END) // size
            first = max(0, records - steps - _LATER_RECORDS - _LATER_BYTES // size)
            file.seek(first * size)
            data = file.read((records - first) * size)
    except OSError, ValueError, KeyError, TypeError, RecursionError, struct.error:
        return []
    # After a rollback, the last record of a step is the valid one.
    starts = {_STEP.unpack_from(data, start)[0]: start for start in range(0, len(data) - size + 1, size)}
    return [
        values.unpack_from(data, start + _STEP.size)
        for number, start in starts.items()
        if max(0, step - steps) < number <= step
    ]
