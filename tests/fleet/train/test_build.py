"""`FleetManager.build` with other optimizers, and the mistakes that a script can make with it."""

import pytest
import torch
from torch.utils.data import DataLoader

from moe_fragment import ConfigError, Evaluator, FleetError, OptimizerConfig
from tests.fleet.finetuning import save_base
from tests.fleet.parity.test_custom_loss import OPTIMIZER, collate, pairs, script_fleet
from tests.fleet.train.test_manager import build_model


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"))


def train(rank, home, base, optimizer):
    losses = []
    with script_fleet(rank, home, "default") as fleet:
        model = fleet.build(base, lora={"r": 4})
        assert {len(parameter) for _, _, parameter in model.fragmented.stacked()} <= {2, 3, 4}
        if optimizer == "torch":
            optimizer = torch.optim.AdamW(
                model.parameters(), OPTIMIZER.learning_rate, OPTIMIZER.betas, OPTIMIZER.eps, 0.0
            )
        fleet.prepare(model, optimizer, data=DataLoader(pairs()[:3], collate_fn=collate), steps=3)
        for step in fleet.steps():
            with step:
                step.forward_backward()
            losses.append(step.loss)
    return losses


@pytest.mark.slow
def test_built_model_trains_with_a_torch_optimizer_and_with_muon(fleets, tmp_path, base):
    expected = fleets(2, 1).run(train, tmp_path / "adamw", base, OPTIMIZER)[0][0]
    assert fleets(2, 1).run(train, tmp_path / "torch", base, "torch")[0][0] == pytest.approx(
        expected, abs=1e-5
    )
    muon = fleets(2, 1).run(train, tmp_path / "muon", base, OptimizerConfig(name="muon", learning_rate=1e-3))[
        0
    ][0]
    assert muon[-1] < muon[0]
    assert muon != pytest.approx(expected, abs=1e-3)


def different_ranks(fleet, base):
    fleet.build(base, lora={"r": 4 + fleet.rank.cluster_index})


def different_optimizers(fleet, base):
    fleet.prepare(fleet.build(base), OptimizerConfig(weight_decay=fleet.rank.cluster_index), steps=1)


def late_freezing(fleet, base):
    model = fleet.build(base)
    model.model.norm.requires_grad_(False)
    fleet.prepare(model, steps=1)


def torch_optimizer(fleet, base):
    model = fleet.build(base)
    fleet.prepare(model, torch.optim.AdamW(model.parameters()), steps=1)


def own_model(fleet, base):
    fleet.prepare(fleet.fragment(build_model()), OptimizerConfig(), steps=1)


def site_local_data(fleet, base):
    fleet.prepare(fleet.build(base), data=DataLoader(pairs()), steps=1, shard_data=False)


def direct_evaluation(fleet, base):
    fleet.prepare(fleet.build(base), steps=1, callbacks=[Evaluator([], print)])


def expect_refusal(rank, home, base, layout, script, message):
    with script_fleet(rank, home, layout) as fleet, pytest.raises((ConfigError, FleetError), match=message):
        script(fleet, base)


@pytest.mark.parametrize(
    ("layout", "script", "message"),
    [
        ("default", different_ranks, r"lora is .* the same value to FleetManager.build\(\)"),
        ("default", different_optimizers, r"optimizer is .* the same value to FleetManager.prepare\(\)"),
        ("default", late_freezing, "model.norm.weight was added, frozen or unfrozen"),
        ("default", own_model, "an OptimizerConfig needs the unwrapped result"),
        ("zero3", own_model, "deepspeed: needs a model from FleetManager.build"),
        ("expert_parallel", torch_optimizer, "experts.expert_parallel: needs .* an OptimizerConfig"),
        ("cross_cluster_pipeline", site_local_data, "remove shard_data=False"),
        ("cross_cluster_pipeline", direct_evaluation, "cannot call a pipeline stage"),
    ],
)
def test_mistake_is_refused_before_the_first_step(fleets, tmp_path, base, layout, script, message):
    fleets(2, 1).run(expect_refusal, tmp_path, base, layout, script, message)
