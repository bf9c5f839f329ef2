"""A faulty cluster does not harm the model, and the last sync loses nothing, in the recipe that `init` writes."""

from __future__ import annotations

import math

import pytest
import torch
from safetensors.torch import load_file

from moe_fragment.catalog.disk import list_directory
from moe_fragment.export import open_checkpoints, whole_state
from moe_fragment.observe.layout import RESTORING, SYNC_POISONED
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.launch.test_launch import write
from tests.fleet.recovery.test_cluster_loss import events
from tests.fleet.spot import SpotFleet
from tests.s3 import BUCKET, s3
from tests.train.runs import EVERYWHERE
from tests.warm import warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def fleet(tmp_path, monkeypatch):
    overrides = [
        "train.checkpoint_every=10",
        "train.checkpoint_interval=null",
        "fabric.min_clusters_to_start=2",
    ]
    with (
        s3(monkeypatch.setenv),
        SpotFleet(tmp_path, f"s3://{BUCKET}", overrides=overrides, preload=["tests.fleet.bad_rank"]) as fleet,
    ):
        yield fleet


def named(machine, kind):
    """Return the step and the cluster of each of a machine's events of one kind."""
    return [(event["step"], event["fields"]["cluster"]) for event in machine.events(kind)]


def check_result(fleet, survivor):
    """Check that the bucket's last step is safe, and that its export is sane and has learned. Return the export."""
    status = fleet.command(fleet.home, "status", fleet.address, "--json")
    export = fleet.command(fleet.home, "export", fleet.address, "--adapter", "--out", "adapter", "--json")
    assert status.wait() == 0, status.output
    assert export.wait() == 0, export.output
    assert status.json["checkpoint"]["step"] == export.json["step"] == survivor.step
    assert status.json["unhealthy"] == []
    weights = load_file(fleet.home / "adapter" / "adapter_model.safetensors")
    assert all(float(tensor.abs().max()) < 1 for tensor in weights.values())
    assert any(torch.count_nonzero(tensor) for name, tensor in weights.items() if "lora_B" in name)
    losses = [row["loss"] for row in survivor.rows("metrics") if row.get("tokens")]
    assert all(map(math.isfinite, losses))
    assert max(losses[-5:]) < min(losses[:5])
    return export.json


def test_cluster_with_a_flipped_weight_is_left_out_and_restored(fleet):
    aws, gcp = (fleet.join(name, FAULT="weight gcp 15") for name in fleet.clusters)
    assert aws.wait() == 0, aws.output
    assert gcp.wait() == 0, gcp.output
    assert named(aws, SYNC_POISONED) == named(gcp, SYNC_POISONED) == [(20, "gcp")]
    assert not aws.events("gone")
    restored = [row for row in gcp.rows("metrics") if row["step"] > 20 and row.get("tokens")]
    assert len(restored) >= 30
    assert all(math.isfinite(row["loss"]) for row in restored)
    assert not any(piece.damage or piece.divergence for piece in list_directory(gcp.directory).pieces)
    check_result(fleet, aws)


@pytest.mark.extended
def test_cluster_with_a_flipped_frozen_weight_restarts(fleet):
    """The global weights cannot cure this fault."""
    aws, gcp = (fleet.join(name, "train.epochs=3", FAULT="frozen gcp 15") for name in fleet.clusters)
    assert aws.wait() == 0, aws.output
    assert gcp.wait() == 0, gcp.output
    assert named(aws, SYNC_POISONED) == named(aws, RESTORING) == [(20, "gcp")]
    assert "cluster gcp restarts in 1 s" in gcp.output
    check_result(fleet, aws)


def test_export_lacks_nothing_that_was_trained(fleet):
    """`lora_B` starts at zero, and each cluster has the same number of tokens in every step."""
    machines = [fleet.join(name, FAULT=f"none {name} 1") for name in fleet.clusters]
    for machine in machines:
        assert machine.wait() == 0, machine.output
    check_result(fleet, machines[0])
    updates = [torch.load(machine.home / "trained.pt") for machine in machines]
    names = [name for name in updates[0] if "lora_B" in name]
    tokens = [machine.rows("metrics")[-1]["tokens"] for machine in machines]
    share = tokens[1] / sum(tokens)
    trained = torch.cat([torch.lerp(updates[0][name], updates[1][name], share) for name in names])
    model = whole_state(open_checkpoints(machines[0].directory.parent))
    parts = (name.partition("#") for name in names)
    stored = torch.cat(
        [(model[name][int(expert)] if expert else model[name]).flatten() for name, _, expert in parts]
    )
    adapter = load_file(fleet.home / "adapter" / "adapter_model.safetensors")
    exported = torch.cat([tensor.flatten() for name, tensor in adapter.items() if "lora_B" in name])
    assert float(exported.norm()) == pytest.approx(float(stored.norm()), rel=1e-5)
    assert (stored - trained).norm() < 1e-4 * trained.norm()


@pytest.mark.parametrize(("fault", "step"), [("gradients", 8), ("weight", 6)])
def test_gradient_all_reduce_continues_without_a_faulty_cluster(tmp_path, fault, step):
    recipe = write(tmp_path, "run", sizes=(1, 2), sections=EVERYWHERE, steps=14, eval_every=0)
    environment = {**warm("tests.fleet.bad_rank"), "FAULT": f"{fault} bob 5"}
    with no_leaked_processes(tmp_path):
        launch = Command(tmp_path, "moe-fragment", "launch", recipe, cold=True, **environment)
        assert launch.wait() == 0, launch.output
    first = min(events(tmp_path, "run", RESTORING), key=lambda event: event["step"])
    assert first["fields"]["cluster"] == "bob"
    assert first["step"] <= step
    checkpoints = open_checkpoints(tmp_path / "run")
    assert checkpoints["ada"].manifest.step >= 14
    assert not checkpoints["ada"].manifest.health.problem
    assert all(tensor.abs().max() < 10 for tensor in whole_state(checkpoints).values())
