"""A fleet that dies before all clusters have finished a checkpoint starts over. A committed checkpoint is kept."""

from __future__ import annotations

import os
import shutil
import signal
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.observe import RunLog
from moe_fragment.run_directory import saved_steps
from moe_fragment.status import fleet_status
from tests.fleet.commands import until
from tests.fleet.harness import FleetFailure, Fleets, Rank
from tests.fleet.recovery.test_background_saves import before_writing
from tests.fleet.recovery.test_resume import assert_same_bits
from tests.train.runs import (
    EVERYWHERE,
    losses_of,
    recipe_for,
    refused,
    run_on,
    sequences_read,
    state_of,
    train,
    train_to,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]
DILOCO = {"sync": {"strategy": "diloco", "every": 3}, "experts": {"exchange": "local"}}


def save_only(rank: Rank, recipe: dict[str, Any], steps: dict[str, list[int]]) -> None:
    """Train three steps, of which each cluster saves only the given ones."""
    with run_on(rank, recipe) as run:
        while run.fleet.progress.step < 3:
            run.step()
            if run.fleet.progress.step in steps[run.fleet.rank.cluster]:
                run.fleet._loop.saver.save(background=True)


def saved(run: Path) -> list[list[int]]:
    return [saved_steps(run / name) for name in ("ada", "bob")]


@pytest.mark.parametrize(
    ("steps", "sections"),
    [
        ({"ada": [2], "bob": []}, {}),
        ({"ada": [], "bob": [2, 3]}, DILOCO),
    ],
    ids=["one has none", "local steps"],
)
def test_run_starts_over(
    fleets: Fleets, tmp_path: Path, steps: dict[str, list[int]], sections: dict[str, Any]
) -> None:
    fleet, run = fleets(2, 1), tmp_path / "b"
    whole, killed = (recipe_for(tmp_path, name=name, steps=4, sections=sections) for name in "ab")
    fleet.run(train, whole)
    fleet.run(save_only, killed, steps)
    owner, other = ("ada", "bob") if steps["ada"] else ("bob", "ada")
    shutil.copytree(run / owner / "checkpoints", run / other / "copies" / owner / "checkpoints")

    changed = recipe_for(tmp_path, name="b", sections=sections, config={"num_hidden_layers": 1})
    assert all("cannot resume" in error for error in chain(*fleet.run(refused, changed)))
    assert saved(run) == [*steps.values()], "a refused start leaves the run unchanged"

    assert fleet.run(train, killed) == [[0, 0], [0]]
    assert saved(run) == [[4], [4]]
    assert [entry["step"] for entry in fleet_status(run)["restorable"]] == [4]
    assert_same_bits(state_of(tmp_path, killed, 4), state_of(tmp_path, whole, 4))
    assert losses_of(tmp_path, killed) == losses_of(tmp_path, whole)
    messages = RunLog(run).events.query("kind == 'went_back'")["message"]
    assert [message.startswith("started again from step 0") for message in messages] == [True, True]


def test_first_saves_of_different_steps_are_combined(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, steps=4)
    fleets(2, 1).run(save_only, recipe, {"ada": [2], "bob": [3]})
    assert fleets(2, 1).run(train, recipe) == [[3, 3], [3]]
    assert "ada holds stale experts: they missed 1 of 4" in RunLog(tmp_path / "run").summary()["warnings"][0]


def test_a_checkpoint_with_all_parameters_is_used(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(tmp_path, steps=3, sections=EVERYWHERE)
    fleets(2, 1).run(save_only, recipe, {"ada": [2], "bob": []})
    assert fleets(2, 1).run(train, recipe) == [[2, 2], [2]]


@pytest.mark.parametrize("lost", ["bob", "bob/checkpoints"])
def test_committed_first_checkpoint_survives_a_lost_disk(fleets: Fleets, tmp_path: Path, lost: str) -> None:
    fleet, recipe, run = fleets(2, 1), recipe_for(tmp_path, steps=2), tmp_path / "run"
    fleet.run(train_to, recipe, 1)
    (run / lost).rename(tmp_path / "aside")
    for _ in range(2):  # a refused start must not make the empty directory look like that of a new run
        assert all("bob has no checkpoint" in error for error in chain(*fleet.run(refused, recipe)))
    shutil.rmtree(run / lost, ignore_errors=True)
    (tmp_path / "aside").rename(run / lost)
    assert fleet.run(train, recipe) == [[1, 1], [1]]


def die_in_the_first_save(rank: Rank, recipe: dict[str, Any]) -> None:
    """Kill one rank of ada with part of its file written, after bob has saved."""
    with run_on(rank, recipe) as run:
        bob = run.fleet.directory.with_name("bob")

        def die(step: int, path: Path) -> None:
            if rank.place.rank == 1:
                path.write_bytes(bytes(1000))
                until(lambda: step in saved_steps(bob), 60, lambda: "bob has not saved")
                os.kill(os.getpid(), signal.SIGKILL)

        with before_writing(die):
            run.train()


def test_kill_during_the_first_save_repeats_no_sequence(fleets: Fleets, tmp_path: Path) -> None:
    whole, killed = (recipe_for(tmp_path, name=name, checkpoint_every=3) for name in "ab")
    expected = fleets(2, 1).run(sequences_read, whole, 6)
    with pytest.raises(FleetFailure, match="exit code -9"):
        fleets(2, 1).run(die_in_the_first_save, killed)
    assert saved(tmp_path / "b") == [[], [3]]
    assert fleets(2, 1).run(sequences_read, killed, 6) == expected
    assert_same_bits(state_of(tmp_path, killed, 6), state_of(tmp_path, whole, 6))
    assert losses_of(tmp_path, killed) == losses_of(tmp_path, whole)
