"""Runs that take turns on one machine."""

import subprocess
import sys

import psutil
import pytest

from benchmarks.architecture.turns import run_in_turns, running_s

AWAIT_THE_OTHER = """
import os, pathlib, sys, time, psutil
own, other = map(pathlib.Path, sys.argv[1:3])
own.symlink_to(str(os.getpid()))
while not other.is_symlink():
    time.sleep(0.01)
if sys.argv[3] == "observe":
    while psutil.Process(int(other.readlink().name)).status() != psutil.STATUS_STOPPED:
        time.sleep(0.01)
    own.with_suffix(".seen").touch()
else:
    while not other.with_suffix(".seen").exists():
        time.sleep(0.01)
"""


def test_commands_alternate_and_suspend_their_children(tmp_path):
    observer = [sys.executable, "-c", AWAIT_THE_OTHER, tmp_path / "a", tmp_path / "b", "observe"]
    child = [sys.executable, "-c", AWAIT_THE_OTHER, tmp_path / "b", tmp_path / "a", "wait"]
    parent = [sys.executable, "-c", "import subprocess, sys; subprocess.check_call(sys.argv[1:])", *child]
    pauses = run_in_turns([observer, parent], turn_s=0.1)
    assert (tmp_path / "a.seen").exists()
    assert all(len(own) > 1 for own in pauses)


def test_a_failed_command_ends_the_others():
    before = psutil.Process().children()
    with pytest.raises(subprocess.CalledProcessError, match="exit status 3"):
        run_in_turns([["sleep", "600"], ["sh", "-c", "exit 3"]], turn_s=0.1)
    assert set(psutil.Process().children()) <= set(before)


def test_pauses_do_not_count():
    lengths = running_s(starts=[0, 2, 13, 36], ends=[2, 13, 36, 37], pauses=[(2.5, 12.5), (14, 24), (25, 35)])
    assert lengths.tolist() == [2, 1, 3, 1]
