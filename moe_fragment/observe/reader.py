"""Incremental reader for one cluster's log directory, safe to use while the log is being written.

JSON lines are parsed in bulk by Arrow, and binary records are memory-mapped. Files are read on first use, and a refresh
reads only the appended data.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.json

from moe_fragment.observe.layout import (
    ABSENT,
    CLUSTER_AXES,
    EVALUATIONS_FILE,
    EVENTS_FILE,
    METRICS_FILE,
    RunLogError,
    Schema,
    surviving,
)

log = logging.getLogger(__name__)

_BLOCK_BYTES = 1 << 20
_MAX_STEP = 2**53
"""Upper bound on step numbers; float64 represents all integers up to it exactly."""
_EVENT_FIELDS: dict[str, Any] = {
    "time": (int, float),
    "step": int,
    "kind": str,
    "message": str,
    "fields": dict,
}
"""Required fields of a logged event and their types."""
_HEAD_BYTES = 64
"""Length of the file prefix used to detect that a log was replaced. The prefix contains a timestamp."""
_Absences = tuple[npt.NDArray[np.int64], npt.NDArray[Any]]
"""Parallel arrays of row or step numbers and the names of the clusters that were absent from them."""
_NO_ABSENCES: _Absences = (np.zeros(0, dtype=np.int64), np.zeros(0, dtype=object))


class ClusterLog:
    """The log in one cluster's directory, excluding steps that were rolled back when the run resumed.

    Raises:
        RunLogError: if `schema.json` is missing, corrupt or of an unknown version.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.schema = Schema.read(directory)
        self._metrics = _StepRows(directory / METRICS_FILE)
        self._evaluations = _StepRows(directory / EVALUATIONS_FILE)
        self._events = _Events(directory / EVENTS_FILE)
        self._binary = self._records()

    def refresh(self) -> bool:
        """Read newly appended log data and return whether there was any."""
        before = self._metrics.replaced
        changed = [rows.refresh() for rows in (self._metrics, self._evaluations, self._events)]
        schema = self.schema
        with contextlib.suppress(RunLogError):  # read last: a new segment's schema is written before its rows
            self.schema = Schema.read(self.directory)
        changed.append(self.schema != schema)
        if self._metrics.replaced != before or self.schema != schema:
            self._binary = self._records()
        for records in self._binary.values():
            records.stale = True
        return any(changed)

    def _records(self) -> dict[str, _Records]:
        return {
            segment.file(name): _Records(self.directory / segment.file(name), dtype)
            for segment in self.schema.segments()
            for name, dtype in segment.records().items()
        }

    def forget(self, before: int) -> None:
        """Release the cached metrics of steps earlier than `before`."""
        self._metrics.forget(before)

    @property
    def attempts(self) -> int:
        """The number of attempts (starts and resumes) seen in the log so far."""
        return 1 + self._metrics.resumed + self._metrics.replaced

    @property
    def steps(self) -> pd.DataFrame:
        """The table of training metrics, with one row per step in ascending order.

        The columns are `step`, `time` (a Unix timestamp) and all logged scalar metrics.
        """
        return self._metrics.frame()

    @property
    def absent(self) -> _Absences:
        """Which clusters missed which training steps, according to this log.

        The result is two arrays `(steps, names)`: cluster `names[i]` missed step `steps[i]`.
        """
        return self._metrics.absent()

    @property
    def evaluations(self) -> pd.DataFrame:
        """One row per evaluated step: `step`, `loss`, `tokens`, `time`."""
        return self._evaluations.frame()

    @property
    def events(self) -> list[dict[str, Any]]:
        """All events, oldest first."""
        return self._events.rows

    def values(
        self,
        name: str,
        steps: npt.NDArray[np.int64],
        out: npt.NDArray[Any],
        index: Any = ...,
        clusters: Sequence[str] = (),
    ) -> None:
        """Read the values logged at `steps` from a binary log file into `out`.

        `out` has one row per step. The rows of steps that were not logged stay unchanged.

        Args:
            name: the record file, such as `traffic.bin`.
            index: selects part of each record, such as one layer.
            clusters: for files with per-cluster values, the clusters to read, in output order. Defaults to the log's
                current cluster list.
        """
        clusters = tuple(clusters) or self.schema.clusters
        if name not in CLUSTER_AXES or (clusters == self.schema.clusters and not self.schema.earlier):
            self._copy(name, steps, out, index)
            return
        axis = CLUSTER_AXES[name]
        for segment, rows in self._by_segment(steps):
            shape = [len(rows), *out.shape[1:]]
            shape[axis] = len(segment.clusters)
            part = np.zeros(shape, dtype=out.dtype)
            self._copy(segment.file(name), steps[rows], part, index)
            for peer, values in zip(segment.clusters, np.moveaxis(part, axis, 0), strict=True):
                if peer in clusters:
                    np.moveaxis(out, axis, 0)[clusters.index(peer)][rows] = values

    def steps_among(self, clusters: Sequence[str]) -> pd.DataFrame:
        """Return the table of per-step metrics, with the link columns renumbered to match `clusters`.

        In the result, column `link_<i>_s` holds the seconds spent receiving from `clusters[i]`. The log's own numbering
        can differ, because the list of clusters can change during a run.
        """
        if tuple(clusters) == self.schema.clusters and not self.schema.earlier:
            return self.steps
        frame = self.steps.drop(columns=self.steps.filter(regex=r"^link_\d+_s$").columns)
        for segment, rows in self._by_segment(frame["step"].to_numpy()):
            for index, peer in enumerate(segment.clusters):
                if len(rows) and peer != segment.cluster and (column := f"link_{index}_s") in self.steps:
                    frame.loc[rows, f"link_{clusters.index(peer)}_s"] = self.steps[column].iloc[rows]
        return frame

    def _by_segment(self, steps: npt.NDArray[np.int64]) -> list[tuple[Schema, npt.NDArray[np.intp]]]:
        """Group `steps` by the segment of the run that they belong to.

        A new segment starts whenever the list of clusters changes. The result has one pair per readable segment: the
        segment's metadata, and the positions in `steps` that fall within the segment.
        """
        segments, numbers = self.schema.segments(), np.zeros(len(steps), dtype=np.int64)
        for number, segment in enumerate(segments):
            numbers[steps > segment.after_step] = number
        return [
            (segment, np.flatnonzero(numbers == number))
            for number, segment in enumerate(segments)
            if segment.clusters
        ]

    def _copy(self, name: str, steps: npt.NDArray[np.int64], out: npt.NDArray[Any], index: Any) -> None:
        recorded = self.steps["step"].to_numpy()  # read first: records are written before their row
        records = self._binary[name]
        records.refresh()
        position = records.locate(steps)
        position[_last_index(recorded, steps) < 0] = -1
        exists = position >= 0
        if not exists.any():
            return
        rows: Any = position[exists]
        if rows[-1] - rows[0] + 1 == len(rows) and (np.diff(rows) == 1).all():
            rows = slice(int(rows[0]), int(rows[-1]) + 1)
        values = records.values[rows]
        out[exists] = values if index is ... else values[:, index]


class _Tail:
    """Incremental reader that returns the complete lines appended to a file since the previous read."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.lines_read = 0
        self._offset = 0
        self._head = b""

    def read(self) -> tuple[bytes, bool]:
        """Return the new complete lines, and whether the file was replaced since the previous read."""
        if not self.path.exists():
            return b"", False
        with open(self.path, "rb") as file:
            size = file.seek(0, io.SEEK_END)
            file.seek(0)
            head = file.read(_HEAD_BYTES)
            replaced = size < self._offset or not head.startswith(self._head)
            if replaced:
                self._offset = self.lines_read = 0
            file.seek(self._offset)
            data = file.read(size - self._offset)
        data = data[: data.rfind(b"\n") + 1]
        self._offset += len(data)
        self._head = head[: self._offset]
        return data, replaced


class _StepRows:
    """Reads a JSON Lines file of per-step metrics into a numeric DataFrame.

    The file also records when the run resumed from a checkpoint. Steps that were rolled back are left out.
    """

    def __init__(self, path: Path) -> None:
        self._tail = _Tail(path)
        self._frame: pd.DataFrame | None = None
        self._absent = _NO_ABSENCES
        self.resumed = 0
        """Number of resume markers read so far."""
        self.replaced = 0
        """Number of times the file was replaced by a different file."""

    def frame(self) -> pd.DataFrame:
        if self._frame is None:
            self.refresh()
        assert self._frame is not None
        return self._frame

    def forget(self, before: int) -> None:
        frame = self.frame()
        self._frame = frame[frame["step"] >= before].reset_index(drop=True)
        self._absent = _select(self._absent, self._absent[0] >= before)

    def absent(self) -> _Absences:
        self.frame()
        return self._absent

    def refresh(self) -> bool:
        data, replaced = self._tail.read()
        if self._frame is None or replaced:
            self._frame, self._absent = pd.DataFrame({"step": np.zeros(0, dtype=np.int64)}), _NO_ABSENCES
            self.replaced += replaced
        if not data:
            return replaced
        columns, (rows, names) = self._parse(data)
        self._tail.lines_read += data.count(b"\n")
        steps, resumed = columns.pop("step"), columns.pop("resume_step")
        self.resumed += int((resumed >= 0).sum())
        if not len(steps):
            return replaced
        cuts = np.where(steps >= 0, steps, resumed + 1)
        keep = surviving(steps, cuts)
        fresh = pd.DataFrame(
            {"step": steps[keep], **{name: values[keep] for name, values in columns.items()}}
        )
        # Every new row can invalidate old rows, even if a later new row invalidates it in turn.
        old = self._frame[self._frame["step"].to_numpy() < cuts.min()]
        frame = pd.concat([old, fresh], ignore_index=True) if len(old) else fresh
        self._frame = frame.sort_values("step", ignore_index=True, kind="stable")
        before = _select(self._absent, self._absent[0] < cuts.min())
        now = _select((steps[rows], names), keep[rows])
        self._absent = np.concatenate([before[0], now[0]]), np.concatenate([before[1], now[1]])
        return True

    def _parse(self, data: bytes) -> tuple[dict[str, npt.NDArray[Any]], _Absences]:
        """Parse JSON lines of per-step metrics, skipping corrupt lines.

        Return one numeric array per metric, and a record of which clusters missed which steps.
        """
        try:
            return self._columns(data)
        except ValueError:
            return self._columns(_valid_lines(self._tail, data))

    def _columns(self, data: bytes) -> tuple[dict[str, npt.NDArray[Any]], _Absences]:
        """Parse JSON lines of per-step metrics, raising ValueError if a line is corrupt.

        Return one numeric array per metric, and a record of which clusters missed which steps.
        """
        if not data:
            return {
                "step": np.zeros(0, dtype=np.int64),
                "resume_step": np.zeros(0, dtype=np.int64),
            }, _NO_ABSENCES
        options = pa.json.ReadOptions(block_size=max(_BLOCK_BYTES, _longest_line(data)))
        table = pa.json.read_json(io.BytesIO(data), read_options=options)  # ArrowInvalid is a ValueError
        absent = _flatten_names(table[ABSENT]) if ABSENT in table.column_names else None
        if absent is not None:
            table = table.drop_columns(ABSENT)
        columns = {name: _numbers(table[name]) for name in table.column_names}
        for name in ("step", "resume_step"):
            column = columns.get(name, np.full(len(table), np.nan))
            column = np.where(np.isnan(column), -1, column)
            if (column > _MAX_STEP).any() or (column % 1).any():
                raise ValueError(f"a step number in the run log is not an integer or exceeds {_MAX_STEP}")
            columns[name] = column.astype(np.int64)
        if ((columns["step"] < 0) & (columns["resume_step"] < 0)).any():
            raise ValueError("metrics.jsonl is damaged: one of its lines has no step number")
        return columns, absent or _NO_ABSENCES


class _Events:
    """Incremental reader of the event log. Unlike metrics, events are kept when a run rolls back."""

    def __init__(self, path: Path) -> None:
        self._tail = _Tail(path)
        self._rows: list[dict[str, Any]] | None = None

    @property
    def rows(self) -> list[dict[str, Any]]:
        if self._rows is None:
            self.refresh()
        assert self._rows is not None
        return self._rows

    def refresh(self) -> bool:
        data, replaced = self._tail.read()
        if self._rows is None or replaced:
            self._rows = []
        for line in data.splitlines():
            self._tail.lines_read += 1
            try:
                row = json.loads(line)
                if not all(isinstance(row[key], kind) for key, kind in _EVENT_FIELDS.items()):
                    raise ValueError("a field of a logged event has the wrong type")
                self._rows.append({key: row[key] for key in _EVENT_FIELDS})
            except ValueError, KeyError, TypeError, RecursionError:
                log.warning("%s: skipping corrupt line %d", self._tail.path, self._tail.lines_read)
        return bool(data) or replaced


class _Records:
    """Memory-mapped reader of a binary log file.

    Each record in the file holds a training step number and an array of fixed shape.
    """

    def __init__(self, path: Path, record: np.dtype[Any]) -> None:
        self._path = path
        self._record = record
        self.stale = True
        self._steps = np.zeros(0, dtype=np.int64)
        self._order: npt.NDArray[np.int64] | None = None
        """Indices that sort the records by step; None if the file is already sorted."""
        self.values: npt.NDArray[Any] = np.zeros((0, *record["values"].shape), dtype=record["values"].base)

    def refresh(self) -> None:
        """Memory-map the file again to pick up new records.

        Does nothing unless the caller has set `self.stale` to signal that the file may have changed. This saves a
        `stat` call on every read, and plotting a log takes about a hundred reads.
        """
        if not self.stale:
            return
        self.stale = False
        size = self._path.stat().st_size if self._path.exists() else 0
        count, known = size // self._record.itemsize, len(self._steps)
        if count == known:
            return
        records = np.memmap(self._path, dtype=self._record, mode="r", shape=(count,))
        first = known if count > known else 0  # fewer: the file was replaced
        self._steps = np.concatenate([self._steps[:first], records["step"][first:]])
        is_sorted = bool((self._steps[1:] >= self._steps[:-1]).all())
        self._order = None if is_sorted else np.argsort(self._steps, kind="stable")
        self.values = records["values"]

    def locate(self, steps: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return the index of the last record of each step, or -1 if the step has none."""
        if self._order is None:
            return _last_index(self._steps, steps)
        position = _last_index(self._steps[self._order], steps)
        position[position >= 0] = self._order[position[position >= 0]]
        return position


def _last_index(ordered: npt.NDArray[np.int64], steps: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
    """Return the last index of each step in the sorted array `ordered`, or -1 if it does not occur."""
    position = np.searchsorted(ordered, steps, side="right") - 1
    exists = position >= 0
    exists[exists] = ordered[position[exists]] == steps[exists]
    return np.where(exists, position, -1)


def _select(names: _Absences, mask: npt.NDArray[np.bool_]) -> _Absences:
    return names[0][mask], names[1][mask]


def _flatten_names(column: pa.ChunkedArray) -> _Absences | None:
    """Flatten a column of string lists into (row indices, strings). Return None for any other column type."""
    if not (pa.types.is_list(column.type) and pa.types.is_string(column.type.value_type)):
        return None
    lists = column.combine_chunks()
    rows, names = pc.list_parent_indices(lists), pc.list_flatten(lists)
    return rows.to_numpy().astype(np.int64), names.to_numpy(zero_copy_only=False)


def _numbers(column: pa.ChunkedArray) -> npt.NDArray[Any]:
    """Convert an Arrow column to int64, or to float64 if it contains fractions or nulls."""
    if pa.types.is_boolean(column.type) or pa.types.is_null(column.type):
        column = pc.cast(column, pa.float64())
    if not (pa.types.is_integer(column.type) or pa.types.is_floating(column.type)):
        return np.full(len(column), np.nan)  # ignore non-numeric fields
    return column.to_numpy()


def _longest_line(data: bytes) -> int:
    """Return an upper bound on the length of the longest line in `data`, in bytes.

    Arrow's JSON parser reads its input in blocks, and the block size must be large enough for any line.
    """
    if len(data) <= _BLOCK_BYTES:
        return len(data)
    return max(map(len, data.split(b"\n"))) + 1


def _valid_lines(tail: _Tail, data: bytes) -> bytes:
    """Return `data` without corrupt lines and mistyped fields, logging a warning for each line dropped."""
    valid = []
    for number, line in enumerate(data.splitlines(keepends=True), start=tail.lines_read + 1):
        try:
            row = json.loads(line)
            good = isinstance(row, dict) and any(
                type(row.get(name)) is int and 0 <= row[name] <= _MAX_STEP for name in ("step", "resume_step")
            )
        except ValueError, RecursionError:
            good = False
        if good:
            plain = {name: value for name, value in row.items() if _has_valid_type(name, value)}
            valid.append(json.dumps(plain).encode() + b"\n")
        else:
            log.warning("%s: skipping corrupt line %d", tail.path, number)
    return b"".join(valid)


def _has_valid_type(name: str, value: Any) -> bool:
    """Return whether a metrics field has the expected type. Arrow cannot read columns of mixed types."""
    if name == ABSENT:
        return isinstance(value, list) and all(isinstance(one, str) for one in value)
    return type(value) in (int, float) and abs(value) <= _MAX_STEP
