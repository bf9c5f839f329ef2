"""Tests for expanding and validating sweep files."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.sweep import Sweep, build_table
from tests.sweep.sweeps import load, write_sweep
from tests.train.runs import ROOT

SHIPPED = sorted((ROOT / "recipes" / "sweeps").glob("*.yaml"))


@pytest.mark.parametrize(
    "path",
    [pytest.param(path, marks=[pytest.mark.reference] * (path.stem == "task")) for path in SHIPPED],
    ids=lambda path: path.stem,
)
def test_shipped_sweep_loads(path: Path) -> None:
    sweep = Sweep.load(path)
    assert sweep.config.name == path.stem
    assert all(job.recipe.train.eval_every for job in sweep.jobs)


def test_runs_and_grid_and_seeds(tmp_path: Path) -> None:
    sweep = load(
        tmp_path,
        set={"train.steps": 9},
        seeds=[0, 4],
        runs=[{"name": "once", "seeds": [7], "set": {"sync": {"strategy": "diloco", "every": 5}}}],
        grid={"sync.codec": ["int8", {"topk": {"k": 8}}], "train.learning_rate": [1e-5]},
    )
    assert [job.label for job in sweep.jobs] == [
        "once-s7",
        "codec-int8_learning_rate-1.0e-05-s0",
        "codec-int8_learning_rate-1.0e-05-s4",
        "codec-topk-k-8_learning_rate-1.0e-05-s0",
        "codec-topk-k-8_learning_rate-1.0e-05-s4",
    ]
    once, _, int8, topk, _ = (job.recipe for job in sweep.jobs)
    assert (once.train.steps, once.sync.every, once.sync.outer.learning_rate) == (9, 5, 0.7)
    assert (once.model.seed, once.data.seed, once.train.seed) == (7, 7, 7)
    assert (int8.sync.codec, int8.model.seed, int8.train.learning_rate) == ("int8", 4, 1e-5)
    assert topk.sync.codec == {"topk": {"k": 8}}
    assert once.run_directory == tmp_path / "out" / "sweep" / "once-s7"
    assert sweep.varied == ("sync.strategy", "sync.every", "sync.codec", "train.learning_rate")


def test_overrides_are_for_all_runs_but_name_and_out(tmp_path: Path) -> None:
    path = write_sweep(tmp_path, runs=[{"name": "a", "set": {"train.steps": 3}}, {"name": "b"}])
    sweep = Sweep.load(path, ["train.steps=2", "name=other", f"out={tmp_path}/there"])
    assert [job.recipe.train.steps for job in sweep.jobs] == [2, 2]
    assert sweep.directory == tmp_path / "there" / "other"
    assert sweep.jobs[0].recipe.run_directory.parent == sweep.directory


def test_seeds_can_be_overridden(tmp_path: Path) -> None:
    path = load(tmp_path, seeds=[0, 1, 2], runs=[{"name": "a"}]).path
    assert [job.seed for job in Sweep.load(path, ["seeds=4"]).jobs] == [4]
    assert [job.seed for job in Sweep.load(path, ["seeds=[4, 5]"]).jobs] == [4, 5]
    with pytest.raises(ConfigError, match="seeds: expected integers"):
        Sweep.load(path, ["seeds=all"])


def test_runs_are_uploaded_below_the_name_of_their_sweep(tmp_path: Path) -> None:
    sweep = load(tmp_path, set={"train.remote_storage": "s3://bucket/prefix/"}, runs=[{"name": "a"}])
    assert sweep.jobs[0].recipe.remote_storage_path == "s3://bucket/prefix/sweep/a-s0"


BAD: dict[str, tuple[dict[str, Any], str]] = {
    "unknown field": ({"rusn": []}, "rusn: unknown field, did you mean 'runs'?"),
    "unknown field of a run": ({"runs": [{"name": "a", "sets": {}}]}, "runs[0].sets: unknown field, did you mean 'set"),
    "no runs": ({"runs": None}, "runs: the sweep is empty; add a run to `runs` or a field to `grid`"),
    "no values": ({"grid": {"train.steps": []}}, "grid.train.steps: expected at least 1 entry, got 0"),
    "name of a path": ({"runs": [{"name": "../x"}]}, "runs[0].name: expected letters, digits"),
    "name twice": ({"runs": [{"name": "a"}, {"name": "A"}]}, "runs: the name 'A' is used twice"),
    "seed twice": ({"seeds": [1, 1]}, "run plain: seeds: remove the duplicate in [1, 1]"),
    "seed below 0": ({"seeds": [-1]}, "seeds[0]: expected at least 0, got -1"),
    "seed in set": ({"set": {"model.seed": 3}}, "set: model.seed is set by `seeds`"),
    "seed in grid": ({"grid": {"train.seed": [3]}}, "grid: train.seed is set by `seeds`"),
    "name in grid": ({"grid": {"name": ["a", "b"]}}, "grid: the sweep sets each run's `name` itself"),
    "out in grid": ({"grid": {"out": ["a"]}}, "grid: the sweep sets each run's `out` itself"),
    "name in set": (
        {"runs": [{"name": "a", "set": {"out": "x"}}]},
        "runs.a.set: the sweep sets each run's `out` itself",
    ),
    "no recipe": ({"recipe": "nowhere.yaml"}, "run plain: HERE/nowhere.yaml: no such file"),
    "refused by the recipe": (
        {"runs": [{"name": "fine"}, {"name": "bad", "set": {"sync.every": 5}}]},
        "run bad: HERE/recipe.yaml: sync.every: has no effect with strategy allreduce",
    ),
    "refused by the model": (
        {"runs": [{"name": "bad", "set": {"model.config.hiden_size": 8}}]},
        "run bad: model.config.hiden_size: unknown field",
    ),
    "refused with the tokenizer of one run": (
        {"runs": [{"name": "fine"}, {"name": "bad", "set": {"data.tokenizer": "./nowhere"}}]},
        "run bad: data.tokenizer: './nowhere' cannot be loaded",
    ),
    "refused with the exchange of one run": (
        {
            "set": {"model.config.num_experts_per_tok": 4},
            "grid": {"experts.exchange": ["tokens", "local"]},
            "runs": None,
        },
        "run exchange-local: placement: cluster ada holds 3 experts of layer 0, but each token chooses 4",
    ),
    "on other hosts": (
        {"set": {"topology.clusters": [{"name": n, "hosts": [{"host": n, "slots": 1}]} for n in ("ada", "bob")]}},
        "run plain: topology.clusters: sweeps run only on local processes",
    ),
}  # fmt: skip


@pytest.mark.parametrize("what", BAD)
def test_invalid_sweep_gives_a_one_line_error(tmp_path: Path, what: str) -> None:
    fields, expected = BAD[what]
    path = write_sweep(tmp_path, **fields)
    with pytest.raises(ConfigError) as raised:
        Sweep.load(path)
    message = str(raised.value).replace(str(tmp_path), "HERE")
    assert message.startswith(f"HERE/sweep.yaml: {expected}"), message
    assert "\n" not in message
    assert not (tmp_path / "out").exists()


def test_table_shows_a_varied_mapping_of_sections(tmp_path: Path) -> None:
    domains = {"own": {"source": "files", "files": "own.txt"}}
    sweep = load(tmp_path, runs=[{"name": "own", "set": {"data.domains": domains, "data.mixture": {}}}])
    assert parse_yaml(build_table(sweep).rows.loc[0, "data.domains"]) == domains
