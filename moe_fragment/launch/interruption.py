"""Tells `join` that a cluster has lost its peers, so that a failure which follows is not blamed on the cluster.

The gateway that notices writes an exit record. An exit code could not carry this information: the launcher reports the
code of whichever rank exits first, and a user's script chooses its own.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

from moe_fragment.launch.exit_record import ExitKind, ExitRecord, write_record
from moe_fragment.launch.parent_watch import LAUNCH_PID
from moe_fragment.launch.startup_phases import write_log

RETRY_NOTE = "the cluster has lost its peers and starts again"


def announce_interruption(reason: str) -> None:
    """Record that this cluster has lost a peer or its place in the fleet, if a launcher supervises this rank."""
    if LAUNCH_PID in os.environ:
        write_record(ExitRecord(reason, ExitKind.INTERRUPTED))
        write_log(f"lost contact: {reason}")


def find_interruption(records: Sequence[ExitRecord]) -> str:
    """Return the reason for the last interruption among `records`, or an empty string."""
    return next((record.message for record in reversed(records) if record.kind is ExitKind.INTERRUPTED), "")
