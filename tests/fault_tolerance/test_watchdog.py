"""The watchdog exits a rank that hangs or receives SIGTERM, but leaves job-wide preemption signals to `join`."""

from __future__ import annotations

import signal
import subprocess
import sys
import time

import psutil
import pytest

from moe_fragment.launch.parent_watch import is_alive
from moe_fragment.launch.processes import termination_signals_blocked
from tests.patience import scale_timeout

RANK = """
import time
from moe_fragment.fault_tolerance.watchdog import Watchdog
watch = Watchdog("ada", 0)
print("ready", flush=True)
time.sleep(600)
"""
LAUNCHER = f"""
import os, subprocess, sys, time
ranks = [subprocess.Popen([sys.executable, "-c", {RANK!r}], env={{**os.environ, "LOCAL_SIZE": "2"}}) for _ in "12"]
while None in [rank.poll() for rank in ranks]:
    time.sleep(0.01)
"""


@pytest.mark.slow
def test_job_wide_sigterm_is_left_to_join() -> None:
    with termination_signals_blocked():
        launcher = subprocess.Popen([sys.executable, "-c", LAUNCHER], stdout=subprocess.PIPE, text=True)
    assert launcher.stdout is not None
    assert [launcher.stdout.readline() for _ in "12"] == ["ready\n"] * 2
    first, second = ranks = psutil.Process(launcher.pid).children()
    try:
        for process in (launcher, *ranks):
            process.send_signal(signal.SIGTERM)
        time.sleep(0.5)
        assert launcher.poll() is None
        assert all(map(is_alive, ranks))
        first.kill()
        psutil.wait_procs([first], scale_timeout(10.0))
        second.terminate()  # as a launcher does when a rank has died
        assert launcher.wait(scale_timeout(10.0)) == 0
    finally:
        for process in (launcher, *filter(is_alive, ranks)):
            process.kill()
        launcher.communicate()


def test_hung_rank_exits_after_eviction() -> None:
    """Background threads keep a hung rank looking alive, although the fleet has continued without it."""
    code = RANK.replace("time.sleep", "watch.exit_if_evicted(lambda: True, 0.1); time.sleep")
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=scale_timeout(60.0)
    )
    assert done.returncode == 1
    assert "is unresponsive and was evicted from the fleet; exiting" in done.stderr
