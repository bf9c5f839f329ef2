"""A launcher exits together with the process given by `--parent-pid`."""

from __future__ import annotations

import signal
import subprocess
import sys

import pytest

from moe_fragment.launch.parent_watch import exit_with_parent
from moe_fragment.schema import ConfigError
from tests.patience import scale_timeout

WATCH = """
import sys, time
from moe_fragment.launch.parent_watch import exit_with_parent
exit_with_parent(int(sys.argv[1]))
print("watching", flush=True)
time.sleep(60)
"""


def test_exits_when_the_parent_becomes_a_zombie() -> None:
    """The parent is never reaped, as in a container without an init process."""
    with subprocess.Popen(["sleep", "60"]) as parent_pid:
        watching = subprocess.Popen(
            [sys.executable, "-c", WATCH, str(parent_pid.pid)], stdout=subprocess.PIPE, text=True
        )
        with watching:
            assert watching.stdout is not None
            assert watching.stdout.readline() == "watching\n"
            assert watching.poll() is None
            parent_pid.kill()
            assert watching.wait(scale_timeout(20)) == -signal.SIGTERM


def test_missing_parent_is_rejected() -> None:
    gone = subprocess.Popen(["true"])
    gone.wait()
    with pytest.raises(ConfigError, match=f"--parent-pid: there is no process {gone.pid} on this machine"):
        exit_with_parent(gone.pid)
