"""Timeouts for tests, of two kinds.

* A *deadline* only catches a hang, so a generous one costs nothing. `scale_timeout(60)` is 60 on two idle cores,
  and grows with the machine's measured slowdown and current load, up to `MAX_FACTOR` times.
* A *wait* is a timeout that the test waits out, such as a heartbeat timeout. `scale_wait(5)` adds a fixed margin
  and depends on no measurement.

On a slow or busy machine, `TEST_PATIENCE=4 pytest` multiplies both kinds by 4 instead.
"""

from __future__ import annotations

import os
import resource
import subprocess
import sys
import time

MAX_FACTOR = 8.0
_MARGIN_S = 2.0
"""How long the other worker's processes may keep a thread from running."""
_SHORT_S = 10.0
"""A test sets a timeout of the product below this only to wait it out."""
_WORK = "sum(number * number % 7 for number in range(5_000_000))"
_WORK_S = 0.3
"""The duration of `_WORK` on the reference machine, running on two cores at once."""
_USUAL_LOAD = 3.0
"""The load average per core when only two test workers are running."""
_MEASURED = "TESTS_MEASURED_SLOWDOWN"
_REQUESTED = float(os.environ.get("TEST_PATIENCE") or 0)


def scale_timeout(timeout: float) -> float:
    """Scale a deadline, in any unit, by this machine's speed and current load."""
    load = os.getloadavg()[0] / (_USUAL_LOAD * (os.cpu_count() or 1))
    return timeout * max(FACTOR, min(load, MAX_FACTOR))


def scale_wait(timeout_s: float) -> float:
    """Add a margin to a timeout that the test waits out. The margin at most doubles it."""
    return timeout_s * _REQUESTED if _REQUESTED else timeout_s + min(timeout_s, _MARGIN_S)


def scale_limit(timeout_s: float) -> float:
    """Scale a timeout that is given to the product: a short one as a wait, and a long one as a deadline."""
    if timeout_s < _SHORT_S:
        return scale_wait(timeout_s)
    return max(scale_wait(timeout_s), scale_timeout(timeout_s))  # keeps the order of a recipe's timeouts


def limits(**timeouts_s: float) -> dict[str, str]:
    """Return scaled timeouts for a recipe's `fabric` section: `exchange=20` sets `exchange_timeout`.

    The heartbeat timeout is always a wait, because it is what reveals a silent cluster.
    """
    scaled = {name: scale_limit(timeout_s) for name, timeout_s in timeouts_s.items()}
    if "heartbeat" in scaled:
        scaled["heartbeat"] = scale_wait(timeouts_s["heartbeat"])
        if "exchange" not in scaled:  # it must stay below the default exchange timeout
            scaled["heartbeat"] = min(scaled["heartbeat"], 50.0)
    return {f"{name}_timeout": f"{timeout_s:g} s" for name, timeout_s in scaled.items()}


def _measure_slowdown() -> float:
    """Measure this machine's slowdown relative to the reference machine; at least 1."""
    began = time.monotonic()
    used_s = _children_s()
    for process in [subprocess.Popen([sys.executable, "-ISc", _WORK]) for _ in range(2)]:
        process.wait()
    took_s = time.monotonic() - began
    each_s = (_children_s() - used_s) / 2
    crowd = (os.getloadavg()[0] + 2) / (os.cpu_count() or 1)
    return max(1.0, took_s / _WORK_S, crowd * each_s / _WORK_S)


def _children_s() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


# Export the measurement so that test workers and their subprocesses share it.
if not _REQUESTED and not os.environ.get(_MEASURED):
    os.environ[_MEASURED] = f"{_measure_slowdown():.1f}"
FACTOR = _REQUESTED or min(float(os.environ[_MEASURED]), MAX_FACTOR)
