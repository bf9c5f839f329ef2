"""Tells `join` that a cluster has lost its peers, so that a failure which follows is not blamed on the cluster.

The gateway that notices writes a line to the launcher log. An exit code could not carry this information: the launcher
reports the code of whichever rank exits first, and a user's script chooses its own.
"""

from __future__ import annotations

import os

from moe_fragment.launch.parent_watch import LAUNCH_PID
from moe_fragment.launch.startup_phases import PHASES, write_log

_PREFIX = "lost contact: "
RETRY_NOTE = "the cluster has lost its peers and starts again"


def announce_interruption(reason: str) -> None:
    """Record that this cluster has lost a peer or its place in the fleet, if a launcher supervises this rank."""
    if LAUNCH_PID in os.environ:
        write_log(f"{_PREFIX}{reason}")


def find_interruption(log: str) -> str:
    """Return the reason for the last interruption in the text of a launcher log, or an empty string."""
    reasons = [line.removeprefix(_PREFIX) for line in log.splitlines() if line.startswith(_PREFIX)]
    return reasons[-1] if reasons else ""


def is_retrying(log: str) -> bool:
    """Return whether `join` has restarted the cluster after an interruption, and the cluster has not trained since."""
    return log.rfind(RETRY_NOTE) > log.rfind(PHASES[-1])
