"""Restarts and preemption under `moe-fragment join`, with a fake cluster process."""

from __future__ import annotations

import math
import os
import pty
import select
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.coordination import Coordinator
from moe_fragment.launch import LaunchError, cluster_supervisor, replacement, restart_policy
from moe_fragment.launch.join import join
from moe_fragment.launch.processes import Launcher
from moe_fragment.run_directory import _RESTART_REQUEST, RunLock
from moe_fragment.schema import ConfigError
from tests.launch.fake_ranks import reports
from tests.launch.test_processes import keep_handlers
from tests.patience import scale_timeout
from tests.train.runs import recipe_for

TRAINS = "import sys, time; from pathlib import Path; print('phase: taking the first step', flush=True)\n"
LEAVES = f"""{TRAINS}
notice = Path(sys.argv[1]) / "notice"
while not notice.exists() or not notice.read_text():
    time.sleep(0.01)
"""


@pytest.fixture
def recipe(tmp_path: Path) -> Path:
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe_for(tmp_path, sizes=(1, 1))))
    return path


def run(
    recipe: Path,
    monkeypatch: pytest.MonkeyPatch,
    attempts: Sequence[str],
    *,
    trains: bool | Callable[..., bool] = True,
    signals: Sequence[int] = (),
    **options: Any,
) -> dict[str, Any]:
    """Join with a cluster that runs one code snippet per attempt. Send `signals` once the last attempt trains."""
    start = Launcher.run
    codes = iter(attempts)
    last = threading.Event()

    def begin(_command: object, directory: Path, cluster: str, ranks: int, variables: Any) -> Launcher:
        code = next(codes)
        launcher = start([sys.executable, "-c", code, str(directory)], directory, cluster, ranks, variables)
        if code is attempts[-1]:
            threading.Thread(target=send, args=(launcher,)).start()
        return launcher

    def send(launcher: Launcher) -> None:
        while "phase" not in launcher.output() and launcher.process.poll() is None:
            time.sleep(0.01)
        for number in signals:
            time.sleep(1.2)  # longer than the poll interval and the signal debounce time
            os.kill(os.getpid(), number)
        last.set()

    monkeypatch.setattr(Launcher, "run", begin)
    monkeypatch.setattr(
        cluster_supervisor, "is_fleet_training", trains if callable(trains) else lambda *_: trains
    )
    monkeypatch.setattr(replacement, "has_other_instance", lambda *_: False)
    monkeypatch.setattr(restart_policy, "_FIRST_WAIT_S", 0.01)
    with keep_handlers():
        try:
            return join(recipe, "ada", coordinator="localhost:1", **options)
        finally:
            last.wait()


def test_sigterm_preempts_the_cluster(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(recipe, monkeypatch, [LEAVES], signals=[signal.SIGTERM])
    assert (result["cluster"], result["step"], result["complete"]) == ("ada", 0, False)
    assert not (recipe.parent / "run" / "ada" / "notice").exists()


def test_ctrl_c_preempts_the_cluster(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(KeyboardInterrupt):
        run(recipe, monkeypatch, [LEAVES], signals=[signal.SIGINT])


@pytest.mark.slow
def test_closed_terminal_preempts_the_cluster(recipe: Path) -> None:
    """Writes to a closed terminal fail. The test needs its own interpreter, as the terminal sends the signal."""
    case = f"""
import sys
from pathlib import Path
from pytest import MonkeyPatch
from tests.launch.test_join import LEAVES, run
recipe = Path({str(recipe)!r})
found = run(recipe, MonkeyPatch(), [LEAVES])
recipe.with_name("found").write_text(str(found["complete"]))
"""
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [sys.executable, "-c", case])
    log = recipe.parent / "run" / "ada" / "launcher.log"
    deadline = time.monotonic() + scale_timeout(60.0)
    while not (log.exists() and log.read_text().endswith("step\n")) and time.monotonic() < deadline:
        if select.select([terminal], [], [], 0.1)[0]:
            os.read(terminal, 1 << 16)
    time.sleep(1.2)  # longer than the poll interval
    os.close(terminal)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert recipe.with_name("found").read_text() == "False"


@pytest.mark.parametrize(
    ("options", "signals", "ends"),
    [
        ({}, [signal.SIGTERM, signal.SIGTERM], KeyboardInterrupt),
        ({"notice_s": 1.5}, [signal.SIGTERM], LaunchError),
    ],
    ids=["second signal", "no time left"],
)
@pytest.mark.slow
def test_second_signal_or_expired_grace_period_kills_the_cluster(
    recipe: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: dict[str, Any],
    signals: list[int],
    ends: type[BaseException],
) -> None:
    with pytest.raises(ends):
        run(recipe, monkeypatch, [f"{TRAINS}time.sleep(600)"], signals=signals, **options)


def test_failed_cluster_is_restarted_until_it_reports_bad_input(
    recipe: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(ConfigError, match="moe-fragment: no such file"):
        run(recipe, monkeypatch, [f"{TRAINS}exit(1)", f"{reports('no such file')}exit(2)"])
    assert "cluster ada restarts in 0.01 s" in capsys.readouterr().err


def test_no_restart_without_a_running_fleet(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LaunchError, match="cluster ada ended with code 1"):
        run(recipe, monkeypatch, [f"{TRAINS}exit(1)"], trains=False)


def test_restart_does_not_wait_for_a_fleet_that_has_already_restarted(
    recipe: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peers exit and start again between two polls, so every query finds a training fleet."""
    requests = f"{TRAINS}Path(sys.argv[1], {_RESTART_REQUEST!r}).write_text('out of memory'); exit(1)"
    began_at = time.time() - 1.0
    answers = []

    def trains(_address, _patience_s, started_before=math.inf):
        if started_before < math.inf:
            answers.append(len(answers) < 2)
            started_at = began_at if answers[-1] else time.time()
            return started_at < started_before
        return True

    with pytest.raises(ConfigError, match="no such file"):
        run(recipe, monkeypatch, [requests, f"{reports('no such file')}exit(2)"], trains=trains)
    assert answers == [True, True, False]


def test_clean_exit_before_the_final_step_is_an_error(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LaunchError, match="run run stopped early: either .* or another cluster has left"):
        run(recipe, monkeypatch, [TRAINS])


def test_running_cluster_cannot_be_joined_twice(recipe: Path) -> None:
    lock = RunLock(recipe.parent / "run" / "ada")
    with pytest.raises(ConfigError, match=rf"another run is writing here \(process {os.getpid()}\)"):
        join(recipe, "ada", coordinator="localhost:1")
    lock.release()


def test_invalid_arguments_are_reported(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match="unknown cluster 'cyd', expected one of ada, bob"):
        join(recipe, "cyd")
    with pytest.raises(ConfigError, match="cluster ada does not know where the coordinator is"):
        join(recipe, "ada")
    with pytest.raises(ConfigError, match="--coordinator: expected 'host:port', got 'here'"):
        join(recipe, "ada", coordinator="here")
    with pytest.raises(ConfigError, match="--grace-period: expected more than 1 s, got"):
        join(recipe, "ada", coordinator="localhost:1", notice_s=0.5)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "right")
    coordinator = Coordinator(2)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "wrong")
    with keep_handlers(), pytest.raises(RuntimeError, match="is not the coordinator of this fleet"):
        join(recipe, "ada", coordinator=coordinator.address)
    coordinator.close()
