"""`moe-fragment init` writes a short, valid recipe."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from moe_fragment.commands.init import write_starter
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import check_model


def test_starter_is_valid(tmp_path: Path) -> None:
    written = write_starter(tmp_path / "my run")
    assert [path.name for path in written] == ["recipe.yaml", "deepspeed.json", "topology.yaml"]
    recipe = Recipe.load(tmp_path / "my run")
    assert recipe.name == "myrun"
    check_model(recipe, recipe.fleet())
    assert Recipe.load(write_starter(tmp_path)[0]).name == re.sub(r"^\W+", "", tmp_path.name)


def test_existing_files_are_not_overwritten(tmp_path: Path) -> None:
    kept = tmp_path / "topology.yaml"
    kept.write_text("mine")
    with pytest.raises(ConfigError, match=f"^{re.escape(str(kept))}: exists already"):
        write_starter(tmp_path)
    assert [*tmp_path.iterdir()] == [kept]
    assert kept.read_text() == "mine"


def test_starter_is_short_and_its_commented_examples_are_valid(tmp_path: Path) -> None:
    path = write_starter(tmp_path)[0]
    path.write_text(re.sub(r"^( *)# (\w+: )", r"\1\2", path.read_text(), flags=re.MULTILINE))
    assert Recipe.load(path).train.overlap == "auto"
    assert sum(len(value) if isinstance(value, dict) else 1 for value in load_yaml(path).values()) <= 25
