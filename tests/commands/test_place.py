"""Tests the output of `moe-fragment place`, and that recipes accept the placement it writes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
import yaml

from moe_fragment.placement import Placement
from moe_fragment.settings.recipe import Recipe
from moe_fragment.shipped import shipped
from tests.planning.placement.test_placement import HALVES, write
from tests.test_cli import main

FLEET = {
    "clusters": [{"name": "ada", "processes": 2}, {"name": "bob", "processes": 2}],
    "links": [{"between": ["ada", "bob"], "bandwidth": "1 Gbit/s", "rtt": "20 ms"}],
}


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Create a run directory whose tokens use experts of the other cluster."""
    home = tmp_path / "run"
    write(home, lambda c, random: random.permutation(4)[:2] * 2 + 1 - c)
    placement = Placement(clusters=("ada", "bob"), num_experts=8, layers={1: HALVES})
    for name in ("ada", "bob"):
        (home / name / "placement.json").write_text(json.dumps(placement.to_dict()))
        (home / name / "topology.yaml").write_text(yaml.safe_dump(FLEET))
        (home / name / "recipe.yaml").write_text("name: run\n")
    return home


def test_written_placement_loads_in_a_recipe(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    target = tmp_path / "placement.json"
    code, out, err = main(["place", str(run), "--write", str(target), "--json"], monkeypatch, capsys)
    assert (code, err) == (0, "")
    result = json.loads(out)
    assert result["crossing"]["proposed"] == 0 < result["crossing"]["now"]
    assert [one["new"] for one in result["clusters"]] == [2, 2]
    placement = Placement.from_dict(json.loads(target.read_text()))
    assert result["placement"] == placement.to_dict()
    changes = [f"topology={run / 'ada' / 'topology.yaml'}", "data.mixture={}", f"placement={target}"]
    recipe = Recipe.load(shipped("recipe")["demo"], changes)
    assert recipe.place(recipe.fleet(), num_experts=8, layers=[1]) == placement
    assert Recipe.from_dict(yaml.safe_load(recipe.dump())).placement == recipe.placement


def test_verbose_tables(
    run: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, _ = main(["place", str(run), "--verbose"], monkeypatch, capsys)
    assert code == 0
    assert "Tokens sent per layer" in out
    assert "100% less token traffic" in out


def test_invalid_inputs_give_one_line_errors(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refused(*words: object) -> str:
        code, out, err = main(["place", *map(str, words)], monkeypatch, capsys)
        assert (code, out) == (2, "")
        assert err.count("\n") == 1
        return err

    assert f"{tmp_path / 'none'}: no such run directory" in refused(tmp_path / "none")
    assert "the log of bob is missing" in refused(run / "ada")
    assert "already exists" in refused(run, "--write", run / "ada" / "placement.json")
    assert "expected" in refused(run, "--copies", "much")
    (run / "ada" / "recipe.yaml").write_text("experts: {exchange: local}\n")
    assert "dispatches no tokens between clusters" in refused(run)
    (run / "ada" / "recipe.yaml").write_text("chain: {}\n")
    assert "experts cannot move in a cross-cluster pipeline" in refused(run, "--copies", "1GB")
    damaged = tmp_path / "damaged.json"
    damaged.write_text('{"version": 1}')
    with pytest.raises(
        ValueError, match=f"{damaged}: clusters: required, but missing from the expert placement"
    ):
        Recipe.load(shipped("recipe")["demo"], [f"placement={damaged}"])
