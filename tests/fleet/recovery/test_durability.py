"""Refused starts, time-based checkpoints, failing outer steps and lost disks must not lose work silently."""

from __future__ import annotations

import shutil
import signal
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import yaml

from moe_fragment.launch import launch
from moe_fragment.launch.join import join
from moe_fragment.observe import print_report, report
from moe_fragment.observe.expert_age import stale_expert_warnings
from moe_fragment.run_directory import (
    checkpoint_path,
    read_manifest,
    saved_steps,
    write_manifest,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.cluster_list import check_cluster_list
from tests.backups import latest_backup
from tests.fleet.commands import Command, no_leaked_processes
from tests.fleet.finetuning import finetune_recipe, save_base
from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_cluster_loss import events, signal_cluster, wait_for
from tests.fleet.train.test_cross_cluster_pipeline import Case
from tests.patience import limits
from tests.train.runs import EVERYWHERE, load, recipe_for, refused, run_on, train

CHAIN = Case((1, 1), (1, 1), ("zero1",) * 2, accumulation=2)
DILOCO = {**EVERYWHERE, "sync": {"strategy": "diloco", "every": 2}}


def contents(run: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in run.rglob("*") if path.is_file() and path.name != ".lock"}


def test_a_refused_start_changes_nothing(fleets: Fleets, tmp_path: Path) -> None:
    fleet, recipe, run = fleets(2, 1), recipe_for(tmp_path, steps=2), tmp_path / "run"
    fleet.run(train, recipe)
    before = contents(run)

    three = recipe_for(tmp_path, sizes=(2, 1, 1), shares={"ada": 1, "bob": 1, "cyd": 1}, sections=EVERYWHERE)
    three["sync"] = {"strategy": "decoupled"}
    path = tmp_path / "three.yaml"
    path.write_text(yaml.safe_dump(three))
    for start in (partial(launch, path, []), partial(join, path, "cyd", coordinator="127.0.0.1:1")):
        with pytest.raises(
            ConfigError,
            match=r"has the clusters ada, bob, but the recipe adds cyd\. "
            "This change is not possible: an asynchronous run",
        ):
            start()
    assert not (run / "cyd").exists()

    moved = {**recipe, "placement": {"policy": "manual", "table": {"ada": [1, 3], "bob": [0, 2, 4, 5]}}}
    for cause, change in {
        "train.steps": {"train": {**recipe["train"], "steps": 1}},
        "sync.strategy": {"sync": DILOCO["sync"]},
    }.items():
        assert all(cause in error for ranks in fleet.run(refused, moved | change) for error in ranks)
        assert contents(run) == before

    blocked = run / "bob" / "topology.yaml"  # only one cluster refuses
    blocked.unlink()
    blocked.mkdir()
    assert all(str(blocked) in error for ranks in fleet.run(refused, moved) for error in ranks)
    blocked.rmdir()
    blocked.write_bytes(before[blocked])
    assert contents(run) == before
    assert fleet.run(train, recipe) == [[2, 2], [2]]
    assert report(run)["steps"] == 2

    for schema in run.glob("*/schema.json"):
        schema.unlink()
    other = recipe_for(tmp_path, shares=None, sections=EVERYWHERE)
    assert check_cluster_list(
        load(other | {"topology": {"clusters": [{"name": "bob", "processes": 1}]}})
    ) == ["ada", "bob"]
    with pytest.raises(
        ConfigError, match=r"adds x, removes ada and removes bob\. .*: at least one cluster must stay"
    ):
        check_cluster_list(load(other | {"topology": {"clusters": [{"name": "x", "processes": 1}]}}))


def train_with_skewed_clocks(rank: Rank, recipe: dict[str, Any]) -> None:
    """Train with steps that take 20 s on the first cluster's clock and 8 s on the second's. Saves take no time."""
    from moe_fragment.checkpoint.schedule import CheckpointSchedule

    with run_on(rank, recipe) as run:
        step_s = (20.0, 8.0)[rank.place.cluster]
        skewed = partial(CheckpointSchedule, clock=lambda: run.fleet.progress.step * step_s)
        with mock.patch("moe_fragment.runtime.saver.CheckpointSchedule", skewed):
            run.fleet._loop.saver.start()
        record = run.fleet._loop.saver.schedule.record_save
        run.fleet._loop.saver.schedule.record_save = lambda _: (
            record(0.0),
            run.fleet._loop.checkpointer.wait(),
        )
        run.train()


@pytest.mark.parametrize(
    ("sync", "expected"),
    [
        ({}, [3, 6, 7]),
        (DILOCO["sync"], [4, 7]),
        ({"strategy": "streaming_diloco", "every": 4, "fragments": 2, "overlap": 1}, [3, 6, 7]),
        (None, [0, 3, 6, 7]),
    ],
    ids=["all-reduce", "diloco", "streaming", "chain"],
)
def test_clusters_save_the_same_steps_by_default(
    fleets: Fleets, tmp_path: Path, sync: dict[str, Any] | None, expected: list[int]
) -> None:
    make: Any = (
        CHAIN.recipe
        if sync is None
        else partial(recipe_for, sizes=(1, 1), sections={**EVERYWHERE, "sync": sync})
    )
    recipe = make(tmp_path, steps=7, keep_checkpoints=9)
    recipe["train"].pop("checkpoint_every", None)
    fleets(1, 1).run(train_with_skewed_clocks, recipe)
    assert [saved_steps(tmp_path / "run" / name) for name in ("ada", "bob")] == [expected] * 2


def test_asynchronous_clusters_resume_from_the_newest_checkpoint(fleets: Fleets, tmp_path: Path) -> None:
    sections = {**EVERYWHERE, "sync": {"strategy": "decoupled", "every": 2, "fragments": 2}}
    recipe = recipe_for(
        tmp_path, sizes=(1, 1), sections=sections, steps=5, checkpoint_every=None, keep_checkpoints=9
    )
    fleets(1, 1).run(train_with_skewed_clocks, recipe)
    for name, expected in (("ada", [2, 4, 5]), ("bob", [3, 5])):
        assert saved_steps(tmp_path / "run" / name) == expected
        shutil.rmtree(checkpoint_path(tmp_path / "run" / name, 5))
    assert fleets(1, 1).run(train, recipe) == [[4], [4]]


def test_untrained_experts_are_reported(
    fleets: Fleets, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The run ended without bob, which had never saved."""
    recipe, run = recipe_for(tmp_path, sizes=(1, 1), steps=2), tmp_path / "run"
    fleets(1, 1).run(train, recipe)
    assert report(run)["warnings"] == []
    shutil.rmtree(run / "bob" / "checkpoints")
    last = checkpoint_path(run / "ada", 2)
    write_manifest(last, read_manifest(last)[0] | {"absent": ["bob"], "first_saved_steps": {}})
    fleets(1, 1).run(train, recipe)
    assert report(run)["warnings"] == stale_expert_warnings(run, 2)
    print_report(report(run))
    assert "Warning: Cluster bob holds untrained experts" in capsys.readouterr().out
    assert report(run / "ada")["warnings"] == report(run)["warnings"], "sites share no logs"


def test_frozen_experts_cause_no_warning_and_no_rollback(fleets: Fleets, tmp_path: Path) -> None:
    base, run = save_base(tmp_path / "base"), tmp_path / "run"
    recipe = finetune_recipe(tmp_path, base, sizes=(1, 1), model={"freeze": ["experts"]})
    recipe["train"] |= {"steps": 2, "checkpoint_every": 1}
    fleets(1, 1).run(train, recipe)
    shutil.rmtree(checkpoint_path(run / "bob", 2))
    last = checkpoint_path(run / "ada", 2)
    write_manifest(last, read_manifest(last)[0] | {"absent": ["bob"]})
    assert fleets(1, 1).run(train, recipe) == [[2], [2]]
    assert stale_expert_warnings(run, 2) == []


def train_with_failing_merges(rank: Rank, recipe: dict[str, Any]) -> str:
    """Train while dropping every pseudo-gradient."""
    send = rank.fabric.collective

    def lose(*arguments: Any, **options: Any) -> Any:
        result = send(*arguments, **options).wait()[1]
        return SimpleNamespace(wait=lambda: (False, result))

    with mock.patch.object(rank.fabric, "collective", lose):
        return refused(rank, recipe)


def test_run_saves_and_stops_when_outer_steps_keep_failing(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, sizes=(1, 1), model="qwen3", sections=DILOCO, steps=7)
    for (error,) in fleets(1, 1).run(train_with_failing_merges, recipe):
        assert (
            "an outer step failed 4 times in a row (more than fabric.max_retries), most recently at step 5"
            in error
        )
    assert fleets(1, 1).run(train, recipe) == [[5], [5]]


@pytest.mark.timeout(300)
@pytest.mark.parametrize("chain", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_deleted_run_directory_is_restored_from_the_peer(tmp_path: Path, chain: bool) -> None:
    make: Any = CHAIN.recipe if chain else partial(recipe_for, sizes=(1, 1))
    recipe, run = make(tmp_path, steps=100_000, checkpoint_interval="1 s"), tmp_path / "run"
    recipe["fabric"] = {**limits(heartbeat=2), "backup_bandwidth_fraction": 1.0}
    path = tmp_path / "recipe.yaml"
    path.write_text(yaml.safe_dump(recipe))
    with no_leaked_processes(tmp_path):
        command = Command(tmp_path, "moe-fragment", "launch", path)
        wait_for(command, lambda: (copy := latest_backup(run / "ada", "bob")) and copy.manifest.step)
        signal_cluster(tmp_path, "bob", signal.SIGKILL)
        (run / "bob").rename(tmp_path / "deleted")
        wait_for(command, lambda: events(tmp_path, "run", "healed"))
        (healed,) = events(tmp_path, "run", "healed")
        wait_for(command, lambda: max(saved_steps(run / "bob")) > healed["step"])
        command.process.send_signal(signal.SIGTERM)
        assert command.wait() == 130, command.output
    assert "(backup on cluster ada)" in healed["message"]
    assert healed["fields"]["experts_step"] > 0
    assert report(run)["last_step"] > healed["step"]
