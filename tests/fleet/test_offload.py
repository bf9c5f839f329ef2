"""An optimizer in host memory trains as one beside the model does. On a CPU both memories are one."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import torch

from tests.fleet.faults import Drop
from tests.fleet.harness import Fleets
from tests.fleet.test_faults import check_as_if_not
from tests.fleet.test_parity import check_same_as_one_process
from tests.fleet.training import Scenario
from tests.train.runs import load, recipe_for, state_of, train, train_to

OFFLOADED = Scenario(sizes=(2, 1), zero="zero3-offload-fp32", accumulation=2, steps=3)


@pytest.mark.parametrize(
    "scenario",
    [replace(OFFLOADED, checkpointing=True, steered="starved"), replace(OFFLOADED, optimizer="muon")],
    ids=["recomputed", "muon"],
)
def test_same_as_one_process(fleets: Fleets, scenario: Scenario) -> None:
    check_same_as_one_process(fleets, scenario, "offloaded")


def test_a_failed_step_leaves_nothing_in_host_memory(fleets: Fleets) -> None:
    check_as_if_not(fleets, replace(OFFLOADED, zero="zero3-offload-bf16"), [Drop(9, cluster=1)])


def test_a_run_that_merges_and_is_resumed_ends_as_one_that_does_not_offload(
    fleets: Fleets, tmp_path: Path
) -> None:
    sections = {"sync": {"strategy": "diloco", "every": 2}}
    plain, offloaded = (
        recipe_for(tmp_path, name=zero, zero=zero, sections=sections, steps=4)
        for zero in ("zero3-fp32", "zero3-offload-fp32")
    )
    fleets(2, 1).run(train, plain)
    fleets(2, 1).run(train_to, offloaded, 2)
    assert fleets(2, 1).run(train, offloaded) == [[2, 2], [2]]
    expected, found = (state_of(tmp_path, recipe, 4) for recipe in (plain, offloaded))
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[name], expected[name]) for name in expected)


def test_spread_experts_are_refused_beside_it(tmp_path: Path) -> None:
    recipe = recipe_for(
        tmp_path, sizes=(2, 2), zero="zero3-offload-fp32", sections={"experts": {"local_parallel": True}}
    )
    with pytest.raises(ValueError, match=r"experts\.local_parallel: expected false with"):
        load(recipe)
