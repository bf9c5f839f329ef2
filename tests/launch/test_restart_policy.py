"""A lost cluster is started again, which takes one sentence to say."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path

import pytest

from moe_fragment.launch import restart_policy as policy
from moe_fragment.launch.processes import Launcher, stop
from moe_fragment.launch.restart_policy import RestartPolicy
from tests.launch.test_processes import keep_handlers, start


def test_each_loss_is_a_sentence_with_its_cause_and_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy, "_FIRST_WAIT_S", 0.01)
    monkeypatch.setattr(policy, "_MAX_STARTS", 3)
    log, said = tmp_path / "log", list[str]()
    ends = iter(("print('moe-fragment: no room on the disk'); exit(1)", "exit(1)"))
    launchers = [
        start(log, "print('INFO ' * 99, 'phase: taking the first step', sep='\\n'); exit(247)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]

    def begin(name: str) -> Launcher:
        assert name == "ada"
        return start(log, next(ends))

    watched = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=said.append)
    deadline = time.monotonic() + 60
    while len(said) < 3 and time.monotonic() < deadline:
        assert watched.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert said == [
        f"cluster ada restarts in 0.01 s: its rank 0 was killed (SIGKILL); its log is {log}",
        f"cluster ada restarts in 0.02 s: no room on the disk; its log is {log}",
        f"cluster ada has failed 3 times, and the others continue without it: it ended with code 1; its log is {log}",
    ]


def test_a_full_disk_may_have_room_later(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing can be written to the log then, neither the command nor why a cluster ends."""
    monkeypatch.setattr(policy, "_FIRST_WAIT_S", 0.01)
    room = os.statvfs_result((4096, 4096, 9, 0, 0, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: room)
    log, said = tmp_path / "log", list[str]()
    launchers = [
        start(
            log, "import time; print('phase: taking the first step', flush=True); time.sleep(0.5); exit(2)"
        ),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    (tmp_path / "launcher.log").symlink_to("/dev/full")

    def begin(name: str) -> Launcher:
        return Launcher.run([sys.executable, "-c", "import time; time.sleep(60)"], tmp_path, name, 1, {})

    watched = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=said.append)
    deadline = time.monotonic() + 60
    while (first := launchers[0]).log == log and time.monotonic() < deadline:
        assert watched.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert said == [f"cluster ada restarts in 0.01 s: the disk of {tmp_path} is full; its log is {log}"]
    assert first.log == tmp_path / "launcher.log"


def test_what_cannot_train_is_not_started_again(tmp_path: Path) -> None:
    """It would end the same way. Of several that have ended the first is the cause."""
    launchers = [
        start(tmp_path / "ada", "import time; time.sleep(0.5); exit('moe-fragment: the other is gone')"),
        start(tmp_path / "bob", "exit('moe-fragment: out of memory')"),
    ]
    watched = RestartPolicy(launchers, pytest.fail, 1, frozen_s=60.0, report=pytest.fail)
    deadline = time.monotonic() + 60
    while (failed := watched.poll()) is None and time.monotonic() < deadline:
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert failed is launchers[1]


def test_a_full_disk_does_not_end_the_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing can be written into the log of the cluster that is to be started; there may be room later."""
    monkeypatch.setattr(policy, "_FIRST_WAIT_S", 0.01)
    said = list[str]()
    launchers = [
        start(tmp_path / "log", "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    room = iter([False, True])

    def begin(_: str) -> Launcher:
        if not next(room):
            raise OSError(28, "No space left on device", "log")
        return start(tmp_path / "log", "import time; time.sleep(60)")

    watched, first = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=said.append), launchers[0]
    deadline = time.monotonic() + 60
    while launchers[0] is first and time.monotonic() < deadline:
        assert watched.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert said[1:] == [
        "cluster ada cannot be started now ([Errno 28] No space left on device: 'log'); the others continue without it"
    ]
    assert next(room, None) is None


def test_one_that_cannot_come_back_does_not_end_the_others(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such as one whose run directory has been damaged; it is tried once."""
    monkeypatch.setattr(policy, "_FIRST_WAIT_S", 0.01)
    log, said = tmp_path / "log", list[str]()
    launchers = [
        start(log, "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    lives = iter(["print('moe-fragment: no file'); exit(2)"])
    watched = RestartPolicy(
        launchers, lambda _: start(log, next(lives)), 1, frozen_s=60.0, report=said.append
    )
    deadline = time.monotonic() + 60
    while len(said) < 2 and time.monotonic() < deadline:
        assert watched.poll() is None
        time.sleep(0.01)
    assert [watched.poll() for _ in range(9)] == [None] * 9
    assert said[1:] == [
        f"cluster ada cannot rejoin, and the others continue without it: no file; its log is {log}"
    ]
    launchers[1].kill()
    launchers[1].process.wait()
    assert watched.poll() is launchers[0]
    with keep_handlers():
        stop(launchers)


@pytest.mark.parametrize("chain", [False, True])
def test_giving_up_is_reported_and_ends_a_chain(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chain: bool
) -> None:
    monkeypatch.setattr(policy, "_FIRST_WAIT_S", 0.0)
    said = list[str]()
    launchers = [
        start(tmp_path / "log", "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    launchers[0].process.wait()

    def begin(name: str) -> Launcher:
        return Launcher.run(["true"], tmp_path / "log" / "below a file", name, 1, {})

    watched = RestartPolicy(launchers, begin, 1, needs_all=chain, frozen_s=60.0, report=said.append)
    *_, failed = (watched.poll() for _ in range(9))
    with keep_handlers():
        stop(launchers)
    assert failed is (launchers[0] if chain else None)
    assert said[-1].startswith("giving up on cluster ada")
    assert ("the run cannot continue" in said[-1]) == chain
