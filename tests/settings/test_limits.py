"""Configuration files that are too large or too deeply nested are refused before they are built."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError, load_json, parse_yaml
from moe_fragment.schema.limits import MAX_DEPTH, MAX_VALUES, check_yaml_limits
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology
from moe_fragment.topology.hostfile import read_hostfile


@pytest.mark.parametrize("load", [Recipe.load, Topology.load, load_json, read_hostfile])
def test_a_22_mb_file_is_refused(tmp_path: Path, load: Callable[[Path], object]) -> None:
    path = tmp_path / "large.yaml"
    path.write_text("- 12345678\n" * 2_000_000)
    with pytest.raises(ValueError, match=r"large\.yaml: larger than 4 MiB"):
        load(path)


def test_depth_limit(tmp_path: Path) -> None:
    path, deepest = tmp_path / "deep.json", "[" * MAX_DEPTH + "1" + "]" * MAX_DEPTH
    path.write_text(deepest)
    assert parse_yaml(deepest) == load_json(path) == json.loads(deepest)
    for text in (f"[{deepest}]", "[" * 100_000):
        path.write_text(text)
        for load in (load_json, Recipe.load):
            with pytest.raises(ConfigError, match=r"deep\.json: .*the limit is 32 levels"):
                load(path)


def test_value_limit(tmp_path: Path) -> None:
    path = tmp_path / "long.json"
    path.write_text(json.dumps([0] * MAX_VALUES))
    for load in (load_json, Recipe.load):
        with pytest.raises(ConfigError, match="more than 250,000 keys and values"):
            load(path)


@pytest.mark.parametrize(
    ("first", "template", "message"),
    [
        ("1", "[@, @, @]", "more than 250,000"),
        ("{x: 1}", "{<<: [@, @, @]}", "more than 250,000"),
        ("x" * 1000, "[@, @]", "larger than 4 MiB"),
        ("1", "[@]", "nested too deeply"),
    ],
    ids=["lists", "merges", "text", "depth"],
)
def test_aliases_count_as_expanded(first: str, template: str, message: str) -> None:
    values = [first, *(template.replace("@", f"*a{level}") for level in range(40))]
    with pytest.raises(ConfigError, match=rf"line \d+: with alias \*a\d+ expanded, {message}"):
        parse_yaml("\n".join(f"- &a{level} {value}" for level, value in enumerate(values)))


@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("model.config=&a {x: *a}", "contains itself"),
        ("model.config" + ".x" * 40 + "=1", "the limit is 32 levels"),
        ("topology.clusters=[{name: a, processes: 10000000000}]", "at most 1,000,000 ranks"),
        ("topology.clusters=[" + "{}," * 257 + "]", "at most 256 clusters"),
    ],
    ids=["recursion", "depth", "ranks", "clusters"],
)
def test_overrides_have_the_same_limits(override: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Recipe.load("demo", [override])


def test_ordinary_aliases_and_large_placements_pass() -> None:
    assert parse_yaml("a: &a {x: 1}\nb: {<<: *a, y: 2}")["b"] == {"x": 1, "y": 2}
    check_yaml_limits(json.dumps({layer: {"alpha": list(range(1024))} for layer in range(128)}))
