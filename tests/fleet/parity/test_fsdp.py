"""The FSDP2 back end matches one process, with the tolerances of `test_parity.py`."""

from dataclasses import replace
from functools import partial
from unittest import mock

import pytest
import torch

from moe_fragment.backends import wrap
from moe_fragment.models.fragment import fragment
from moe_fragment.models.loss import chunked
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.placement import Placement
from tests.fleet import training
from tests.fleet.fsdp import Sharding
from tests.fleet.parity.test_parity import assert_matches_single_process, check_agreement
from tests.fleet.single_process import reference

Scenario = partial(training.Scenario, sizes=(2, 1), accumulation=2, steps=3)
slow = partial(pytest.param, marks=pytest.mark.slow)


def train(sharding, rank, scenario, keep=(), fused=None):
    model = scenario.model_of()
    layers = dict.fromkeys((layer.index for layer in expert_layers(model)), training.LAYOUTS[scenario.layout])
    placement = Placement(clusters=rank.topology.names, num_experts=8, layers=layers)
    fragment(model, placement, rank.fabric)
    sharding(model)
    groups = [
        {"params": [weight for weight in model.parameters() if weight.ndim > 1]},
        {"params": [weight for weight in model.parameters() if weight.ndim == 1], "weight_decay": 0},
    ]
    optimizer = torch.optim.AdamW(groups, fused=fused, **training.ADAM)
    backend = wrap(model, optimizer, accumulation=scenario.accumulation)
    with mock.patch.object(training, "engine_of", return_value=backend):
        return training.train(rank, scenario, keep)


@pytest.mark.parametrize(
    ("scenario", "sharding"),
    [
        pytest.param(Scenario(options={"tie_word_embeddings": True}), Sharding(), id="tied-embeddings"),
        slow(Scenario(sizes=(2, 2), layout="uneven", share="idle"), Sharding(), id="empty-shard-idle-rank"),
        slow(Scenario(sizes=(2, 2), layout="none"), Sharding(), id="cluster-without-experts"),
        slow(Scenario(sizes=(2, 2), steered="starved"), Sharding(expert_units=True), id="idle-expert-units"),
        slow(Scenario(model="fragment", checkpointing=True), Sharding(expert_dim=1), id="recomputation"),
        slow(Scenario(model="glm4", layout="hot"), Sharding(), id="shared-and-replicated-experts"),
        slow(Scenario(model="glm4"), Sharding(shared_units=True), id="shared-experts-as-units"),
        slow(Scenario(model="shortcut", checkpointing=True), Sharding(), id="shortcut"),
        slow(Scenario(sizes=(4, 1)), Sharding(replicas=2, expert_dim=1), id="hsdp"),
    ],
)
def test_matches_one_process(fleets, scenario, sharding):
    assert_matches_single_process(fleets, scenario, "fsdp", partial(train, sharding))


@pytest.mark.slow
@pytest.mark.parametrize("strategy", ["diloco", "streaming_diloco"])
def test_diloco_matches_deepspeed(fleets, strategy):
    scenario = Scenario(steps=6, sync={"strategy": strategy, "every": 4})
    (first, _), (second,) = fleets(2, 1).run(partial(train, Sharding()), scenario)
    expected = fleets(2, 1).run(training.train, scenario)[0][0]
    assert first.syncs == expected.syncs != []
    assert first.losses == pytest.approx(expected.losses, abs=1e-5)
    assert first.trunk_hashes[-1] == second.trunk_hashes[-1]


@pytest.mark.slow
@pytest.mark.parametrize("model", ["qwen3", "fragment"])
def test_mixed_precision_policy_trains_like_fp32(fleets, model):
    scenario = Scenario(model=model, checkpointing=True)
    histories = fleets(2, 1).run(partial(train, Sharding(bf16=True)), scenario)
    losses = check_agreement(histories, scenario.steps).losses
    expected = reference(replace(scenario, checkpointing=False)).losses
    assert losses == pytest.approx(expected, abs=0.03)
    assert losses != pytest.approx(expected, abs=1e-5)


@pytest.mark.slow
def test_fused_optimizer_keeps_the_trunk_identical_on_unaligned_shards(fleets):
    scenario = Scenario(steps=6, options={"hidden_size": 28, "vocab_size": 67})
    check_agreement(fleets(2, 1).run(partial(train, Sharding(), fused=True), scenario), scenario.steps)


def train_with_chunked_logits(rank, scenario):
    with (
        mock.patch.object(chunked, "MAX_WHOLE_LOGITS", 0),
        mock.patch.object(chunked, "_linear", wraps=chunked._linear) as chunk,
    ):
        history = train(Sharding(), rank, scenario)
    assert chunk.called
    return history


@pytest.mark.slow
def test_built_in_loss_avoids_whole_logits(fleets):
    history = fleets(2, 1).run(train_with_chunked_logits, Scenario())[0][0]
    assert history.losses == pytest.approx(reference(Scenario()).losses, abs=1e-5)
