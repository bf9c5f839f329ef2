"""A file through which the nodes of a Slurm job step tell `moe-fragment join` whether they were preempted.

Slurm announces a preemption with SIGTERM to the job's steps, but not to the batch script in which `join` runs. It sends
the same signal to the remaining nodes when one has failed. This file lets the nodes tell the two apart and notify
`join`. Its single byte is overwritten in place, which needs no free disk space and is visible to other hosts at once.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

RUNNING, PREEMPTED, ABORTED = b"R", b"P", b"A"


class JobStepState:
    """The file in a cluster's run directory that says whether its Slurm job step is running, preempted or aborted."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / ".job-step"

    def begin(self) -> None:
        """Record that a new job step starts."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        self._path.touch()
        self.write(RUNNING)

    def write(self, state: bytes) -> None:
        """Write `RUNNING`, `PREEMPTED` or `ABORTED` to the state file. Do nothing if it is missing or unwritable."""
        with contextlib.suppress(OSError), self._path.open("r+b") as file:
            file.write(state)

    def read(self) -> bytes:
        """Return the Slurm job step's state: `RUNNING`, `PREEMPTED` or `ABORTED`.

        An unreadable state file counts as `ABORTED`, because the cluster could not save a checkpoint there either.
        """
        with contextlib.suppress(OSError):
            return self._path.read_bytes() or ABORTED
        return ABORTED
