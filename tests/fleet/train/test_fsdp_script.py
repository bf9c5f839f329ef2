"""A script with `fully_shard` on clusters of 2 and 1 ranks, compared with the same loop in one process.

The first cluster holds one expert per layer, so its second rank has empty shards. The other cluster holds five.
"""

import contextlib

import peft
import pytest
import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM

from moe_fragment import Evaluator, FleetConfig, FleetManager, RunLog
from moe_fragment.export import export
from tests.backends.test_wrap import initialize
from tests.fleet.fsdp import Sharding
from tests.fleet.harness import topology_of
from tests.fleet.train import test_manager as loop
from tests.fleet.train.test_inference import assert_generates_like
from tests.train.runs import shared_world

reference = loop.reference
REPLICAS = {"exchange": "replicas", "replica_quantization": "none", "replica_refresh_every": 1}


@contextlib.contextmanager
def join(rank, home, sections):
    settings = {
        "name": "run",
        "out": str(home),
        "script": __file__,
        "topology": topology_of(loop.SIZES).to_dict(),
        "placement": {"policy": "manual", "table": {"ada": [3], "bob": [0, 1, 2, 4, 5]}},
        "train": {"checkpoint_every": 2, "eval_every": 3},
    }
    with (
        shared_world(rank) as world,
        FleetManager(FleetConfig.from_dict(settings | sections), world) as fleet,
    ):
        yield fleet


def train(rank, home, sections, sharding, stop_after=None, defer_reduction=False):
    """Train with FSDP2, or with ZeRO-2 if `sharding` is None. Return the loss of each step that ran."""
    with join(rank, home, sections) as fleet:
        model = fleet.fragment(loop.build_model())
        if sharding:
            sharding(model)
        optimizer, scheduler = loop.build_optimizer(model)
        if not sharding:
            model = initialize(model, optimizer, 2)
        fleet.prepare(
            model,
            optimizer,
            data=DataLoader(loop.TOKENS, batch_size=2),
            steps=loop.STEPS,
            gradient_accumulation_steps=2,
            lr_scheduler=scheduler,
            max_grad_norm=0.5,
            callbacks=[Evaluator(loop.HELD_OUT, lambda batch: loop.loss_and_tokens(model, batch))],
        )
        losses = {}
        for step in fleet.steps():
            if defer_reduction:
                model.set_requires_gradient_sync(False)
                model.set_reshard_after_backward(False)
            with step:
                for batch in step.batches():
                    step.backward(*loop.loss_and_tokens(model, batch))
            losses[step.index] = step.loss
            if step.index + 1 == stop_after:
                break
        return losses


def test_matches_one_process_and_exports(fleets, tmp_path, reference):
    fleets(*loop.SIZES).run(train, tmp_path, {}, Sharding())
    loop.assert_matches(tmp_path, reference)
    export(tmp_path / "run", tmp_path / "model")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    loss, _ = loop.loss_and_tokens(model, torch.cat(loop.HELD_OUT))
    assert loss.item() == pytest.approx(reference[1], abs=1e-5)


@pytest.mark.slow
def test_rank_without_samples_and_deferred_reduction(fleets, tmp_path, reference):
    sections = {"train": {"shares": {"ada": 1, "bob": 11}}}
    fleets(*loop.SIZES).run(train, tmp_path, sections, Sharding(), None, True)
    loop.assert_matches(tmp_path, reference)


@pytest.mark.slow
def test_checkpoint_resumes_under_deepspeed_and_back(fleets, tmp_path, reference):
    fleet = fleets(*loop.SIZES)
    fleet.run(train, tmp_path, {}, Sharding(), 3)
    assert list(fleet.run(train, tmp_path, {}, None, 5)[0][0]) == [2, 3, 4]
    assert list(fleet.run(train, tmp_path, {}, Sharding(expert_dim=1))[0][0]) == [4, 5]
    loop.assert_matches(tmp_path, reference)


@pytest.mark.slow
def test_frozen_replicas_train_as_under_deepspeed(fleets, tmp_path):
    fleet = fleets(*loop.SIZES)
    sections = {"experts": REPLICAS}
    expected = fleet.run(train, tmp_path / "zero", sections, None)[0][0]
    actual = fleet.run(train, tmp_path, sections, Sharding(expert_dim=1, expert_units=True))[0][0]
    assert actual == pytest.approx(expected, abs=1e-5)
    assert RunLog(tmp_path / "run").steps.remote_pairs.sum() == 0


def generate_through_peft(rank, home):
    whole = loop.build_model().eval()
    with join(rank, home, {}) as fleet:
        lora = peft.LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"])
        model = peft.get_peft_model(fleet.fragment(loop.build_model()), lora)
        Sharding()(model)
        fleet.prepare(model, loop.build_optimizer(model)[0], steps=1)
        with fleet.inference():
            if rank.place.rank == 0:
                assert_generates_like(model, whole, rank.place.cluster)


@pytest.mark.slow
def test_peft_model_generates_while_a_rank_is_idle(fleets, tmp_path):
    fleets(*loop.SIZES).run(generate_through_peft, tmp_path)
