"""The options that `train.overlap: auto` chooses."""

from __future__ import annotations

import copy
from itertools import product
from typing import Any

import pytest

from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.settings.files import read_recipe
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.spelling import apply_override
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.shipped import find

AUTO = "train.overlap=auto"
ON = {
    "experts.interleave": 4,
    "experts.overlap_forward_backward": True,
    "experts.delay_wgrad": 4,
    "sync.overlap_grad_reduce": True,
}
OFF = (1, False, 0, False)
BASE = ["topology=two-by-two", "train.global_batch_size=64", "train.gradient_accumulation_steps=2"]


def chosen(recipe: Recipe) -> tuple[int, bool, int, bool]:
    return (
        recipe.experts.interleave,
        recipe.experts.overlap_forward_backward,
        recipe.experts.delay_wgrad,
        recipe.sync.overlap_grad_reduce,
    )


def try_recipe(data: dict[str, Any], *overrides: str) -> Recipe | None:
    data = copy.deepcopy(data)
    for override in overrides:
        apply_override(data, override)
    try:
        return Recipe.from_dict(data)
    except ConfigError:
        return None


@pytest.mark.parametrize(
    "engine",
    [
        "config=zero1-fp32",
        "config=zero2-offload-fp32",
        "config=zero3-fp32",
        "clusters.beta=zero3-fp32",
        "config=pipeline2-zero1-fp32",
    ],
)
def test_auto_turns_on_exactly_the_valid_options(engine: str) -> None:
    base = read_recipe(find("demo", "recipe"), [*BASE, f"deepspeed.{engine}"])
    assert try_recipe(base) is not None
    syncs = [{"strategy": name} for name in STRATEGIES]
    syncs += [{"strategy": "butterfly", "every": 2}, {"strategy": "butterfly", "rounds": "one"}]
    for sync, exchange, pipeline in product(syncs, ("tokens", "weights", "local"), (None, {})):
        data = {**base, "sync": sync, "experts": {"exchange": exchange}, "cross_cluster_pipeline": pipeline}
        manual, auto = try_recipe(data), try_recipe(data, AUTO)
        if manual is None or auto is None:
            assert manual is auto
            continue
        valid = [f"{field}={value}" for field, value in ON.items() if try_recipe(data, f"{field}={value}")]
        if "pipeline" in engine:  # Buckets are valid there, but may not fit in memory.
            valid = [override for override in valid if not override.startswith("sync.overlap_grad_reduce")]
        explicit = try_recipe(data, *valid)
        assert explicit is not None
        assert (chosen(manual), chosen(auto)) == (OFF, chosen(explicit))


@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("experts.interleave=1", (1, True, 4, True)),
        ("experts.overlap_forward_backward=false", (4, False, 4, True)),
        ("experts.delay_wgrad=9", (4, True, 9, True)),
        ("sync.overlap_grad_reduce=false", (4, True, 4, False)),
        ("train.gradient_accumulation_steps=1", (4, False, 4, True)),
        ("train.global_batch_size=16", (2, True, 4, True)),
        ("train.global_batch_size=1", (1, True, 4, True)),
        ("placement.policy=replicated", (1, False, 0, True)),
        ("topology={clusters: [{name: alpha, processes: 2}]}", OFF),
    ],
)
def test_explicit_and_useless_options_are_left_alone(override: str, expected: tuple[int, ...]) -> None:
    recipe = Recipe.load("demo", [*BASE, "data.mixture={}", AUTO, override])
    assert chosen(recipe) == expected
    assert Recipe.from_dict(parse_yaml(recipe.dump())) == recipe
