"""Checking who holds a run's lock does not disturb the launch."""

import fcntl
import os

import pytest

from moe_fragment.run_directory import HeldError, RunLock, holder_of, last_word


def test_a_status_check_keeps_the_final_status(tmp_path):
    lock = RunLock(tmp_path)
    lock.say("complete")
    assert holder_of(tmp_path).process == os.getpid()
    with pytest.raises(HeldError):
        RunLock(tmp_path)
    lock.release()
    assert holder_of(tmp_path) is None
    assert last_word(tmp_path) == "complete"


def test_a_launch_waits_for_a_status_check(tmp_path, monkeypatch):
    with (tmp_path / ".lock").open("w+") as check:
        fcntl.flock(check, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: check.close())
        lock = RunLock(tmp_path)
    assert holder_of(tmp_path).process == os.getpid()
    lock.release()
