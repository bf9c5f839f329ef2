"""Shipped files are found by name, and a user's files take precedence."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import find, home, shipped
from moe_fragment.topology import Topology, TopologyError


@pytest.fixture(autouse=True)
def _empty_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_shipped_files_have_names() -> None:
    demo = home() / "recipes" / "demo.yaml"
    assert shipped("recipe")["demo"] == demo
    assert find("demo", "recipe") == find("recipes/demo.yaml", "recipe") == demo
    assert find("compression", "sweep") == home() / "recipes" / "sweeps" / "compression.yaml"
    assert Topology.load("two-plus-one").sizes == (2, 1)
    recipe = Recipe.load("demo", ["topology=two-by-two", "deepspeed=zero3-fp32"])
    assert recipe.fleet().sizes == (2, 2)
    assert recipe.deepspeed_config("alpha")["zero_optimization"]["stage"] == 3


def test_user_files_take_precedence(tmp_path: Path) -> None:
    Path("demo").mkdir()  # runs and exports may be called like that
    assert find("demo", "recipe") == home() / "recipes" / "demo.yaml"
    Path("demo/recipe.yaml").touch()
    assert find("demo", "recipe") == Path("demo/recipe.yaml")
    Path("recipes").mkdir()
    Path("recipes/demo.yaml").touch()
    assert find("recipes/demo.yaml", "recipe") == Path("recipes/demo.yaml")
    Path("two-local").touch()
    assert find("two-local", "topology") == Path("two-local")
    assert find("two-local", "topology", tmp_path / "other") == home() / "recipes/topologies/two-local.yaml"


def test_unknown_name_lists_shipped_names() -> None:
    known = r"chain, demo, expert-parallel, finetune, many-experts, pipeline, task, tensor-parallel"
    with pytest.raises(
        ConfigError, match=rf"^dmo: no such file, and no shipped recipe of that name; choose from {known}$"
    ):
        Recipe.load("dmo")
    with pytest.raises(
        TopologyError,
        match=r"^moon: no such file, and no shipped topology of that name; choose from campus-and-spot, ",
    ):
        Topology.load("moon")
    with pytest.raises(ConfigError, match=f"^{re.escape('recipes/dmo.yaml')}: no such file$"):
        Recipe.load("recipes/dmo.yaml")
