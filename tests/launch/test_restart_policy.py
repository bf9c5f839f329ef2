"""When failed clusters are restarted, and how restarts are reported."""

from __future__ import annotations

import math
import os
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from moe_fragment.launch import restart_policy
from moe_fragment.launch.exit_record import ExitKind
from moe_fragment.launch.processes import Launcher, stop
from moe_fragment.launch.restart_policy import RestartPolicy
from tests.launch.fake_ranks import reports
from tests.launch.test_processes import keep_handlers, start


def test_each_failure_is_reported_with_its_cause_and_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.01)
    monkeypatch.setattr(restart_policy, "_MAX_STARTS", 3)
    log = tmp_path / "log"
    messages = list[str]()
    ends = iter((f"{reports('no room on the disk')}exit(1)", "exit(1)", "import time; time.sleep(60)"))
    launchers = [
        start(log, "print('INFO ' * 99, 'phase: taking the first step', sep='\\n'); exit(247)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]

    def begin(name: str) -> Launcher:
        assert name == "ada"
        return start(log, next(ends))

    policy = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=messages.append)
    deadline = time.monotonic() + 60
    while len(messages) < 3 and time.monotonic() < deadline:
        assert policy.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert messages == [
        f"cluster ada restarts in 0.01 s: its rank 0 was killed (SIGKILL); its log is {log}",
        f"cluster ada restarts in 0.02 s: no room on the disk; its log is {log}",
        f"cluster ada restarts in 0.04 s: it ended with code 1; its log is {log}",
    ]


def test_cluster_with_a_full_disk_is_restarted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the command nor the cause of the failure can be written to the log."""
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.01)
    room = os.statvfs_result((4096, 4096, 9, 0, 0, 9, 9, 9, 0, 255))
    monkeypatch.setattr(os, "statvfs", lambda _: room)
    log = tmp_path / "log"
    messages = list[str]()
    launchers = [
        start(
            log, "import time; print('phase: taking the first step', flush=True); time.sleep(0.5); exit(2)"
        ),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    (tmp_path / "launcher.log").symlink_to("/dev/full")

    def begin(name: str) -> Launcher:
        return Launcher.run([sys.executable, "-c", "import time; time.sleep(60)"], tmp_path, name, 1, {})

    policy = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=messages.append)
    deadline = time.monotonic() + 60
    while (first := launchers[0]).log == log and time.monotonic() < deadline:
        assert policy.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert messages == [f"cluster ada restarts in 0.01 s: the disk of {tmp_path} is full; its log is {log}"]
    assert first.log == tmp_path / "launcher.log"


def test_startup_failure_is_not_retried(tmp_path: Path) -> None:
    """If several clusters have failed, the first one is reported as the cause."""
    launchers = [
        start(tmp_path / "ada", "import time; time.sleep(0.5); exit('moe-fragment: the other is gone')"),
        start(tmp_path / "bob", "exit('moe-fragment: out of memory')"),
    ]
    policy = RestartPolicy(launchers, pytest.fail, 1, frozen_s=60.0, report=pytest.fail)
    deadline = time.monotonic() + 60
    while (failed := policy.poll()) is None and time.monotonic() < deadline:
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert failed is launchers[1]


def test_cluster_that_lost_its_log_between_two_polls_is_restarted(tmp_path: Path) -> None:
    messages = list[str]()
    launchers = [
        start(tmp_path / "log", "print('phase: taking the first step'); exit(247)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    launchers[0].process.wait()
    launchers[0].log.unlink()
    policy = RestartPolicy(launchers, lambda _: launchers[0], 1, frozen_s=60.0, report=messages.append)
    failed = policy.poll()
    with keep_handlers():
        stop(launchers)
    assert failed is None
    assert messages[0].startswith("cluster ada restarts in 1 s")


def test_failed_restart_is_retried_while_other_clusters_continue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The restarting cluster's log cannot be written until the disk has space again."""
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.01)
    messages = list[str]()
    launchers = [
        start(tmp_path / "log", "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    room = iter([False, True])

    def begin(_: str) -> Launcher:
        if not next(room):
            raise OSError(28, "No space left on device", "log")
        return start(tmp_path / "log", "import time; time.sleep(60)")

    policy = RestartPolicy(launchers, begin, 1, frozen_s=60.0, report=messages.append)
    first = launchers[0]
    deadline = time.monotonic() + 60
    while launchers[0] is first and time.monotonic() < deadline:
        assert policy.poll() is None
        time.sleep(0.01)
    with keep_handlers():
        stop(launchers)
    assert messages[1:] == [
        "cluster ada cannot be started now ([Errno 28] No space left on device: 'log'); the others continue without it"
    ]
    assert next(room, None) is None


def test_cluster_that_cannot_rejoin_does_not_stop_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A cluster that reports bad input, such as a corrupt run directory, is restarted only once."""
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.01)
    log = tmp_path / "log"
    messages = list[str]()
    launchers = [
        start(log, "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    attempts = iter([f"{reports('no file')}exit(2)"])
    policy = RestartPolicy(
        launchers, lambda _: start(log, next(attempts)), 1, frozen_s=60.0, report=messages.append
    )
    deadline = time.monotonic() + 60
    while len(messages) < 2 and time.monotonic() < deadline:
        assert policy.poll() is None
        time.sleep(0.01)
    assert [policy.poll() for _ in range(9)] == [None] * 9
    assert messages[1:] == [
        f"cluster ada cannot rejoin, and the others continue without it: no file; its log is {log}"
    ]
    launchers[1].kill()
    launchers[1].process.wait()
    assert policy.poll() is launchers[0]
    with keep_handlers():
        stop(launchers)


@pytest.mark.parametrize("chain", [False, True])
def test_only_a_cross_cluster_pipeline_gives_up(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, chain: bool
) -> None:
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.0)
    messages = list[str]()
    launchers = [
        start(tmp_path / "log", "print('phase: taking the first step'); exit(1)"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    launchers[0].process.wait()

    def begin(name: str) -> Launcher:
        return Launcher.run(["true"], tmp_path / "log" / "below a file", name, 1, {})

    policy = RestartPolicy(launchers, begin, 1, needs_all=chain, frozen_s=60.0, report=messages.append)
    *_, failed = (policy.poll() for _ in range(9))
    with keep_handlers():
        stop(launchers)
    assert failed is (launchers[0] if chain else None)
    assert messages[-1].startswith(
        "giving up on cluster ada" if chain else "cluster ada cannot be started now"
    )
    assert ("the run cannot continue" in messages[-1]) == chain


@pytest.mark.parametrize(
    ("kind", "needs_all", "delays"),
    [
        (ExitKind.UNREACHABLE, False, [1, 2, 4, 8, 16, *[30] * 7]),
        (ExitKind.UNREACHABLE, True, [1, 2, 4, 8, 16, *[30] * 7]),
        (ExitKind.ERROR, False, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 900, 900]),
    ],
)
def test_restarts_go_on_with_a_capped_delay(tmp_path, monkeypatch, kind, needs_all, delays) -> None:
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(restart_policy, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(restart_policy, "_POLL_S", math.inf)
    failure = f"{reports('it is down', kind)}exit(1)"
    launchers = [
        start(tmp_path / "log", f"print('phase: taking the first step', flush=True)\n{failure}"),
        start(tmp_path / "other", "import time; time.sleep(60)"),
    ]
    messages = []
    policy = RestartPolicy(
        launchers,
        lambda _: start(tmp_path / "log", failure),
        1,
        needs_all=needs_all,
        frozen_s=60.0,
        report=messages.append,
    )
    waited = []
    for _ in delays:
        failed = launchers[0]
        failed.process.wait()
        failed_at_s = clock.now_s
        while policy.poll() is None and launchers[0] is failed:
            clock.now_s += 1
        waited.append(clock.now_s - failed_at_s)
    with keep_handlers():
        stop(launchers)
    assert waited == delays
    if kind is ExitKind.UNREACHABLE:
        assert len(messages) == 6
        assert "is unreachable, and is tried every 30 s until it answers: it is down" in messages[-1]
