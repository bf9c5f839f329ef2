"""The example with an outer Adam, on three clusters of different sizes with pinned experts."""

import runpy
import shutil
import signal
from statistics import fmean

import pytest
import torch

from moe_fragment.checkpoint.consolidate import ConsolidatedModel
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import checkpoint_path, saved_steps
from tests.fleet.commands import no_leaked_processes
from tests.fleet.launch.test_launch import losses
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.fleet.train.test_examples import EXAMPLES, launch
from tests.patience import limits
from tests.sync.test_custom_outer_optimizer import torch_adam

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]
EXPERTS = {"ada": [0, 5, 7], "bob": [1, 6], "cyd": [2, 3, 4]}
SIZES = (1, 2, 1)
EVERY = 3
STEPS = 12
SETTINGS = {
    "sizes": SIZES,
    "placement": {"policy": "manual", "table": EXPERTS},
    "sync": {"strategy": "diloco", "every": EVERY, "checksum_every": 1},
}
OUTER_KINDS = ("outer_weight", "outer_exp_avg", "outer_exp_avg_sq")


@pytest.fixture
def home(tmp_path):
    with no_leaked_processes(tmp_path):
        yield tmp_path


def checkpoints(home, step):
    return {name: Checkpoint(checkpoint_path(home / "script" / name, step)) for name in EXPERTS}


def tensors(checkpoint, kinds):
    sizes = checkpoint.manifest.sizes
    return {
        (kind, name): checkpoint.read(kind, name, 0, size).clone()
        for kind in kinds
        for name, size in sizes.items()
        if checkpoint.holds(kind, name)
    }


def simulate(dtype=torch.float32):
    """Train one trunk per cluster around shared experts, with torch's Adam on the global trunk. Return the model."""
    toy = runpy.run_path(str(EXAMPLES / "toy.py"))
    models = [toy["build_model"]().to(dtype) for _ in SIZES]
    if dtype == torch.float64:
        for model in models:
            model.set_experts_implementation("batched_mm")  # torch's grouped matmul has no fp64
    for model in models[1:]:
        for layer, first in zip(model.model.layers, models[0].model.layers, strict=True):
            layer.mlp.experts = first.mlp.experts
    trunks = [
        [weight for name, weight in model.named_parameters() if ".experts." not in name] for model in models
    ]
    inner = torch.optim.AdamW(torch.nn.ModuleList(models).parameters(), 3e-3, (0.9, 0.95), weight_decay=0.0)
    global_weights = [weight.detach().clone() for weight in trunks[0]]
    outer = torch_adam(global_weights)
    shares = [size / sum(SIZES) for size in SIZES]
    for step, batch in enumerate(toy["load_tokens"](None).split(4 * sum(SIZES))[:STEPS], 1):
        parts = batch.split([4 * size for size in SIZES])
        for model, trunk, share, part in zip(models, trunks, shares, parts, strict=True):
            (toy["compute_loss"](model, part) * share).backward()
            for weight in trunk:
                weight.grad /= share
        inner.step()
        inner.zero_grad()
        if step % EVERY == 0:
            merge(trunks, shares, global_weights, outer)
    return models[0]


@torch.no_grad()
def merge(trunks, shares, global_weights, outer):
    for weight, *replicas in zip(global_weights, *trunks, strict=True):
        weight.grad = sum(share * (weight - replica) for share, replica in zip(shares, replicas, strict=True))
    outer.step()
    for weight, *replicas in zip(global_weights, *trunks, strict=True):
        for replica in replicas:
            replica.copy_(weight)


def test_matches_one_process_and_resumes_bit_identically(home):
    def train():
        command = launch(home, "outer_adam", "--steps", STEPS, train={"checkpoint_every": 7}, **SETTINGS)
        assert command.wait() == 0, command.output
        return [tensors(each, ("weight", *OUTER_KINDS)) for each in checkpoints(home, STEPS).values()]

    undisturbed = train()
    logged = losses(home, "script")
    model = ConsolidatedModel(checkpoints(home, STEPS))
    exact = dict(simulate(torch.float64).named_parameters())
    for name, expected in simulate().named_parameters():
        errors = (model.read(name) - expected.detach()).abs()
        # Adam amplifies the rounding of a gradient near zero, so the largest errors depend on the CPU.
        rounding = (expected - exact[name]).detach().abs()
        assert (errors > 2e-5).sum() <= max(1, (rounding > 2e-5).sum()), name
        assert errors.max() < max(1e-4, rounding.max()), name

    for name in EXPERTS:
        shutil.rmtree(checkpoint_path(home / "script" / name, STEPS))
    torch.testing.assert_close(train(), undisturbed, rtol=0, atol=0)
    assert {event["step"] for event in events(home, "script", "resumed")} == {7}
    assert losses(home, "script") == {name: values + values[7:] for name, values in logged.items()}


def test_state_reaches_a_killed_cluster_and_one_that_has_lost_its_disk(home):
    run = home / "script"
    sections = {"train": {"checkpoint_every": 4 * EVERY}, "fabric": limits(heartbeat=2)}
    sections["fabric"]["backup_bandwidth_fraction"] = 0.5
    command = launch(home, "outer_adam", "--steps", 100_000, **sections, **SETTINGS)

    def wait_for_rejoin(name):
        def rejoins():
            return [event["step"] for event in events(home, "script", "joined") if name in event["message"]]

        wait_for(command, rejoins)
        wait_for(command, lambda: max(saved_steps(run / name), default=0) > rejoins()[0] + 4 * EVERY)

    wait_for(command, lambda: saved_steps(run / "bob"))
    signal_cluster(home, "bob", signal.SIGKILL)
    wait_for_rejoin("bob")
    signal_cluster(home, "cyd", signal.SIGKILL)
    shutil.rmtree(run / "cyd" / "checkpoints")
    wait_for_rejoin("cyd")
    # The bound on the loss needs these steps, however soon the clusters have rejoined.
    wait_for(command, lambda: max(saved_steps(run / "ada"), default=0) >= 64 * EVERY)
    command.process.send_signal(signal.SIGINT)
    assert command.wait() == 130, command.output

    healed = " ".join(event["message"] for event in events(home, "script", "healed"))
    assert "catches up while the fleet trains" in healed
    assert "restored step" in healed
    survivor, *returned = checkpoints(home, saved_steps(run / "ada")[-1]).values()
    expected = tensors(survivor, OUTER_KINDS)
    assert {kind for kind, _ in expected} == set(OUTER_KINDS)
    [group] = survivor.manifest.sync["rounds"]
    assert group["own"][0]["optimizer"]["steps"] == group["fragments"][0]["merges"]
    for checkpoint in returned:
        torch.testing.assert_close(tensors(checkpoint, OUTER_KINDS), expected, rtol=0, atol=0)
        assert checkpoint.manifest.sync["rounds"][0]["own"][0]["optimizer"] == group["own"][0]["optimizer"]
    trained = losses(home, "script")["ada"]
    assert fmean(trained[-30:]) < trained[0] - 2  # single batches vary by more than 0.5
