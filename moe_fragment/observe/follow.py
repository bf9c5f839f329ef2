"""Lightweight tailing of a run log for the launcher's progress display, in constant memory and without pandas.

Only the latest step that all participating clusters have written is available. Use `RunLog` for the full history.
"""

from __future__ import annotations

import json
import math
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import NoneType
from typing import Any

from moe_fragment.observe.expert_balance import BALANCE_STEPS, ExpertBalance, expert_balance
from moe_fragment.observe.layout import (
    ABSENT,
    EVALUATIONS_FILE,
    EVENTS_FILE,
    LOSS_METRIC,
    METRICS_FILE,
    UPLOADED,
    WAIT_ENDS,
    WAITING,
)
from moe_fragment.observe.recent_records import recent_records
from moe_fragment.observe.samples import SAMPLES

_TAIL_BYTES = 1 << 16
"""Bytes read from the end of an existing log; enough to include the step that the slowest cluster has reached."""
_REMEMBERED_ROWS = 1024
"""Rows per file that are recognized when they are read again; more than fit into `_TAIL_BYTES`."""
_ROUTINE = ("checkpoint", "evaluation", SAMPLES, UPLOADED)
_EVERY = "exchange_every"
_NUMBER = (int, float)
_OPTIONAL_NUMBER = (*_NUMBER, NoneType)
_FIELDS: dict[str, dict[str, Any]] = {
    METRICS_FILE: {
        "step": int,
        "tokens": _NUMBER,
        ABSENT: (list, NoneType),
        _EVERY: (int, NoneType),
        **dict.fromkeys(("loss", "input_tokens", "step_s", "remote_pairs", "local_pairs"), _OPTIONAL_NUMBER),
    },
    EVALUATIONS_FILE: {"step": int, "loss": _OPTIONAL_NUMBER, "tokens": _NUMBER},
    EVENTS_FILE: {"step": int, "kind": str, "message": str},
}
"""Expected field types per log file, in addition to `time`. A resume marker has only `resume_step`."""


@dataclass(frozen=True)
class FleetStatus:
    """Fleet-wide metrics of the latest complete training step."""

    step: int
    loss: float
    """Token-weighted mean loss in nats; NaN if any cluster's loss is not finite."""
    tokens_per_s: float
    """Input tokens per second, with or without a loss."""
    remote_fraction: float
    """Fraction of (token, expert) pairs that were computed in another cluster."""
    wan_bytes: float
    """Mean bytes sent between clusters per step, over the longer of the exchange and sync intervals."""
    time: float
    """Unix time at which the last cluster recorded the step."""
    missing: dict[str, int] = field(default_factory=dict)
    """Clusters absent from this step, each with the first step it was seen to miss."""
    exchange_every: int = 1
    """Steps between cross-cluster dispatches. Throughput and remote fraction are averaged over this period."""
    experts: ExpertBalance | None = None
    """The dead and overloaded experts of recent steps, if that is known."""


class Follower:
    """Incremental reader of the cluster logs in `run`. Ignores events and evaluations before the Unix time `since`.

    Traffic is averaged over at least `sync_every` steps, because the steps between two syncs may send nothing.
    """

    def __init__(self, run: Path, clusters: Sequence[str], since: float, *, sync_every: int = 1) -> None:
        self._sync_every = sync_every
        self._since = since
        self._clusters = {name: run / name for name in clusters}
        self._files = {
            (name, file): _JsonlTail(directory / file, fields)
            for name, directory in self._clusters.items()
            for file, fields in _FIELDS.items()
        }
        self._rows: dict[str, dict[int, dict[str, Any]]] = {name: {} for name in clusters}
        self._resume_steps: dict[str, int] = {}
        """The step from which each cluster last resumed. Its log may have a gap before that step."""
        self._missing: dict[str, int] = {}
        self._evaluated: dict[int, str] = {}
        """For each evaluation step, the cluster whose log entry was reported; used to suppress duplicates."""
        self._balance: ExpertBalance | None = None
        self._balance_step = 0

    def latest_status(self, lost: Collection[str] = ()) -> FleetStatus | None:
        """Return the metrics of the latest step that all running clusters have logged, or None if there is none yet.

        Args:
            lost: clusters that are known to be down, and are therefore not waited for. The logs alone may not show that
                a cluster is down until the next outer step.
        """
        self._read()
        complete: dict[str, dict[str, Any]] = {}
        step = 0
        for number in sorted(set().union(*self._rows.values())):
            if participants := self._complete_rows(number, lost):
                step, complete = number, participants
                self._missing = {
                    name: self._missing.get(name, step) for name in self._clusters if name not in complete
                }
        if not complete:
            return None
        last = list(complete.values())
        every = last[0].get(_EVERY) or 1
        for rows in self._rows.values():
            for old in [other for other in rows if other <= step - every]:
                del rows[old]
        period = [[row for at, row in self._rows[name].items() if at <= step] for name in complete]
        remote, local = (
            sum(row.get(name) or 0 for rows in period for row in rows)
            for name in ("remote_pairs", "local_pairs")
        )
        took_s = (sum(row.get("step_s") or 0.0 for row in rows) for rows in period)
        if step != self._balance_step and (
            self._balance is None or not 0 < step - self._balance_step < BALANCE_STEPS // 2
        ):
            self._balance = expert_balance({self._clusters[name]: step for name in complete})
            self._balance_step = step
        return FleetStatus(
            step=step,
            loss=sum(_loss_sum(row) for row in last) / max(sum(row["tokens"] for row in last), 1),
            tokens_per_s=sum(input_tokens(row) for rows in period for row in rows) / max(*took_s, 1e-9),
            remote_fraction=remote / max(remote + local, 1),
            wan_bytes=sum(
                _sent_bytes(self._clusters[name], step, max(every, self._sync_every)) for name in complete
            ),
            time=max(row["time"] for row in last),
            missing=self._missing,
            exchange_every=every,
            experts=self._balance,
        )

    def _read(self) -> None:
        for name, rows in self._rows.items():
            for row in self._files[name, METRICS_FILE].new():
                first = row["step"] if "step" in row else row["resume_step"] + 1
                for superseded in [step for step in rows if step >= first]:
                    del rows[superseded]
                if "step" in row:
                    rows[first] = row
                else:
                    self._resume_steps[name] = row["resume_step"]

    def _complete_rows(self, step: int, lost: Collection[str]) -> dict[str, dict[str, Any]]:
        """Return each participating cluster's metrics for `step`, or an empty dict until all have logged that step."""
        written = {name: rows[step] for name, rows in self._rows.items() if step in rows}
        absent = {name for row in written.values() for name in row.get(ABSENT) or ()}
        began_later = {name for name, first in self._resume_steps.items() if step <= first}
        absent |= (began_later | set(lost)) - written.keys()
        absent &= self._clusters.keys()
        if absent | written.keys() != self._clusters.keys():
            return {}
        return {name: row for name, row in written.items() if name not in absent}

    def new_messages(self) -> list[str]:
        """Return progress messages for the evaluation results and events logged since the previous call.

        Routine events, such as saving a checkpoint, are left out.
        """
        messages = []
        for name in self._clusters:
            for row in self._files[name, EVALUATIONS_FILE].unseen():
                # The evaluation loss is fleet-wide, so every cluster logs the same value.
                if "loss" not in row or row["time"] < self._since:
                    continue
                if self._evaluated.setdefault(row["step"], name) != name:
                    continue
                loss = "not finite" if row["loss"] is None else f"{row['loss']:.4f}"
                metrics = "".join(
                    f", {key.removeprefix(LOSS_METRIC)} {value:.4g}"
                    for key, value in row.items()
                    if key.startswith(LOSS_METRIC) and isinstance(value, float)
                )
                messages.append(
                    f"step {row['step']}: evaluation loss {loss} on {row['tokens']:,} tokens{metrics}"
                )
        for name in self._clusters:
            events = self._files[name, EVENTS_FILE].unseen()
            messages += [
                f"cluster {name}: {event['message']}"
                for event in events
                if event["kind"] not in _ROUTINE and event["time"] >= self._since
            ]
        return messages


def read_tail(directory: Path, file: str, size_bytes: int) -> list[dict[str, Any]]:
    """Return the valid rows in the last `size_bytes` of a cluster's metrics, evaluations or events."""
    return _JsonlTail(directory / file, _FIELDS[file], size_bytes).new()


def input_tokens(row: Mapping[str, Any]) -> float:
    """Return the tokens that a cluster processed in a logged step. Older logs count only tokens with a loss."""
    return float(row.get("input_tokens") or row["tokens"])


def is_waiting(directory: Path) -> bool:
    """Return whether the cluster that logs to `directory` has paused training until a lost cluster returns."""
    events = _JsonlTail(directory / EVENTS_FILE, _FIELDS[EVENTS_FILE]).new()
    changes = [event["kind"] for event in events if event.get("kind") in (WAITING, *WAIT_ENDS)]
    return changes[-1:] == [WAITING]


def _loss_sum(row: dict[str, Any]) -> float:
    """Return the total loss of one logged step: its mean loss times its token count.

    The result is 0 if the step had no tokens, and NaN if its loss was not finite.
    """
    loss, tokens = row.get("loss"), row["tokens"]
    return 0.0 if not tokens else math.nan if loss is None else float(loss * tokens)


class _JsonlTail:
    """Reads the lines appended to a JSON Lines file, like `tail -f`.

    `fields` maps the expected JSON keys to their types. Lines that do not match are skipped.
    """

    def __init__(self, path: Path, fields: Mapping[str, Any], tail_bytes: int | None = None) -> None:
        self._path, self._fields, self._tail_bytes = path, fields, tail_bytes or _TAIL_BYTES
        self._offset: int | None = None
        self._seen: deque[dict[str, Any]] = deque(maxlen=_REMEMBERED_ROWS)

    def unseen(self) -> list[dict[str, Any]]:
        """Return the new rows, without the earlier ones that come back when a lost file is restored from a bucket."""
        rows = [row for row in self.new() if row not in self._seen]
        self._seen.extend(rows)
        return rows

    def new(self) -> list[dict[str, Any]]:
        try:
            with self._path.open("rb") as file:
                size = file.seek(0, 2)
                if self._offset is None or size < self._offset:
                    self._offset = max(0, size - self._tail_bytes)
                    file.seek(self._offset)
                    self._offset += len(file.readline()) if self._offset else 0  # skip a partial first line
                file.seek(self._offset)
                data = file.read()
        except OSError:
            return []
        data = data[: data.rfind(b"\n") + 1]
        self._offset += len(data)
        return [row for line in data.splitlines() if (row := _parse_row(line, self._fields)) is not None]


def _parse_row(line: bytes, fields: Mapping[str, Any]) -> dict[str, Any] | None:
    """Parse one JSON line. Return None if it is malformed; reporting corruption is left to `RunLog`."""
    try:
        row = json.loads(line)
    except ValueError, RecursionError:
        return None
    if not isinstance(row, dict):
        return None
    wanted = {"time": _NUMBER, **({"resume_step": int} if "resume_step" in row else fields)}
    return row if all(isinstance(row.get(name), kind) for name, kind in wanted.items()) else None


def _sent_bytes(directory: Path, step: int, steps: int) -> float:
    """Return a cluster's mean WAN bytes sent per step over the `steps` steps that end at `step`.

    Only the end of the log is read, so `step` must be recent.
    """
    records = recent_records(directory, "wan", step, steps)  # Each consists of (sent, received) pairs.
    return sum(sum(record[::2]) for record in records) / max(1, len(records))
