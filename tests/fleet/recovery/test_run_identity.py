"""Runs, base models and histories are never mixed, and a refusal changes nothing."""

import os
import shutil
from unittest import mock

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from moe_fragment import ConfigError, FleetConfig, FleetManager
from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.run_directory import checkpoint_path, read_manifest, saved_steps, write_manifest
from moe_fragment.status import fleet_status
from tests.fleet.finetuning import LORA, finetune_recipe, save_base
from tests.fleet.harness import topology_of
from tests.fleet.recovery.test_durability import contents
from tests.fleet.recovery.test_remote_storage import CONSTANT, assert_same_state, run, run_recipe
from tests.remote_storage.disks import PASSWORD
from tests.train.runs import recipe_for, shared_world

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@pytest.fixture(autouse=True)
def secret(monkeypatch):
    monkeypatch.setenv(SECRET, PASSWORD)


def restorable(run):
    return {entry["step"]: entry["rolled_back"] for entry in fleet_status(run)["restorable"]}


def test_storage_of_another_run_with_the_same_name_is_refused(fleets, tmp_path):
    store = tmp_path / "store"
    run(fleets, tmp_path / "first", store, steps=4)
    run(fleets, tmp_path / "second", None, steps=2)
    before = contents(tmp_path)
    for error in run(fleets, tmp_path / "second", store, steps=3):
        assert "belong to different runs" in error
        assert "set another train.remote_storage" in error
    assert contents(tmp_path) == before

    shutil.rmtree(tmp_path / "second/run/bob")
    shutil.copytree(tmp_path / "first/run/bob", tmp_path / "second/run/bob")
    before = contents(tmp_path)
    assert all(
        "belong to different runs" in error for error in run(fleets, tmp_path / "second", None, steps=5)
    )
    assert contents(tmp_path) == before


def test_replaced_base_model_is_refused_on_empty_disks(fleets, tmp_path):
    base = save_base(tmp_path / "base")
    recipe = finetune_recipe(tmp_path, base, sizes=(1, 1), remote_storage=str(tmp_path / "store"), **CONSTANT)
    assert run_recipe(fleets, recipe) == {0}
    shutil.rmtree(tmp_path / "run")
    weights = load_file(base / "model.safetensors")
    save_file({name: value * 2 for name, value in weights.items()}, base / "model.safetensors")
    before = contents(tmp_path / "store")
    assert all("different weights" in error for error in run_recipe(fleets, recipe))
    assert contents(tmp_path / "store") == before


@pytest.mark.parametrize("has_bucket", [False, True])
def test_rollback_sets_newer_steps_aside_and_can_be_undone(fleets, tmp_path, has_bucket):
    store = tmp_path / "store" if has_bucket else None
    location = (store or tmp_path) / "run"

    def start(**fields):
        if has_bucket:
            shutil.rmtree(tmp_path / "run", ignore_errors=True)
        return run(fleets, tmp_path, store, **fields)

    run(fleets, tmp_path, None, name="expected", steps=7)
    start(steps=2)
    start(steps=6)
    assert all("choose one of the restorable steps: 2, 6" in error for error in start(steps=6, resume_step=3))
    rollback = {"steps": 4, "resume_step": 2, "learning_rate": 1e-3}
    assert start(**rollback | {"steps": 3}) == {2}
    assert saved_steps(tmp_path / "run" / "ada") == [2, 3]
    assert start(**rollback) == {3}, "neither a restart nor an extension rolls back again"
    assert restorable(location) == {2: False, 3: False, 4: False, 6: True}
    assert export(location, tmp_path / "newest").step == 4
    assert "Step 6 was set aside" in export(location, tmp_path / "aside", step=6).warnings[-1]

    assert start(steps=7, resume_step=6) == {6}
    assert_same_state(tmp_path / "run", tmp_path / "expected", 7)
    assert restorable(location)[4]


def test_export_from_a_bucket_after_a_kill_gives_advice_for_a_bucket(fleets, tmp_path):
    for steps in (2, 4):
        run(fleets, tmp_path, tmp_path / "store", steps=steps)
    bucket = Bucket(str(tmp_path / "store" / "run"))
    for name, index in bucket.read_indexes().items():
        index.uploading = index.checkpoints.pop()
        bucket.write_index(index)
        (warning,) = export(bucket.address, tmp_path / f"without-{name}").warnings
        assert warning.startswith("Steps 3 to 4 are left out")
        assert "resume the run" in warning
        assert "collect" not in warning


@pytest.mark.parametrize("model", [None, {}, LORA], ids=["from scratch", "full", "lora"])
def test_experts_that_were_never_saved_are_exported_as_a_resume_restores_them(fleets, tmp_path, model):
    recipe = recipe_for(tmp_path, sizes=(1, 1), steps=4)
    if model is not None:
        recipe = finetune_recipe(tmp_path, save_base(tmp_path / "base"), model, sizes=(1, 1))
    run_recipe(fleets, recipe)
    shutil.rmtree(tmp_path / "run/bob/checkpoints")
    checkpoint = checkpoint_path(tmp_path / "run/ada", 4)
    write_manifest(checkpoint, read_manifest(checkpoint)[0] | {"absent": ["bob"], "first_saved_steps": {}})
    assert (
        "cluster bob have their initial weights" in export(tmp_path / "run", tmp_path / "before").warnings[-1]
    )
    assert run_recipe(fleets, recipe) == {4}
    export(tmp_path / "run", tmp_path / "after")
    files = [*(tmp_path / "after").glob("*.safetensors")]
    assert files
    for file in files:
        torch.testing.assert_close(
            load_file(tmp_path / "before" / file.name), load_file(file), rtol=0, atol=0
        )


def run_script(rank, config, base, scale):
    """Train only the final norm of the base model, whose last expert is multiplied by `scale`."""
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32).requires_grad_(False)
    model.model.norm.requires_grad_(True)
    model.model.layers[-1].mlp.experts.down_proj[-1] *= scale
    tokens = torch.arange(8)[None]
    with shared_world(rank) as world, FleetManager(FleetConfig.from_dict(config), world) as fleet:
        fleet.fragment(model)
        try:
            fleet.prepare(model, torch.optim.AdamW(model.model.norm.parameters()), steps=2)
        except ConfigError as error:
            return str(error)
        resumed = fleet.progress.step
        for step in fleet.steps():
            with step:
                step.backward(model(tokens, labels=tokens).loss, tokens=7)
    return resumed


def test_script_with_other_frozen_weights_is_refused(fleets, tmp_path):
    config = {"name": "run", "out": str(tmp_path), "topology": topology_of((1, 1)).to_dict()}
    config["train"] = {"remote_storage": str(tmp_path / "store")}
    base = save_base(tmp_path / "base")
    with mock.patch.dict(os.environ):  # a fleet keeps the environment of its start
        del os.environ[SECRET]
        fleet = fleets(1, 1)
    assert fleet.run(run_script, config, base, 1) == [[0], [0]]
    shutil.rmtree(tmp_path / "run")
    assert all(
        "a base model with different weights" in error for (error,) in fleet.run(run_script, config, base, 2)
    )
    assert fleet.run(run_script, config, base, 1) == [[2], [2]]
