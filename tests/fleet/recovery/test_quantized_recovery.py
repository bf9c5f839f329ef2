"""Runs with quantized experts keep their model through a kill, a failover, a rejoin and the loss of all disks."""

import shutil

import pytest
import torch
import yaml

from benchmarks.train.saved_batch import next_sequences
from moe_fragment.building.models import build_meta_model, build_model
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.data.mixture import ClusterData
from moe_fragment.models.trainable import select_trainable
from moe_fragment.run_directory import checkpoint_path, saved_steps
from tests.backups import latest_backup
from tests.fleet.finetuning import LORA, finetune_recipe
from tests.fleet.quantized import save_twins
from tests.fleet.recovery import test_replica_failover
from tests.fleet.recovery.test_join import join
from tests.fleet.recovery.test_remote_storage import run_recipe
from tests.fleet.recovery.test_replica_failover import ENDLESS, Sites
from tests.fleet.train.test_lora import reference_losses
from tests.train.runs import losses_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]

QLORA = {**LORA, "expert_quantization": "int4"}
home = test_replica_failover.home


class SupervisedSites(Sites):
    """Clusters under `moe-fragment join`, which restarts a cluster when experts fail over to it."""

    def start(self, name):
        path = self.home / f"{name}.yaml"
        path.write_text(yaml.safe_dump({**self.recipe, "out": str(self.home / name)}))
        self.commands[name] = join(self.home, path, name, self.address)


@torch.no_grad()
def merged_model(settings, checkpoints):
    """Merge the adapters in `checkpoints` into the base model. Experts that they lack stay as pretrained."""
    model = build_model(settings, None)
    adapters = select_trainable(build_meta_model(model.config, "sdpa"), settings)
    factors = {name: torch.zeros(shape) for name, shape in adapters.shapes.items()}
    for checkpoint in checkpoints:
        for name, size in checkpoint.manifest.sizes.items():
            stack, _, expert = name.partition("#")
            factor = factors[stack][int(expert) if expert else ...]
            factor.view(-1).copy_(checkpoint.read("weight", name, 0, size))
    for name, adapter in adapters.by_weight.items():
        weight = model.get_parameter(name)
        weight.copy_(adapter.merge(weight, factors[adapter.a], factors[adapter.b]))
    return model


def check_next_step(sites, twin):
    """Compare one of ada's next steps with a process that has dequantized experts, and return that step's metrics."""
    step = (sites.train("ada", 8)["step"] - 1) // 5 * 5
    directories = [sites.directory(name) for name in sites.commands]
    sites.wait(lambda: all(step in saved_steps(directory) for directory in directories))
    checkpoints = [Checkpoint(checkpoint_path(directory, step)) for directory in directories]
    settings = sites.config.model.model_copy(update={"pretrained": str(twin), "expert_quantization": "none"})
    row = sites.rows("ada")[step + 1]
    data = ClusterData(sites.config.data, sites.names, 0)
    tokens = next_sequences(data, checkpoints[0].manifest)
    loss = merged_model(settings, checkpoints)(input_ids=tokens, labels=tokens).loss
    assert row["loss"] == pytest.approx(loss.item(), abs=1e-5)
    return row


def test_replicas_stand_in_for_a_killed_cluster_until_it_rejoins(home):
    base, twin = save_twins(home, "int4")
    sites = Sites(home, finetune_recipe(home, base, QLORA, sizes=(1, 1), **ENDLESS))
    sites.train("bob", 7)
    sites.kill("bob")
    assert "on ada, with the pretrained weights" in sites.event("ada", "replicas")["message"]
    assert check_next_step(sites, twin)["failover_replicas"] == 6
    sites.start("bob")
    sites.event("ada", "joined")
    sites.train("bob", 1)
    assert check_next_step(sites, twin)["remote_pairs"] > 0


def test_experts_of_a_killed_cluster_fail_over_and_the_cluster_rejoins(home):
    base, twin = save_twins(home, "int4")
    sections = {"fabric": {"failover_after": "1 s", "backup_bandwidth_fraction": 1.0}}
    recipe = finetune_recipe(home, base, QLORA, sizes=(1, 1), sections=sections, **ENDLESS)
    sites = SupervisedSites(home, recipe)
    sites.wait(lambda: latest_backup(sites.directory("ada"), "bob"))
    sites.kill("bob")
    sites.event("ada", "stopped")
    row = check_next_step(sites, twin)
    assert "failover_replicas" not in row
    assert row["remote_pairs"] == row["dropped_pairs"] == 0
    sites.start("bob")
    sites.event("ada", "joined")
    sites.train("bob", 1)
    assert "absent" not in check_next_step(sites, twin)


def test_empty_disks_resume_from_a_bucket_only_with_the_same_quantization(fleets, tmp_path):
    base, twin = save_twins(tmp_path, "int4")

    def recipe(pretrained, model, steps):
        store = str(tmp_path / "store")
        return finetune_recipe(
            tmp_path, pretrained, model, steps=steps, schedule="constant", remote_storage=store
        )

    assert run_recipe(fleets, recipe(base, QLORA, 2), (2, 1)) == {0}
    shutil.rmtree(tmp_path / "run")
    for error in run_recipe(fleets, recipe(base, LORA, 4), (2, 1)):
        assert "model.expert_quantization int4, but the recipe has none" in error
    resumed = recipe(base, QLORA, 4)
    assert run_recipe(fleets, resumed, (2, 1)) == {2}
    assert losses_of(tmp_path, resumed) == pytest.approx(reference_losses(recipe(twin, LORA, 4)), abs=1e-5)
