"""Measures the CPU time of this process and its descendants, whether they have ended or still run."""

from __future__ import annotations

import contextlib
import os
import resource
from pathlib import Path

_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_TIME_FIELDS = slice(11, 15)
"""utime, stime, cutime and cstime among the fields that follow the command name in /proc/PID/stat."""


def measure_cpu_s() -> float:
    """Return the CPU seconds that this process and its descendants have used so far.

    The kernel adds a process's time to its parent's when the parent waits for it. A process that outlives its
    parent is therefore not counted.
    """
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    total_s = sum(usage.ru_utime + usage.ru_stime for usage in usages)
    pending = _list_children(os.getpid())
    while pending:
        pid = pending.pop()
        with contextlib.suppress(OSError):  # the process has just ended
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            total_s += sum(map(int, fields[_TIME_FIELDS])) / _TICKS_PER_S
            pending += _list_children(pid)
    return total_s


def _list_children(pid: int) -> list[int]:
    children: list[int] = []
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(OSError):  # the thread has just ended
            children += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_bytes().split())
    return children
