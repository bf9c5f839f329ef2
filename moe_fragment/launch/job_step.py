"""The state of the Slurm job step that runs a cluster's ranks, shared between `join` and the step's nodes.

Slurm announces a preemption with SIGTERM to the job's steps, but not to the batch script in which `join` runs. It sends
the same signal to the remaining nodes when one has failed. This file lets the nodes tell the two apart and notify
`join`. Its single byte is overwritten in place, which needs no free disk space and is visible to other hosts at once.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

RUNNING, PREEMPTED, ABORTED = b"R", b"P", b"A"


class JobStepState:
    """The file in a cluster's run directory that holds the state of its current job step."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ".job-step"

    def begin(self) -> None:
        """Record that a new job step starts."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.touch()
        self.write(RUNNING)

    def write(self, state: bytes) -> None:
        """Change the state. Does nothing if the file is missing or cannot be written."""
        with contextlib.suppress(OSError), self._path.open("r+b") as file:
            file.write(state)

    def read(self) -> bytes:
        """Return the state; `ABORTED` if the file is unreadable, in which case the cluster cannot save either."""
        with contextlib.suppress(OSError):
            return self._path.read_bytes() or ABORTED
        return ABORTED
