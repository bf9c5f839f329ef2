"""Timeouts that scale with the machine: `scale_timeout(60)` is 60 on two idle cores and more on slower ones.

Timeouts only catch hangs, so they must exceed the normal duration on any machine. A fixed workload measures
the machine's speed once per test run; `TEST_PATIENCE=4 pytest` sets the factor instead. Timeouts also grow
when the load exceeds what the tests themselves cause.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time

_WORK = "sum(number * number % 7 for number in range(5_000_000))"
_WORK_S = 0.3
"""The duration of `_WORK` on the reference machine, running on two cores at once."""
_USUAL_LOAD = 3.0
"""The load average per core when only two test workers are running."""
_VARIABLE = "TEST_PATIENCE"


def scale_timeout(timeout: float) -> float:
    """Scale a timeout, in any unit, by this machine's speed and current load."""
    return timeout * max(FACTOR, os.getloadavg()[0] / (_USUAL_LOAD * (os.cpu_count() or 1)))


def limits(**timeouts_s: float) -> dict[str, str]:
    """Return scaled timeouts for a recipe's `fabric` section: `exchange=20` sets `exchange_timeout`."""
    scaled = {name: scale_timeout(timeout_s) for name, timeout_s in timeouts_s.items()}
    if "heartbeat" in scaled and "exchange" not in scaled:  # it must stay below the default exchange timeout
        scaled["heartbeat"] = min(scaled["heartbeat"], 50.0)
    return {f"{name}_timeout": f"{timeout_s:g} s" for name, timeout_s in scaled.items()}


def _measure_slowdown() -> float:
    """Measure this machine's slowdown relative to the reference machine; at least 1."""
    began, used_s = time.monotonic(), _children_s()
    for process in [subprocess.Popen([sys.executable, "-ISc", _WORK]) for _ in range(2)]:
        process.wait()
    took_s, each_s = time.monotonic() - began, (_children_s() - used_s) / 2
    crowd = (os.getloadavg()[0] + 2) / (os.cpu_count() or 1)
    return max(1.0, took_s / _WORK_S, crowd * each_s / _WORK_S)


def _children_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


# Export the factor so that test workers and their subprocesses share it.
if not os.environ.get(_VARIABLE):
    os.environ[_VARIABLE] = f"{_measure_slowdown():.1f}"
FACTOR = float(os.environ[_VARIABLE])
