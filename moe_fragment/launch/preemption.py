"""Tell a cluster to checkpoint and leave the fleet, through a file that its rank 0 reads at every step.

A file is used because a signal would make the deepspeed launcher kill the ranks, and the coordinator may be
unreachable. The file is created before the first step: on a shared file system, a new file can take a minute to become
visible to other hosts, whereas changes to an existing file are visible as soon as it is opened.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.schema import ConfigError

NOW, AFTER_OUTER_STEP, STAY = 0, 1, 2
"""Preemption requests: leave after this step, leave after the next outer step, or keep training."""
_WORDS = {"now": NOW, "after a merge": AFTER_OUTER_STEP}
LEFT = os.EX_TEMPFAIL
"""Exit code (75) with which `join` asks SkyPilot or Kubernetes to start its cluster again."""


class ClusterLeftError(LaunchError):
    """A cluster on SkyPilot or Kubernetes left before the run was complete, through no fault of its own."""


class PreemptionNotice:
    """The file in a cluster's run directory through which the launcher asks the cluster to leave."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "notice"

    def begin(self) -> None:
        """Create an empty preemption request file, discarding any request left by an earlier start of the cluster."""
        try:
            self._path.write_text("", encoding="utf-8")
        except OSError as error:
            raise ConfigError(
                f"{self._path}: cannot be written ({error.strerror}); preemption needs this file, so make it writable"
            ) from None

    def write(self, request: int) -> None:
        """Ask the cluster to leave the fleet. `request` is `NOW` (after the current step) or `AFTER_OUTER_STEP`."""
        (word,) = (word for word, meaning in _WORDS.items() if meaning == request)
        self._path.write_text(word, encoding="utf-8")

    def read(self) -> int:
        """Return the current preemption request, or `STAY` if there is none."""
        try:
            return _WORDS.get(self._path.read_text(encoding="utf-8"), STAY)
        except OSError, UnicodeError:
            return STAY

    def end(self) -> None:
        """Delete the preemption request file if it exists."""
        with contextlib.suppress(OSError):
            self._path.unlink()
