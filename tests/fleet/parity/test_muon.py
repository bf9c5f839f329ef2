"""Distributed Muon matches single-process Muon under every sharding."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
import torch

from moe_fragment.fabric import OK
from moe_fragment.observe import RunLog
from moe_fragment.optim import distributed_muon, exact, muon
from tests.fleet.harness import Fleets, Rank
from tests.fleet.moves import Layout, check_resume_across_layouts
from tests.fleet.parity.test_parity import assert_matches_single_process, check_agreement
from tests.fleet.single_process import PlainMuon, reference
from tests.fleet.sync import test_diloco
from tests.fleet.sync.test_diloco import DILOCO
from tests.fleet.training import ADAM, EXPECTED_TOKENS, History, Scenario, engine_without_zero, train
from tests.train.runs import recipe_for, state_of
from tests.train.runs import train as train_run

TIED = {"tie_word_embeddings": True}
EVEN = ((1.0, 1.0), (1.0, 1.0))
CASES = {
    "1+1-zero1-fragment": Scenario(model="fragment"),
    "1+1-zero3-qwen3": Scenario(zero="zero3-fp32"),
    "2+1-zero1-qwen3": Scenario(sizes=(2, 1), accumulation=2),
    "2+2-zero2-fragment-uneven": Scenario(sizes=(2, 2), zero="zero2-fp32", model="fragment", layout="uneven"),
    "2+1-zero3-mixtral-ckpt": Scenario(sizes=(2, 1), zero="zero3-fp32", model="mixtral", checkpointing=True),
    "2+2-zero1-parallel": Scenario(sizes=(2, 2), model="fragment", parallel=EVEN),
    "2+2-zero3-parallel-hot": Scenario(sizes=(2, 2), zero="zero3-fp32", layout="hot", parallel=EVEN),
    "2x2-pipeline-tied": Scenario(
        sizes=(2, 2), model="fragment", options=TIED, accumulation=4, partition=(2, 3)
    ),
    "4+2-pipeline-parallel": Scenario(
        sizes=(4, 2), layout="even", accumulation=4, parallel=((2.0, 1.0), ()), partition=(2, 3)
    ),
    "2x2-pipeline-only-head": Scenario(sizes=(2, 2), partition=(4, 1), steps=4),
}


LOCAL_UPDATES = {
    "tokens-zero3": Scenario(sizes=(2, 1), sync=DILOCO, zero="zero3-fp32", steps=10),
    "local-replicated": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="replicated", exchange="local", model="mixtral", steps=10
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    assert_matches_single_process(fleets, replace(CASES[name], optimizer="muon"), f"muon {name}")


@pytest.mark.parametrize("name", LOCAL_UPDATES)
def test_diloco_matches_single_process(fleets: Fleets, name: str) -> None:
    test_diloco.assert_matches_single_process(
        fleets, replace(LOCAL_UPDATES[name], optimizer="muon"), f"muon {name}"
    )


def errors_without_zero(rank: Rank, scenario: Scenario) -> dict[str, float]:
    """Return each master matrix's error against reference Muon at ZeRO stage 0, relative to its update."""
    engine = engine_without_zero(rank, scenario, data_types={})
    named = dict(engine.module.named_parameters())
    inner = engine.deepspeed.optimizer
    pairs = zip(getattr(inner, "fp16_groups", ()), getattr(inner, "fp32_groups", ()), strict=True)
    copies = {id(low): high for lows, highs in pairs for low, high in zip(lows, highs, strict=True)}
    masters = {name: copies.get(id(parameter), parameter) for name, parameter in named.items()}
    first = {name: master.detach().clone() for name, master in masters.items()}
    plain = {name: torch.nn.Parameter(weights.clone()) for name, weights in first.items()}
    optimizer = PlainMuon(plain, lr=scenario.learning_rate, **ADAM)
    for step in range(scenario.steps):
        with rank.fabric.commit_scope(rank.next_step()) as scope:
            tokens, _ = engine.run(scenario.batches(step, rank.place), EXPECTED_TOKENS)
            scope.vote(OK, [tokens])
        for name, parameter in named.items():
            plain[name].grad = parameter.grad.float().clone()
        engine.step()
        optimizer.step()
    errors = {}
    for name in (name for name in named if "_proj" in name):
        actual, expected = masters[name].detach(), plain[name].detach()
        errors[name] = float((actual - expected).norm() / (expected - first[name]).norm())
    engine.destroy()
    return errors


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero1-bf16"], ids=["fp32", "bf16"])
def test_zero_stage_0(fleets: Fleets, zero: str) -> None:
    """DeepSpeed#8438: DeepSpeed silently ignores its own Muon at stage 0."""
    scenario = Scenario(sizes=(2, 1), zero=zero, optimizer="muon", steps=3)
    for ranks in fleets(2, 1).run(errors_without_zero, scenario):
        for errors in ranks:
            assert any(".experts." in name for name in errors)
            assert max(errors.values()) < 1e-3, errors


def train_in_rounds(rank: Rank, scenario: Scenario, elements: int) -> History:
    """Train while orthogonalizing at most `elements` values per rank at a time."""
    with (
        mock.patch.object(distributed_muon, "muon_stack", return_value=elements),
        mock.patch.object(muon, "muon_stack", return_value=elements),
    ):
        return train(rank, scenario)


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero3-fp32"])
def test_trunk_is_bit_identical_across_layouts_and_chunk_sizes(fleets: Fleets, zero: str) -> None:
    """Heterogeneous clusters must keep identical replicas, as they do under AdamW."""
    scenario = Scenario(sizes=(2, 1), zero=zero, optimizer="muon", steps=3)
    first, *others = (fleets(2, 1).run(train_in_rounds, scenario, elements) for elements in (2**24, 3000, 1))
    hashes = first[0][0].trunk_hashes
    assert len(set(hashes)) == 3
    assert all(history.trunk_hashes == hashes for actual in others for ranks in actual for history in ranks)


def train_in_another_order(rank: Rank, scenario: Scenario, integer_norm: int) -> History:
    """Train while the second cluster adds the terms of Muon's matmuls in a random order."""
    multiply = exact._bmm
    generator = torch.Generator().manual_seed(0)

    def permuted(left: torch.Tensor, right: torch.Tensor, in_bf16: bool) -> torch.Tensor:
        order = torch.randperm(left.shape[2], generator=generator)
        return multiply(left[:, :, order], right[:, order], in_bf16)

    with mock.patch.multiple(
        exact, _bmm=permuted if rank.place.cluster else multiply, _INTEGER_NORM=integer_norm
    ):
        return train(rank, scenario)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zero", "integer_norm"),
    [("zero2-bf16", exact._INTEGER_NORM), ("zero1-fp32", exact._INTEGER_NORM), ("zero1-fp32", 2**20)],
    ids=["bf16", "fp32", "control"],
)
def test_replicas_ignore_the_summation_order(fleets: Fleets, zero: str, integer_norm: int) -> None:
    """The control shows that the order matters once the integers are too large for exact sums."""
    scenario = Scenario(sizes=(2, 1), zero=zero, layout="hot", optimizer="muon", steps=3)
    (first, _), (second,) = fleets(2, 1).run(train_in_another_order, scenario, integer_norm)
    replicas = first.final.keys() & second.final.keys()
    assert any("#" in name for name in replicas)
    is_identical = all(torch.equal(first.final[name], second.final[name]) for name in replicas)
    assert is_identical == (integer_norm == exact._INTEGER_NORM)
    assert len(set(first.trunk_hashes)) == 3


@pytest.mark.parametrize("zero", ["zero1-bf16", "zero2-bf16", "zero3-bf16"])
def test_bf16_trains_like_fp32(fleets: Fleets, zero: str) -> None:
    scenario = Scenario(sizes=(2, 1), zero=zero, optimizer="muon", accumulation=2, steps=4)
    fleet = check_agreement(fleets(2, 1).run(train, scenario), scenario.steps)
    baseline = reference(replace(scenario, zero="zero1-fp32"))
    errors = [abs(one - other) for one, other in zip(fleet.losses, baseline.losses, strict=True)]
    print(f"BF16 muon {zero} loss {max(errors):.1e}")
    assert max(errors) < 0.03


@pytest.mark.timeout(240)
def test_resume_across_layouts(fleets: Fleets, tmp_path: Path) -> None:
    """Resuming in the same layout is also bit-identical."""
    layouts = (
        Layout((2, 1), "zero1-fp32"),
        Layout((2, 2), "zero3-fp32", spread={"ada": [1, 5], "bob": [2, 1]}),
        Layout((2, 2), "pipeline2-zero1-fp32"),
        Layout((1, 1), "zero2-fp32"),
    )
    check_resume_across_layouts(fleets, tmp_path, layouts, optimizer="muon")


@pytest.mark.parametrize(("before", "after"), [("adamw", "muon"), ("muon", "adamw")])
def test_changing_the_optimizer_resets_its_state(
    fleets: Fleets, tmp_path: Path, before: str, after: str
) -> None:
    """The weights are kept, and the reset is reported."""
    recipe = recipe_for(tmp_path, sizes=(2, 1), steps=3, optimizer=before)
    fleets(2, 1).run(train_run, recipe)
    recipe["train"] = {**recipe["train"], "steps": 5, "optimizer": after}
    assert fleets(2, 1).run(train_run, recipe) == [[3, 3], [3]]
    events = RunLog(tmp_path / "run").events
    assert f"the optimizer changed from {before} to {after}; its state is reset" in {*events["message"]}
    state = state_of(tmp_path, recipe, 5)
    assert {float(steps) for name, steps in state.items() if " steps " in name} == {2.0}
    second = {name.split()[2] for name in state if " exp_avg_sq " in name}
    assert any("_proj" in name for name in second) == (after == "adamw")
