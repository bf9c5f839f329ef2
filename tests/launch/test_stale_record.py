"""The record of an earlier start must not make an epoch-based run look finished."""

import os

import pytest

from moe_fragment.launch import fleet
from moe_fragment.launch.remote import slurm
from moe_fragment.settings.epochs import DataRecord, file_bytes, step_settings, total_steps
from tests.train.runs import load, recipe_for


def record(recipe, cluster, steps):
    directory = recipe.run_directory / cluster
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "recipe.yaml").write_text(recipe.dump())
    DataRecord(steps=steps, settings=step_settings(recipe), file_bytes=file_bytes(recipe, cluster)).write(
        directory
    )
    os.utime(directory / "data.json", (steps, steps))


def recorded_run(home, files="text.txt"):
    form = recipe_for(home, epochs=1)
    del form["train"]["steps"]
    form["data"]["domains"]["text"]["files"] = str(home / files)
    form["topology"]["clusters"][1]["start"] = {"slurm": {}}
    recipe = load(form)
    for cluster in ("ada", "bob"):
        record(recipe, cluster, 4)
    return recipe


@pytest.mark.parametrize("steps", [4, 8])
def test_slurm_submits_jobs_until_one_has_derived_the_steps(tmp_path, monkeypatch, steps):
    recipe, merged, states = recorded_run(tmp_path), {4}, ["PREEMPTED", "COMPLETED"]

    def state(_job):
        if states[0] == "COMPLETED":
            record(recipe, "bob", steps)
            os.utime(recipe.run_directory / "bob" / "data.json")
            merged.add(steps)
        return states.pop(0)

    monkeypatch.setattr(slurm, "submit", lambda *_: "1")
    monkeypatch.setattr(slurm, "_state", state)
    monkeypatch.setattr(slurm.subprocess, "run", lambda *_, **__: None)
    monkeypatch.setattr("moe_fragment.launch.completion.is_final_checkpoint", lambda _, step: step in merged)
    slurm.run_jobs(tmp_path / "recipe.yaml", recipe, "bob", None, notice_s=1.0)
    assert not states


def test_the_record_of_an_absent_cluster_is_ignored(tmp_path):
    recipe = recorded_run(tmp_path)
    record(recipe, "bob", 8)
    assert [total_steps(recipe, cluster) for cluster in (None, "ada", "bob")] == [8, 4, 8]


@pytest.mark.parametrize("files", ["data", "data/*.txt", "data/a.txt"])
def test_a_run_is_incomplete_when_its_files_grow(tmp_path, monkeypatch, files):
    path = tmp_path / "data" / "a.txt"
    path.parent.mkdir()
    path.write_text("text")
    recipe = recorded_run(tmp_path, files)
    monkeypatch.setattr(fleet, "saved_steps", lambda _: [4])
    monkeypatch.setattr(fleet, "is_final_checkpoint", lambda _, step: step == 4)
    assert fleet.is_complete(recipe)
    path.write_text("more text")
    assert not fleet.is_complete(recipe)
    path.unlink()
    assert fleet.is_complete(recipe)
