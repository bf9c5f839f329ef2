"""Structured records that tell a launcher why its ranks have exited.

A record is one line of JSON in the process's standard error. That stream is the only channel that reaches the launcher
from every host: ssh and srun forward it, so it needs no shared disk, and it keeps the order of the failures.

Each start of a cluster is an attempt with a random ID, which its processes inherit. A launcher accepts only records
with that ID, so neither a script's output nor a rank that outlives an earlier attempt can affect it. For a remote
cluster, `join` makes several attempts within one attempt of `launch`. Their IDs begin with the ID of the outer attempt.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from dataclasses import asdict, dataclass
from enum import StrEnum

from pydantic import TypeAdapter, ValidationError

from moe_fragment.launch.startup_phases import write_log

ATTEMPT = "MOE_FRAGMENT_ATTEMPT"
"""Environment variable with the ID of the attempt. It is empty or unset if no launcher supervises the process."""
_ERROR_PREFIX = "moe-fragment: "
_MARKER = "exit record: "
_RECORD_START = re.compile(rf'{_MARKER}(?=\{{")')
_RECORD_LINE = re.compile(rf'{_MARKER}\{{".*\}}\n')


class ExitKind(StrEnum):
    """What a record reports."""

    ERROR = "error"
    OUT_OF_MEMORY = "out_of_memory"
    OUT_OF_MEMORY_IN_FIRST_STEP = "out_of_memory_in_first_step"
    UNREACHABLE = "unreachable"
    """ssh cannot connect to the cluster's host, or has lost the connection."""
    INTERRUPTED = "interrupted"
    """The cluster has lost a peer or its place in the fleet, which explains a failure that follows."""
    RETRYING = "retrying"
    """`join` starts the cluster again after an interruption."""
    STARTED = "started"
    """A nested attempt has begun, so the records of the previous one no longer apply."""
    DAMAGED = "damaged"
    """Stands for a record that cannot be parsed."""


_ERRORS = (ExitKind.ERROR, ExitKind.UNREACHABLE, ExitKind.OUT_OF_MEMORY, ExitKind.OUT_OF_MEMORY_IN_FIRST_STEP)


@dataclass(frozen=True)
class ExitRecord:
    """Why a rank, or a process that supervises ranks, exits."""

    message: str
    """The reason, for people. The launcher receives only the first line, so a traceback may follow."""
    kind: ExitKind = ExitKind.ERROR
    detail: str = ""
    """A line that is shown below the message, such as the allocator's own error."""
    attempt: str = ""

    @property
    def is_error(self) -> bool:
        """Whether the record has an error message to show."""
        return self.kind in _ERRORS and bool(self.message)

    def error_lines(self) -> list[str]:
        """Return the message and the detail as the log shows them."""
        return [f"{_ERROR_PREFIX}{text.rstrip()}" for text in (self.message, self.detail) if text]

    def encode(self, attempt: str) -> bytes:
        """Return the line that stores this record for `attempt`."""
        message, _, _ = self.message.partition("\n")
        detail, _, _ = self.detail.partition("\n")
        stored = ExitRecord(message, self.kind, detail, attempt)
        return f"{_MARKER}{json.dumps(asdict(stored), ensure_ascii=False)}\n".encode(errors="replace")


_SCHEMA = TypeAdapter(ExitRecord)


def write_record(record: ExitRecord) -> None:
    """Send `record` to the launcher, if there is one. Errors are ignored so that a rank can exit on a full disk."""
    if attempt := os.environ.get(ATTEMPT):
        with contextlib.suppress(OSError):
            os.write(2, record.encode(attempt))  # a script may have replaced `sys.stderr`


def report_error(record: ExitRecord) -> None:
    """Send `record` to the launcher, and log its message for people."""
    write_record(record)
    write_log("\n".join(record.error_lines()))


def parse_records(log: str, attempt: str) -> list[ExitRecord]:
    """Return all records in `log` of `attempt` and the attempts nested in it, and placeholders for damaged records."""
    records = []
    for text in _RECORD_START.split(log)[1:]:  # a record may follow an unfinished line
        try:
            records.append(_SCHEMA.validate_json(text.partition("\n")[0]))
        except ValidationError:
            records.append(ExitRecord("", ExitKind.DAMAGED, attempt=attempt))
    return [record for record in records if record.attempt.startswith(attempt)]


def current_records(log: str, attempt: str) -> list[ExitRecord]:
    """Return the records that say why `attempt` has ended, with the root cause first.

    The records of the latest nested attempt come first, because the processes that supervise it fail as a consequence.
    """
    records = parse_records(log, attempt)
    nested = list(dict.fromkeys(record.attempt for record in records if record.attempt != attempt))
    return [record for owner in (*nested[-1:], attempt) for record in records if record.attempt == owner]


def strip_records(log: str) -> str:
    """Return the part of `log` that is meant for people."""
    return _RECORD_LINE.sub("", log)
