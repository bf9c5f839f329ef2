"""Clusters agree on the base model after connecting."""

import shutil
from unittest import mock

import pytest

from moe_fragment.building.base_agreement import agree_on_base
from moe_fragment.building.spec import ModelSpec
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.fabric import FleetError
from moe_fragment.fabric.threads import in_threads
from moe_fragment.models.pretrained.source import Source
from moe_fragment.run_directory import checkpoint_path, read_manifest, write_manifest
from moe_fragment.schema import ConfigError
from moe_fragment.train.fingerprint import joining_facts
from moe_fragment.train.model_builder import check_model
from tests.building.test_base_model import change_one_expert
from tests.fleet.harness import topology_of
from tests.train.published import edit_config, finetune, finetune_recipe, offline_hub, publish
from tests.train.runs import load

OLD, NEW = "a" * 40, "b" * 40


@pytest.fixture
def base(tmp_path):
    return publish(tmp_path / "base")


def agreed_base(recipe, fabric):
    return agree_on_base(recipe, ModelSpec(recipe.model), fabric)


def agree(home, *models, act=agreed_base):
    """Run `act` on two clusters with separate disks."""
    recipes = [
        load(finetune_recipe(home / site, model)) for site, model in zip(("ada", "bob"), models, strict=True)
    ]
    return in_threads(topology_of((1, 1)), lambda fabric: act(recipes[fabric.cluster], fabric))


def test_weights_are_not_needed_before_connecting(base, tmp_path, monkeypatch):
    finetune(tmp_path / "ada", base)
    snapshot = offline_hub(tmp_path, base, monkeypatch)(OLD)
    (snapshot / "model.safetensors").unlink()
    local, remote = (load(finetune_recipe(tmp_path / "ada", model)) for model in (base, "lab/tiny"))
    check_model(remote, remote.fleet())
    tokenizer = byte_tokenizer()
    assert remote.facts() | joining_facts(remote, tokenizer) == local.facts() | joining_facts(
        local, tokenizer
    )
    change_one_expert(base)
    shutil.copy(base / "model.safetensors", snapshot)
    with pytest.raises(ConfigError, match="has different weights"):
        agree(tmp_path, "lab/tiny", "lab/tiny")


def test_download_reports_progress(base, tmp_path):
    recipe, weight_files, progress = load(finetune_recipe(tmp_path, base)), Source.weight_files, []

    def act(fabric):
        def download(source):
            progress.append(fabric.activity.poll(waiting=False) and fabric.activity.is_loading)
            return weight_files(source)

        with mock.patch.object(Source, "weight_files", download):
            agreed_base(recipe, fabric)

    in_threads(topology_of((1,)), act)
    assert progress == [True]


def test_clusters_compare_content(base, tmp_path):
    copy = shutil.copytree(base, tmp_path / "copy")
    assert agree(tmp_path, base, copy)["bob"].name == str(copy)
    edit_config(copy, rms_norm_eps=0.1)
    with pytest.raises(FleetError, match="differ in rms_norm_eps in the config.json"):
        agree(tmp_path, base, copy)
    change_one_expert(copy)
    with pytest.raises(FleetError, match="ada and bob differ in the weights"):
        agree(tmp_path, base, copy)


def test_cluster_without_checkpoints_takes_the_revision(base, tmp_path, monkeypatch):
    push = offline_hub(tmp_path, base, monkeypatch)
    push(OLD)
    finetune(tmp_path / "bob", "lab/tiny")
    edit_config(base, rms_norm_eps=0.1)
    change_one_expert(push(NEW))
    assert agree(tmp_path, "lab/tiny", "lab/tiny")["ada"].source.revision == OLD


def test_cluster_without_checkpoints_takes_the_layout(base, tmp_path):
    finetune(tmp_path / "ada", base)
    path = checkpoint_path(tmp_path / "ada" / "run" / "ada", 1)
    write_manifest(path, {key: value for key, value in read_manifest(path)[0].items() if key != "base"})
    assert agree(tmp_path, base, base)["bob"].legacy_layout


def test_late_cluster_takes_the_revision_and_compares(base, tmp_path, monkeypatch):
    push = offline_hub(tmp_path, base, monkeypatch)
    old = push(OLD)

    def rejoin(recipe, fabric):
        agreed_base(recipe, fabric)
        if fabric.cluster == 0:
            return
        new = push(NEW)
        with mock.patch.object(fabric, "is_late_joiner", True):
            assert agreed_base(recipe, fabric).source.revision == OLD
            shutil.rmtree(old)
            assert agreed_base(recipe, fabric).source.revision == NEW
            change_one_expert(new)
            with pytest.raises(FleetError, match=f"bob and ada differ in the weights.*{NEW}.*{OLD}"):
                agreed_base(recipe, fabric)

    agree(tmp_path, "lab/tiny", "lab/tiny", act=rejoin)


def test_gather_waits_only_for_the_named_clusters():
    def act(fabric):
        return fabric.gather("key", fabric.cluster, kept=True, among=["ada"])

    assert in_threads(topology_of((1, 1)), act) == {"ada": [0], "bob": [0]}
