"""Choices and units match in any letter case; names and paths keep theirs."""

from __future__ import annotations

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.units import parse_duration, parse_rate, parse_size


@pytest.mark.parametrize(
    "override",
    [
        "train.optimizer=AdamW",
        "deepspeed=ZeRO2-BF16",
        "train.shares=Auto",
        "model.attention=SDPA",
        "placement.policy=Even",
        "experts.rows=SAFE",
        "data.tokenizer=Bytes",
        "data.domains={prose: {source: BuiltIn}, code: {}}",
        "sync={strategy: DiLoCo, codec: INT8}",
        "sync={strategy: DiLoCo, codec: [{TopK: {k: 64}}, FP32]}",
    ],
)
def test_choices_are_stored_in_their_declared_case(override: str) -> None:
    typed, expected = (Recipe.load("demo", [text]) for text in (override, override.lower()))
    assert (typed, typed.dump()) == (expected, expected.dump())


def test_architecture_and_topology() -> None:
    link = "topology.links=[{between: All, bandwidth: Unlimited, rtt: 20 MS}]"
    recipe = Recipe.load("demo", ["model.architecture=Qwen3_MoE", link])
    assert recipe.model.architecture == "qwen3_moe"
    assert recipe.fleet().link("alpha", "beta").one_way_s == 0.01


def test_names_and_paths_keep_their_case() -> None:
    recipe = Recipe.load("demo", ["name=Auto", "out=Runs", "data.tokenizer=Org/Bytes"])
    assert (str(recipe.run_directory), recipe.data.tokenizer) == ("Runs/Auto", "Org/Bytes")


def test_a_field_in_another_case_gets_a_suggestion() -> None:
    with pytest.raises(ConfigError, match="did you mean 'steps'"):
        Recipe.load("demo", ["train.STEPS=3"])


def test_units() -> None:
    assert {parse_rate(text) for text in ("8 gbit/s", "8 GBit/S", "8 gbps", "1 GB/S")} == {1e9}
    assert (parse_size("2 KB"), parse_size("1 GIB"), parse_duration("2 Min")) == (2000, 2**30, 120)
