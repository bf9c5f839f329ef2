"""What a rank does before its first step. The first rank of a cluster says it; whoever reads its log can show it."""

from __future__ import annotations

import contextlib
import os
import sys

PHASES = (
    "importing torch and DeepSpeed",
    "reading the text",
    "meeting the other clusters",
    "building the model",
    "taking the first step",
)
"""What a rank says it is doing until it trains, in this order; the first is where every rank begins."""
_MARK = "phase: "


def tell(phase: str) -> None:
    """Write into the log of this rank's launcher what begins now."""
    assert phase in PHASES
    if os.environ.get("LOCAL_RANK", "0") == "0":
        write_log(f"{_MARK}{phase}")


def write_log(text: str) -> None:
    """Add lines to the log of this rank's launcher, if its disk has room; a rank has to end without it too."""
    with contextlib.suppress(OSError):
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def phase_of(lines: str) -> int:
    """Index of the phase that a log ends in."""
    told = [line.removeprefix(_MARK) for line in lines.splitlines() if line.startswith(_MARK)]
    return max((PHASES.index(phase) for phase in told if phase in PHASES), default=0)
