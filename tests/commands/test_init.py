"""`moe-fragment init` writes a recipe that can be launched and planned, and that knows every field there is."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Annotated, Any, get_args

import pytest
import yaml
from pydantic import TypeAdapter

from moe_fragment.commands.init import write_starter
from moe_fragment.schema import ConfigError, Section, load_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import check_model
from tests.train.runs import ROOT

STARTER = ROOT / "recipes" / "starter" / "recipe.yaml"


def test_it_is_taken_as_it_is(tmp_path: Path) -> None:
    written = write_starter(tmp_path / "my run")
    assert [path.name for path in written] == ["recipe.yaml", "deepspeed.json", "topology.yaml"]
    recipe = Recipe.load(tmp_path / "my run")
    assert recipe.name == "myrun"
    check_model(recipe, recipe.fleet())
    assert Recipe.load(write_starter(tmp_path)[0]).name == re.sub(r"^\W+", "", tmp_path.name)


def test_it_never_overwrites(tmp_path: Path) -> None:
    kept = tmp_path / "topology.yaml"
    kept.write_text("mine")
    with pytest.raises(ConfigError, match=f"^{re.escape(str(kept))}: exists already"):
        write_starter(tmp_path)
    assert [*tmp_path.iterdir()] == [kept]
    assert kept.read_text() == "mine"


def fields(section: type[Section], within: str = "") -> Iterator[tuple[str, Any]]:
    """Every field of a recipe by dotted name as it is written, with what it takes; a section's fields one by one."""
    for name, info in section.model_fields.items():
        path, kinds = f"{within}{info.alias or name}", (info.annotation, *get_args(info.annotation))
        inner = kinds[0] if type(None) not in kinds else kinds[1]
        if isinstance(inner, type) and issubclass(inner, Section):
            yield from fields(inner, f"{path}.")
        else:
            yield path, Annotated[info.annotation, *info.metadata, None]


def value_at(data: Any, path: str) -> Any:
    for part in path.split("."):
        assert isinstance(data, Mapping), f"{path} is missing"
        assert part in data, f"{path} is missing: explain it in recipes/starter/recipe.yaml"
        data = data[part]
    return data


def test_it_explains_every_field_with_a_value_that_it_takes() -> None:
    """Also those behind a `#`, which are examples."""
    text = STARTER.read_text(encoding="utf-8")
    whole = yaml.safe_load(re.sub(r"^( *)# (\w+: )", r"\1\2", text, flags=re.MULTILINE))
    assert whole != load_yaml(STARTER)
    known = dict(fields(Recipe))
    for path, kind in known.items():
        value = value_at(whole, path)
        if path != "topology":  # a file, whose content is what the field has
            TypeAdapter(kind).validate_python(value)
    for name, section in whole.items():
        if isinstance(section, Mapping):
            assert {f"{name}.{field}" for field in section} <= {
                ".".join(path.split(".")[:2]) for path in known
            }
    lines = [line for line in text.splitlines() if re.match(r" *# \w+: ", line)]
    assert all(" # " in line.partition("# ")[2] for line in lines), "a field without a remark"
