"""Optimizer offload does not change training. On CPU, host and device memory are the same."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, SKIPPED
from tests.fleet.faults import Drop, Poison
from tests.fleet.harness import Fleets, Rank
from tests.fleet.parity.test_parity import assert_matches_single_process
from tests.fleet.recovery.test_faults import assert_faults_have_no_effect, run_and_compare_ranks
from tests.fleet.training import Scenario
from tests.settings.test_deepspeed import make_recipe, zero
from tests.train.runs import load, recipe_for, state_of, train, train_to

OFFLOADED = Scenario(sizes=(2, 1), zero="zero3-offload-fp32", accumulation=2, steps=3)


@pytest.mark.parametrize(
    "scenario",
    [replace(OFFLOADED, checkpointing=True, steered="starved"), replace(OFFLOADED, optimizer="muon")],
    ids=["recomputed", "muon"],
)
def test_matches_single_process(fleets: Fleets, scenario: Scenario) -> None:
    assert_matches_single_process(fleets, scenario, "offloaded")


def test_a_failed_step_leaves_nothing_in_host_memory(fleets: Fleets) -> None:
    assert_faults_have_no_effect(fleets, replace(OFFLOADED, zero="zero3-offload-bf16"), [Drop(9, cluster=1)])


HOST = {"device": "cpu"}
BF16 = {"bf16": {"enabled": True}}
MIXED = {**BF16, "data_types": {"grad_accum_dtype": "fp32"}}
CONFIGS = {
    "zero0": zero(0) | {"bf16": {"enabled": "auto"}},
    "zero1": zero(1, offload_optimizer=HOST),
    "zero2": zero(2, offload_optimizer=HOST, round_robin_gradients=True, reduce_bucket_size="auto"),
    "zero1-overlap": zero(1, offload_optimizer=HOST, overlap_comm=True, reduce_bucket_size="auto"),
    "zero2-overlap": zero(2, offload_optimizer=HOST, overlap_comm=True),
    "zero2-bf16": zero(2, offload_optimizer=HOST) | BF16,
    "zero1-mixed": zero(1, offload_optimizer=HOST) | MIXED,
    "zero2-mixed": zero(2, offload_optimizer=HOST) | MIXED,
    "zero3": zero(3, offload_optimizer=HOST),
}


def slow(*values: Any) -> Any:
    return pytest.param(*values, marks=pytest.mark.slow)


def make_scenario(folder: Path, name: str, **changes: Any) -> Scenario:
    """Return a scenario that trains with one of `CONFIGS`, resolved as in a run."""
    config = make_recipe(CONFIGS[name]).deepspeed_config("a", hidden_size=32)
    (folder / f"{name}.json").write_text(json.dumps(config))
    return replace(OFFLOADED, zero=str(folder / name), **changes)


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("zero0", {}),
        ("zero1", {"share": "idle"}),
        ("zero2", {"checkpointing": True, "steered": "starved"}),
        slow("zero2", {"share": "one"}),
        slow("zero1-overlap", {"optimizer": "muon"}),
        slow("zero2-overlap", {"accumulation": 1}),
        slow("zero2", {"accumulation": 3, "ahead": True, "defer": 1, "sync": {"overlap_grad_reduce": True}}),
    ],
)
def test_stages_0_to_2_match_one_process(
    fleets: Fleets, tmp_path: Path, name: str, changes: dict[str, Any]
) -> None:
    assert_matches_single_process(fleets, make_scenario(tmp_path, name, **changes), name)


@pytest.mark.parametrize(
    "name", ["zero1", "zero2-bf16", *map(slow, ["zero0", "zero2", "zero1-mixed", "zero2-mixed"])]
)
def test_discarded_steps_leave_no_trace(fleets: Fleets, tmp_path: Path, name: str) -> None:
    scenario = make_scenario(tmp_path, name)
    disturbed = run_and_compare_ranks(fleets, scenario, ((0, Drop(9, cluster=1)), (1, Poison()), (2, None)))
    clean = run_and_compare_ranks(fleets, scenario, ((0, None), (2, None)))
    assert disturbed.outcomes == [FAILED, OK, SKIPPED, OK]
    assert disturbed.committed() == clean.committed()
    assert clean.states[0] != clean.states[1]


def train_without_main_grad(rank: Rank, recipe: dict[str, Any]) -> Any:
    """Round the experts' weight gradients to the model's precision, as an offloading engine does."""
    with mock.patch("moe_fragment.backends.deepspeed.accumulators.Accumulators.expose"):
        return train(rank, recipe)


@pytest.mark.parametrize(
    "name", ["zero2", "zero3", *map(slow, ["zero0", "zero1", "zero2-bf16", "zero2-mixed"])]
)
def test_resumed_diloco_run_matches_one_without_offload(fleets: Fleets, tmp_path: Path, name: str) -> None:
    config = CONFIGS[name]
    on_device = config | {"zero_optimization": config["zero_optimization"] | {"offload_optimizer": None}}
    sync = {"strategy": "diloco", "every": 2}
    plain, offloaded = (
        recipe_for(
            tmp_path,
            name=run,
            sections={"sync": sync, "deepspeed": {"config": each}},
            steps=4,
            gradient_accumulation_steps=2,
        )
        for run, each in (("plain", on_device), ("offloaded", config))
    )
    is_offloaded = "offload_optimizer" in config["zero_optimization"]
    fleets(2, 1).run(train_without_main_grad if is_offloaded else train, plain)
    fleets(2, 1).run(train_to, offloaded, 2)
    assert fleets(2, 1).run(train, offloaded) == [[2, 2], [2]]
    expected, actual = (state_of(tmp_path, recipe, 4) for recipe in (plain, offloaded))
    assert actual.keys() == expected.keys()
    assert all(torch.equal(actual[name], expected[name]) for name in expected)


def test_offload_with_expert_parallelism_is_rejected(tmp_path: Path) -> None:
    recipe = recipe_for(
        tmp_path, sizes=(2, 2), zero="zero3-offload-fp32", sections={"experts": {"local_parallel": True}}
    )
    with pytest.raises(ValueError, match=r"experts\.expert_parallel: cannot be combined with"):
        load(recipe)
