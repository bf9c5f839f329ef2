"""The cost of an expert replica equals the difference between runs with and without it."""

from __future__ import annotations

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.replica_cost import estimate_replica_cost
from moe_fragment.train.preflight.requirements import estimate_requirements

COPIED = "placement={policy: manual, table: {alpha: 0-3, beta: [0, 4-7]}}"
EXPERT = 3 * 128 * 128
"""Parameter count of one expert in the demo recipe."""


@pytest.mark.parametrize("deepspeed", ["zero1-fp32", "zero3-bf16"])
def test_memory_is_that_of_one_more_expert(deepspeed: str) -> None:
    changes = ["topology=two-by-two", f"deepspeed={deepspeed}", "data.mixture={}"]
    plain, copied = Recipe.load("demo", changes), Recipe.load("demo", [*changes, COPIED])
    name = plain.fleet().names[1]
    more = (
        estimate_requirements(copied, [name])[name]["states"]
        - estimate_requirements(plain, [name])[name]["states"]
    )
    assert 2 * estimate_replica_cost(plain).memory_bytes[1] == pytest.approx(more), "in each of two layers"


def test_traffic_of_equal_copies() -> None:
    """Each of two replicas sends the size of the expert's fp32 gradient per sync."""
    assert [estimate_replica_cost(Recipe.load("demo")).sync_bytes(copies) for copies in (1, 2)] == [
        0,
        2 * 4 * EXPERT,
    ]
    apart = Recipe.load("demo", ["sync={strategy: diloco, every: 10}"])
    assert estimate_replica_cost(apart).sync_bytes(2) == pytest.approx(2 * 4 * EXPERT / 10)
    mixes = Recipe.load("demo", ["sync={strategy: butterfly, every: 4, rounds: one}"])
    with pytest.raises(
        ConfigError,
        match=r"sync.rounds: one round per sync \(gossip averaging\) does not work with expert replicas",
    ):
        estimate_replica_cost(mixes)
