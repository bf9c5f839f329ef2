"""Cluster loss in a cross-cluster pipeline: the survivors wait and roll back, or take over its layers."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.diagnosis import diagnose
from moe_fragment.export import export
from moe_fragment.run_directory import checkpoint_path, read_failed_over, saved_steps
from tests.backups import latest_backup
from tests.fleet.commands import Command, address_of, no_leaked_processes, start_single_rank
from tests.fleet.launch.test_launch import losses
from tests.fleet.recovery.test_cluster_loss import LIMIT_S, events, signal_cluster, wait_for
from tests.fleet.single_process import single_process_losses
from tests.fleet.train.test_cross_cluster_pipeline import TIED, Case, fleet_losses
from tests.patience import limits
from tests.train.runs import losses_of

CASE = Case((1, 1, 1), (2, 1, 1), ("zero1",) * 3, config=TIED, accumulation=2)


@pytest.fixture
def home(tmp_path: Path) -> Iterator[Path]:
    with no_leaked_processes(tmp_path):
        yield tmp_path


def written(home: Path, case: Case = CASE, every: int = 5, **fabric: Any) -> tuple[dict[str, Any], Path]:
    recipe = case.recipe(home, steps=100_000, schedule="constant", learning_rate=1e-3, checkpoint_every=every)
    recipe["fabric"] = {**limits(heartbeat=2), "backup_bandwidth_fraction": 1.0, **fabric}
    path = home / "chain.yaml"
    path.write_text(yaml.safe_dump(recipe))
    return recipe, path


def assert_losses_of_one_process(home: Path, recipe: dict[str, Any], steps: int) -> None:
    """Assert that every step ran once, on the right data. Backups store optimizer moments in bf16."""
    short = {**recipe, "train": {**recipe["train"], "steps": steps}}
    actual = fleet_losses(losses_of(home, recipe), short)
    assert actual == pytest.approx(fleet_losses(single_process_losses(short), short), abs=5e-3)


def coordinator_for(home: Path, recipe: dict[str, Any]) -> Command:
    clusters, silence = len(recipe["topology"]["clusters"]), recipe["fabric"]["heartbeat_timeout"]
    return Command(
        home, "moe-fragment", "coordinator", "--clusters", clusters, "--heartbeat-timeout", silence, "--json"
    )


def newest(home: Path, cluster: str) -> int:
    return max(saved_steps(home / "run" / cluster), default=0)


@pytest.mark.timeout(LIMIT_S)
def test_survivors_wait_and_roll_back(home: Path) -> None:
    """The fleet rolls back to the lost cluster's checkpoint, and after a disk loss to a peer's backup."""
    recipe, path = written(home)
    command = Command(home, "moe-fragment", "launch", path)
    wait = partial(wait_for, command)
    wait(lambda: len(losses(home, "run").get("bob", [])) > 6)
    signal_cluster(home, "bob", signal.SIGKILL)
    saved = newest(home, "bob")
    wait(lambda: len(events(home, "run", "joined")) == 3)
    assert {event["step"] for event in events(home, "run", "joined")} == {saved}
    wait(lambda: (copy := latest_backup(home / "run" / "ada", "cyd")) and copy.manifest.step > saved)
    signal_cluster(home, "cyd", signal.SIGKILL)
    shutil.rmtree(home / "run" / "cyd" / "checkpoints")
    wait(lambda: events(home, "run", "healed"))
    (healed,) = events(home, "run", "healed")
    wait(lambda: newest(home, "cyd") > healed["step"])
    command.process.send_signal(signal.SIGTERM)
    assert command.wait(30.0) == 130
    # Ada passes the backup of the absent cluster on to bob, so either may supply it.
    origins = [
        f"its own layers are from step {healed['step']} (backup on cluster {name})" for name in ("ada", "bob")
    ]
    assert any(origin in healed["message"] for origin in origins)
    assert "cluster bob is gone" in command.output
    assert "cluster ada restarts" not in command.output
    paused = [item.clusters for item in diagnose(home / "run").findings if item.response == "waited"]
    assert sorted(paused) == [("bob",), ("cyd",)]
    assert_losses_of_one_process(home, recipe, healed["step"] + 5)


@pytest.mark.timeout(LIMIT_S)
def test_layers_fail_over_until_the_cluster_rejoins(home: Path) -> None:
    recipe, path = written(home, failover_after="1 s")
    coordinator = coordinator_for(home, recipe)
    address = address_of(coordinator)
    join = partial(Command, home, "moe-fragment", "join", "--coordinator", address, path)
    ada, cyd, bob = join("ada"), join("cyd"), start_single_rank(home, path, "bob", address)
    wait = partial(wait_for, ada)
    wait(lambda: (copy := latest_backup(home / "run" / "ada", "bob")) and copy.manifest.step)
    bob.process.kill()
    bob.wait()
    lost = newest(home, "bob")

    def held() -> dict[str, int]:
        return Checkpoint(checkpoint_path(home / "run" / "ada", newest(home, "ada"))).manifest.chain

    wait(lambda: "the remaining clusters take over the layers of cluster bob" in ada.output)
    wait(
        lambda: [event for event in events(home, "run", "healed") if newest(home, "cyd") > event["step"] + 5]
    )
    assert held().keys() == {"ada", "cyd"}
    assert sum(held().values()) == 4
    assert export(home / "run", home / "without").step > lost

    bob = join("bob")
    wait(lambda: "cluster bob has joined and needs layers" in ada.output)
    back = newest(home, "ada")
    wait(lambda: newest(home, "bob") > back)
    assert held() == recipe["cross_cluster_pipeline"]["layers"]
    assert not read_failed_over(home / "run" / "ada")
    for commands in ((ada, bob, cyd), (coordinator,)):
        for command in commands:
            command.process.send_signal(signal.SIGTERM)
        for command in commands:
            assert command.wait(60.0) == 0, command.output
    assert_losses_of_one_process(home, recipe, back + 1)


@pytest.mark.timeout(LIMIT_S)
def test_preemption_loses_no_step_and_an_unsaved_crash_loses_all(home: Path) -> None:
    """A crash before the first checkpoint restarts from step 0 and resets the optimizer moments."""
    recipe, path = written(
        home, Case((1, 1), (1, 1), ("zero1",) * 2, accumulation=2), every=0, backup_bandwidth_fraction=0
    )
    coordinator = coordinator_for(home, recipe)
    join = partial(Command, home, "moe-fragment", "join", "--coordinator", address_of(coordinator), path)
    ada, bob = join("ada"), join("bob")
    wait = partial(wait_for, ada)
    wait(lambda: len(losses(home, "run").get("bob", [])) > 3)
    signal_cluster(home, "bob", signal.SIGKILL)
    wait(lambda: len(events(home, "run", "joined")) == 2)
    assert {event["step"] for event in events(home, "run", "joined")} == {0}
    logged = len(losses(home, "run")["bob"])
    wait(lambda: len(losses(home, "run")["bob"]) > logged + 3)
    bob.process.send_signal(signal.SIGTERM)
    assert bob.wait(60.0) == 0, bob.output
    left, bob = newest(home, "bob"), join("bob")
    wait(lambda: len(events(home, "run", "joined")) == 4)
    assert {event["step"] for event in events(home, "run", "joined")} == {0, left}
    assert f"the pipeline that paused at step {left} has all its stages again" in {
        event["message"] for event in events(home, "run", "joined")
    }
    for command in (ada, bob, coordinator):
        command.process.send_signal(signal.SIGTERM)
        assert command.wait(60.0) == 0, command.output
    assert_losses_of_one_process(home, recipe, left)


@pytest.mark.timeout(LIMIT_S)
@pytest.mark.parametrize("launcher", ["launch", "join"])
def test_disk_loss_before_any_upload_restarts_from_step_0(home: Path, launcher: str) -> None:
    recipe, path = written(
        home, Case((1, 1), (1, 1), ("zero1",) * 2, accumulation=2), every=0, backup_bandwidth_fraction=0
    )
    bucket = home / "bucket"
    bucket.mkdir()
    path.write_text(
        yaml.safe_dump({**recipe, "train": {**recipe["train"], "remote_storage": bucket.as_uri()}})
    )
    if launcher == "launch":
        commands = [Command(home, "moe-fragment", "launch", path)]
    else:
        coordinator = coordinator_for(home, recipe)
        join = partial(Command, home, "moe-fragment", "join", "--coordinator", address_of(coordinator), path)
        commands = [join("ada"), join("bob"), coordinator]
    wait = partial(wait_for, commands[0])
    wait(lambda: len(losses(home, "run").get("bob", [])) > 3)
    signal_cluster(home, "bob", signal.SIGKILL)
    shutil.rmtree(home / "run" / "bob")
    wait(lambda: len(losses(home, "run").get("bob", [])) > 3)
    for command in commands:
        command.process.send_signal(signal.SIGTERM)
        assert command.wait(60.0) == (130 if launcher == "launch" else 0), command.output
    assert "no checkpoint was completed by all clusters; restarting all clusters" in commands[0].output
    assert_losses_of_one_process(home, recipe, 3)
