"""SIGTERM ends a rank, unless it came to every process of a job, whose `join` knows better; being stuck ends it too."""

from __future__ import annotations

import signal
import subprocess
import sys
import time

import psutil

from moe_fragment.launch.parent_watch import is_alive
from moe_fragment.launch.processes import sheltered
from tests.patience import patient

RANK = """
import time
from moe_fragment.fault_tolerance.watchdog import PeerWatch
watch = PeerWatch("ada", 0)
print("ready", flush=True)
time.sleep(600)
"""
LAUNCHER = f"""
import os, subprocess, sys, time
ranks = [subprocess.Popen([sys.executable, "-c", {RANK!r}], env={{**os.environ, "LOCAL_SIZE": "2"}}) for _ in "12"]
while None in [rank.poll() for rank in ranks]:
    time.sleep(0.01)
"""


def test_a_signal_to_all_is_for_join() -> None:
    with sheltered():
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
        psutil.wait_procs([first], patient(10.0))
        second.terminate()  # as a launcher does when a rank has died
        assert launcher.wait(patient(10.0)) == 0
    finally:
        for process in (launcher, *filter(is_alive, ranks)):
            process.kill()
        launcher.communicate()


def test_a_rank_that_is_stuck_ends_itself() -> None:
    """Threads go on, so that it seems alive; the others have gone on without it."""
    code = RANK.replace("time.sleep", "watch.end_if_stuck(lambda: True, 0.1); time.sleep")
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=patient(60.0))
    assert done.returncode == 1
    assert "is stuck, and the other clusters have gone on without it: it ends" in done.stderr
