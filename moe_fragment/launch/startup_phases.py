"""Reports the phases that a rank goes through before training, such as loading the data.

Local rank 0 logs the start of each phase. The launcher reads that log to display progress.
"""

from __future__ import annotations

import contextlib
import os
import sys

WAITING_PHASE = "waiting for the other clusters"
PHASES = (
    "importing torch and DeepSpeed",
    WAITING_PHASE,
    "loading the data",
    "building the model",
    "receiving the expert replicas",
    "taking the first step",
)
"""The phases before training, in order. Every rank starts in the first one."""
STEP_COMPLETED = "step completed"
_PREFIX = "phase: "
reached_phases: set[str] = set()
"""The phases that this process has announced, and `STEP_COMPLETED` after its first step."""


def announce_phase(phase: str) -> None:
    """Record that a startup phase begins; local rank 0 also writes it to the launcher log."""
    assert phase in PHASES
    reached_phases.add(phase)
    if os.environ.get("LOCAL_RANK", "0") == "0":
        write_log(f"{_PREFIX}{phase}")


def write_log(text: str) -> None:
    """Write a line to the launcher log (stderr). Errors are ignored so that a rank can still exit on a full disk."""
    with contextlib.suppress(OSError):
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def phase_of(lines: str) -> int:
    """Return how far startup has progressed, as an index into `PHASES`.

    `lines` is the text of the launcher log, in which each phase is announced when it begins.
    """
    reported = [line.removeprefix(_PREFIX) for line in lines.splitlines() if line.startswith(_PREFIX)]
    return max((PHASES.index(phase) for phase in reported if phase in PHASES), default=0)
