"""Terminating a cluster's processes, and reporting failures from the log of the current attempt."""

from __future__ import annotations

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from moe_fragment.launch.exit_record import ExitRecord
from moe_fragment.launch.parent_watch import is_alive
from moe_fragment.launch.processes import Launcher, free_port, stop
from moe_fragment.launch.startup_phases import PHASES, phase_of
from tests.launch.fake_ranks import reports

LAUNCHER = """
import subprocess, sys
rank = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print('ready', flush=True); time.sleep(60)"
ranks = [subprocess.Popen([sys.executable, "-c", rank]) for _ in range(2)]
for rank in ranks:
    rank.wait()
"""


def start(log: Path, code: str, ranks: int = 1) -> Launcher:
    """Run Python code as a fake launcher."""
    with log.open("ab") as output:
        process = subprocess.Popen(
            [sys.executable, "-c", code], stdout=output, stderr=subprocess.STDOUT, start_new_session=True
        )
        return Launcher("ada", ranks, process, log, output.tell())


@contextlib.contextmanager
def keep_handlers() -> Iterator[None]:
    """Restore the signal handlers, which `stop` leaves ignored."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


@pytest.mark.parametrize("reused", [False, True], ids=["new numbers", "a number that another process had"])
def test_ranks_that_ignore_sigterm_are_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reused: bool
) -> None:
    monkeypatch.setattr("moe_fragment.launch.processes._GRACE_S", 0.5)
    launcher = start(tmp_path / "log", LAUNCHER, ranks=2)
    while launcher.output().count("ready") < 2:
        time.sleep(0.05)
    ranks = psutil.Process(launcher.process.pid).children()
    assert len(ranks) == 2
    if reused:  # simulate a stale psutil cache entry for a reused PID
        remembered = next(each for each in psutil.process_iter() if each.pid == ranks[0].pid)
        remembered._ident = (remembered.pid, 1.0)
    with keep_handlers():
        stop([launcher])
    deadline = time.monotonic() + 10.0
    while any(map(is_alive, ranks)) and time.monotonic() < deadline:
        time.sleep(0.05)
    assert not any(map(is_alive, ranks))


@pytest.mark.parametrize(
    ("code", "ranks", "story"),
    [
        (f"{reports('no')}print('a'); exit(2)", 2, "ended with code 2; LOG says:\n  moe-fragment: no"),
        ("print('a'); print('b'); exit(1)", 2, "ended with code 1; LOG says:\n  a\n  b"),
        ("exit(247)", 2, "ended because a rank was killed (SIGKILL); LOG says:\n  "),
        ("exit(247)", 1, "ended because its rank 0 was killed (SIGKILL); LOG says:\n  "),
    ],
)
def test_failure_report(tmp_path: Path, code: str, ranks: int, story: str) -> None:
    log = tmp_path / "log"
    log.write_bytes(ExitRecord("of an earlier launch").encode(""))
    launcher = start(log, code, ranks)
    launcher.process.wait()
    assert launcher.failure_report() == f"cluster ada {story.replace('LOG', str(log))}"


def test_phase_is_the_latest_announced() -> None:
    assert phase_of("") == 0
    log_text = f"INFO\nphase: {PHASES[1]}\nWARNING\nphase: {PHASES[3]}\nphase: unknown\n"
    assert phase_of(log_text) == 3


@pytest.mark.parametrize("emptied", [True, False], ids=["emptied", "moved"])
def test_phase_survives_log_rotation(tmp_path: Path, emptied: bool) -> None:
    """The launcher must remember that a cluster trains, or it would not let it save when preempted."""
    log = tmp_path / "log"
    log.write_text("of an earlier launch\n" * 9)
    launcher = start(log, f"print('phase: {PHASES[-1]}')")
    launcher.process.wait()
    assert launcher.started_training
    if emptied:
        log.write_bytes(ExitRecord("no room").encode(launcher.attempt))
    else:
        log.rename(tmp_path / "log.1")
    assert launcher.started_training
    assert launcher.cause().message == ("no room" if emptied else "it ended with code 0")


def test_a_port_is_not_handed_out_twice_before_it_is_bound() -> None:
    assert len({free_port() for _ in range(1000)}) == 1000
