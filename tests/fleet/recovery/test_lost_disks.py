"""Trained experts survive the loss of one disk after another, and are never reset unless the user asks for it."""

import re
import shutil
import signal

import pytest
import torch

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.export import export
from moe_fragment.run_directory import CheckpointError, checkpoint_path, saved_steps
from moe_fragment.status import fleet_status, render_status
from tests.backups import latest_backup
from tests.fleet.commands import Command, address_of, no_leaked_processes, start_cluster
from tests.fleet.launch.test_launch import losses, write
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.patience import limits

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def write_recipe(home, sizes, backups):
    fabric = {**limits(heartbeat=2), "backup_bandwidth_fraction": float(backups)}
    train = {"steps": 100_000, "checkpoint_every": 5, "eval_every": 0, "shares": None, "global_batch_size": 6}
    return write(home, "run", sizes=sizes, fabric=fabric, **train)


def lose_disk(home, cluster):
    signal_cluster(home, cluster, signal.SIGKILL)
    for folder in ("checkpoints", "copies"):
        shutil.rmtree(home / "run" / cluster / folder, ignore_errors=True)


def weights(checkpoint, names):
    return {name: checkpoint.read(WEIGHT, name, 0, checkpoint.manifest.sizes[name]) for name in names}


def test_backup_of_an_absent_cluster_outlives_its_holder(tmp_path):
    recipe = write_recipe(tmp_path, (1, 1, 1), backups=True)
    run = tmp_path / "run"
    with no_leaked_processes(tmp_path):
        coordinator = Command(tmp_path, "moe-fragment", "coordinator", "--clusters", 3, "--json")

        def start(name):
            return start_cluster(tmp_path, recipe, name, 1, address_of(coordinator))

        first = {name: start(name) for name in ("ada", "bob", "cyd")}
        survivor = first["cyd"]
        wait_for(survivor, lambda: saved_steps(run / "ada")[1:] and latest_backup(run / "bob", "ada"))
        lose_disk(tmp_path, "ada")
        wait_for(survivor, lambda: latest_backup(run / "cyd", "ada"))
        backup = latest_backup(run / "bob", "ada")
        expected = weights(backup, backup.manifest.sizes)
        torch.testing.assert_close(
            weights(latest_backup(run / "cyd", "ada"), expected), expected, rtol=0, atol=0
        )
        wait_for(survivor, lambda: latest_backup(run / "cyd", "bob"))
        assert fleet_status(run)["backups"]["ada"]["step"] == backup.manifest.step
        assert f"ada: step {backup.manifest.step} on " in render_status(fleet_status(run))
        lose_disk(tmp_path, "bob")
        replacements = []
        for name in ("ada", "bob"):
            first[name].wait()
            replacements.append(start(name))
            wait_for(replacements[-1], lambda: len(events(tmp_path, "run", "healed")) == len(replacements))
        for name in ("ada", "bob", "cyd"):
            signal_cluster(tmp_path, name, signal.SIGKILL)
        for command in (survivor, *replacements):
            command.wait()
        coordinator.process.terminate()
        coordinator.wait()
    restores = sorted(events(tmp_path, "run", "healed"), key=lambda event: event["time"])
    assert restores[0]["fields"]["experts_step"] == backup.manifest.step
    assert "backup on cluster cyd" in restores[0]["message"]
    assert restores[1]["fields"]["experts_step"] >= backup.manifest.step


def test_experts_are_reset_only_on_request(tmp_path):
    recipe = write_recipe(tmp_path, (1, 1), backups=False)
    run = tmp_path / "run"
    masked = "experts.on_cluster_loss=mask"
    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", recipe, masked)
        wait_for(command, lambda: len(losses(tmp_path, "run").get("bob", [])) > 17)
        lose_disk(tmp_path, "bob")
        wait_for(command, lambda: "cluster bob cannot rejoin" in command.output)
        assert "the trained experts of cluster bob are stored nowhere" in command.output
        wait_for(
            command,
            lambda: Checkpoint(checkpoint_path(run / "ada", saved_steps(run / "ada")[-1])).manifest.absent,
        )
        command.process.send_signal(signal.SIGINT)
        assert command.wait() == 130, command.output
        with pytest.raises(CheckpointError, match="trained experts of cluster bob are stored nowhere"):
            export(run, tmp_path / "model")
        assert "cluster bob are stored nowhere" in render_status(fleet_status(run))
        steps = f"train.steps={saved_steps(run / 'ada')[-1] + 3}"
        refused = Command(tmp_path, "moe-fragment", "launch", recipe, masked, steps)
        assert refused.wait() != 0
        advice = re.search(r"'(placement.reset_experts=\S+)'", refused.output)[1]
        accepted = Command(tmp_path, "moe-fragment", "launch", recipe, masked, steps, advice)
        assert accepted.wait() == 0, accepted.output
    assert "reset to their initial weights" in export(run, tmp_path / "model").warnings[0]


def test_launch_ends_if_it_waits_for_experts_that_are_lost(tmp_path):
    recipe = write_recipe(tmp_path, (1, 1), backups=False)
    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", recipe)
        wait_for(command, lambda: len(losses(tmp_path, "run").get("bob", [])) > 17)
        # Without its checkpoints in sight, the survivor cannot load frozen replicas.
        signal_cluster(tmp_path, "bob", signal.SIGSTOP)
        shutil.rmtree(tmp_path / "run" / "bob" / "checkpoints")
        lose_disk(tmp_path, "bob")
        assert command.wait() == 1, command.output
    assert "cluster bob cannot rejoin, and the run cannot continue without it" in command.output
    assert "'placement.reset_experts=[bob]' to train them from their initial weights" in command.output
    assert saved_steps(tmp_path / "run" / "ada")[-1] == events(tmp_path, "run", "waiting")[0]["step"]
