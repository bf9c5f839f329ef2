"""A process that ends with the one that wanted it."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from moe_fragment.launch.parent_watch import exit_with_parent
from moe_fragment.schema import ConfigError
from tests.patience import patient

WATCH = """
import sys, time
from moe_fragment.launch.parent_watch import exit_with_parent
exit_with_parent(int(sys.argv[1]))
print("watching", flush=True)
time.sleep(60)
"""


def test_ends_when_its_owner_was_killed_even_if_nobody_collects_that() -> None:
    """The owner stays a zombie here, as in a container whose first process collects none."""
    with subprocess.Popen(["sleep", "60"]) as parent_pid:
        watching = subprocess.Popen(
            [sys.executable, "-c", WATCH, str(parent_pid.pid)], stdout=subprocess.PIPE, text=True
        )
        with watching:
            assert watching.stdout is not None
            assert watching.stdout.readline() == "watching\n"
            assert watching.poll() is None
            parent_pid.kill()
            assert watching.wait(patient(20)) == -signal.SIGTERM


def test_an_owner_that_is_gone_is_a_mistake() -> None:
    gone = subprocess.Popen(["true"])
    gone.wait()
    with pytest.raises(ConfigError, match=f"--parent-pid: there is no process {gone.pid} on this machine"):
        exit_with_parent(gone.pid)
