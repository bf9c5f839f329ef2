"""Checking who holds a run's lock does not disturb the launch."""

import fcntl
import os

import pytest

from moe_fragment.run_directory import LockHeldError, RunLock, lock_holder, lock_status


def test_a_status_check_keeps_the_final_status(tmp_path):
    lock = RunLock(tmp_path)
    lock.set_status("complete")
    assert lock_holder(tmp_path).process == os.getpid()
    with pytest.raises(LockHeldError):
        RunLock(tmp_path)
    lock.release()
    assert lock_holder(tmp_path) is None
    assert lock_status(tmp_path) == "complete"


def test_a_launch_waits_for_a_status_check(tmp_path, monkeypatch):
    with (tmp_path / ".lock").open("w+") as check:
        fcntl.flock(check, fcntl.LOCK_SH)
        monkeypatch.setattr("time.sleep", lambda _: check.close())
        lock = RunLock(tmp_path)
    assert lock_holder(tmp_path).process == os.getpid()
    lock.release()
