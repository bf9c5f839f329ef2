"""`join` starts a cluster again if it failed because it lost its peers. A code snippet stands in for the ranks."""

from __future__ import annotations

import signal
from pathlib import Path
from unittest import mock

import pytest
import yaml

from moe_fragment.coordination import SECRET, FleetError
from moe_fragment.launch import LaunchError, cluster_supervisor
from moe_fragment.launch.exit_record import ATTEMPT, ExitKind, current_records
from moe_fragment.launch.interruption import RETRY_NOTE, find_interruption
from moe_fragment.launch.parent_watch import LAUNCH_PID
from moe_fragment.launch.processes import Launcher, stop
from moe_fragment.launch.restart_policy import RestartPolicy
from moe_fragment.replicas.refresh import ReplicaRefresh
from moe_fragment.schema import ConfigError
from moe_fragment.sync.local_steps.catch_up import DiLoCoCatchUp
from tests.fleet.commands import until
from tests.launch.fake_ranks import reports
from tests.launch.test_join import TRAINS, run
from tests.launch.test_join import recipe as recipe
from tests.launch.test_processes import keep_handlers, start
from tests.patience import scale_timeout

LOSES_PEER = reports("cluster bob is gone", ExitKind.INTERRUPTED)


@pytest.fixture(autouse=True)
def fast_polls(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_supervisor, "_POLL_S", 0.01)


@pytest.mark.parametrize("trains", [False, True], ids=["start", "rejoin"])
def test_interrupted_start_is_repeated_but_an_own_failure_is_not(
    recipe: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], trains: bool
) -> None:
    with pytest.raises(LaunchError, match="ended with code 9"):
        run(recipe, monkeypatch, [f"{LOSES_PEER}exit(1)", "exit(9)"], trains=trains)
    assert "cluster ada starts again: cluster bob is gone" in capsys.readouterr().err


def test_printed_text_is_no_interruption(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LaunchError, match="ended with code 1"):
        run(recipe, monkeypatch, ["print('lost contact: cluster bob is gone'); exit(1)"])


def test_invalid_input_is_not_retried(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError):
        run(recipe, monkeypatch, [f"{LOSES_PEER}exit(2)"])


def test_restarts_without_progress_are_limited(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_supervisor, "_MAX_INTERRUPTIONS", 1)
    with pytest.raises(LaunchError, match="ended with code 9"):
        run(recipe, monkeypatch, [f"{LOSES_PEER}exit(1)", f"{LOSES_PEER}exit(9)"])


def test_cluster_on_a_platform_waits_for_a_collapsed_fleet(
    recipe: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fields = yaml.safe_load(recipe.read_text())
    fields["topology"]["clusters"][0]["start"] = {"kubernetes": {}}
    recipe.write_text(yaml.safe_dump(fields))
    monkeypatch.setenv(SECRET, "the secret of a test fleet")
    with pytest.raises(LaunchError, match="ended with code 9"):
        run(recipe, monkeypatch, [f"{TRAINS}{LOSES_PEER}exit(1)", "exit(9)"], trains=False)


def test_launch_ends_a_remote_cluster_that_retries_after_the_run(tmp_path: Path) -> None:
    finished = start(tmp_path / "finished", TRAINS)
    remote = start(tmp_path / "remote", f"{TRAINS}time.sleep(600)")
    try:
        finished.process.wait()
        until(lambda: remote.started_training, 30.0, remote.output)
        remote.note(RETRY_NOTE, ExitKind.RETRYING)
        RestartPolicy([finished, remote], lambda _: remote, 1, frozen_s=60.0, report=print).poll()
        assert remote.process.wait(scale_timeout(30.0)) == -signal.SIGKILL
    finally:
        with keep_handlers():
            stop([remote])


def test_cluster_retries_until_it_trains_again(recipe: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`outer` stands for the `launch` that reads the log of a remote `join`."""
    monkeypatch.setenv(ATTEMPT, "outer")
    with pytest.raises(LaunchError):
        run(recipe, monkeypatch, [f"{LOSES_PEER}exit(1)", "exit(9)"])
    (log,) = recipe.parent.rglob("launcher.log")
    outer = Launcher("ada", 1, mock.Mock(), log, 0, "outer")
    assert outer.is_retrying
    start(log, TRAINS).process.wait()
    assert not outer.is_retrying


def test_broken_background_transfers_are_interruptions(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """These transfers fail before the coordinator or a step's links show that the sender is lost."""
    monkeypatch.setenv(LAUNCH_PID, "1")
    monkeypatch.setenv(ATTEMPT, "a")
    receiver = mock.MagicMock(_broken=True)
    receiver._fabric.cluster_min = lambda value: value
    with pytest.raises(FleetError):
        DiLoCoCatchUp.wait_for_donor(receiver, 1)
    assert "stopped sending the current weights" in find_interruption(
        current_records(capfd.readouterr().err, "a")
    )
    with pytest.raises(FleetError):
        ReplicaRefresh._wait_for_initial_transfer(receiver)
    assert "stopped sending its experts" in find_interruption(current_records(capfd.readouterr().err, "a"))
