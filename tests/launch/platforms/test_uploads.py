"""A machine that has only a job's uploads reads the same files as this one."""

from __future__ import annotations

import errno
import json
import os
import random
import subprocess
from pathlib import Path

import pytest

from moe_fragment.data.text_source import hub_documents, matching_files
from moe_fragment.launch.platforms import transfer
from moe_fragment.launch.platforms.jobs import write_jobs
from moe_fragment.launch.platforms.upload_paths import original_path
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import load_config
from tests.launch.platforms.test_jobs import kubernetes, skypilot, task, write, write_recipe
from tests.launch.platforms.test_jobs import project as project
from tests.stand_ins.sky import upload


def create(*names):
    for name in names:
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(json.dumps({"text": name}))


@pytest.fixture(autouse=True)
def home(project, tmp_path, monkeypatch):
    """Work in a git repository that ignores everything, in a home directory with further data."""
    home = tmp_path / "home"
    (home / "work [1]").mkdir(parents=True)
    monkeypatch.chdir(home / "work [1]")
    monkeypatch.setenv("HOME", str(home))
    subprocess.run(["git", "init", "--quiet"], check=True)
    Path(".gitignore").write_text("*\n")
    create("chats.jsonl", "data/a.jsonl", "data/deep/b.jsonl", "../sets/c.jsonl", "../sets/$HOME 'é'.jsonl")
    Path("data/link.jsonl").symlink_to(home / "sets/c.jsonl")
    return home


def move_to_machine(home, cluster="ada"):
    """Upload the cluster's files, hide the originals, and return the recipe that the machine reads."""
    assert "workdir" not in task(cluster)
    (source,) = task(cluster)["file_mounts"].values()
    upload(Path(source), home.parent / "machine")
    os.chdir(home.parent / "machine/files")
    home.rename(home.parent / "hidden")
    return load_config("../recipe.yaml")


def contents(pattern):
    return [file.read_text() for file in matching_files(pattern, "files")]


def uploaded_names():
    return sorted(path.name for path in Path().rglob("*") if path.is_file())


@pytest.mark.parametrize(
    "pattern",
    [
        "chats.jsonl",
        "{home}/work [1]/chats.jsonl",
        "data",
        "**/*.jsonl",
        "../sets/*.jsonl",
        "~/sets",
        "{home}/s*",
    ],
)
def test_data_arrives_and_nothing_else(home, pattern):
    pattern = pattern.format(home=home)
    expected = contents(pattern)
    for _ in range(2):
        write(f"data.domains.text.files={json.dumps(pattern)}", ada=skypilot())
    assert contents(move_to_machine(home).data.paths("text", "ada")["files"]) == expected
    assert len(uploaded_names()) == len(expected)


def test_data_beside_the_recipe_is_copied_from_another_file_system(home, monkeypatch):
    def link(*_):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    monkeypatch.setattr(os, "link", link)
    recipe = write_recipe(ada=skypilot()).absolute()
    expected = contents("data/*.jsonl")
    os.chdir(home / "sets")
    write_jobs(recipe, ["data.domains.text.eval_files=data/*.jsonl"])
    paths = move_to_machine(home).data.paths("text", "ada")
    assert contents(paths["files"]) == ["text"]
    assert contents(paths["eval_files"]) == expected


def test_each_cluster_gets_only_its_own_data(home):
    create("corpus.bin", "corpus.idx")
    write("data.domains.text.files={ada: chats.jsonl, bob: corpus}", platform="skypilot")
    move_to_machine(home, "bob")
    assert uploaded_names() == ["corpus.bin", "corpus.idx"]


@pytest.mark.parametrize("fields", [{"path": "../sets"}, {"path": "json", "data_files": "~/sets/*.jsonl"}])
def test_local_dataset_with_splits_arrives(home, fields):
    write(f"data.domains.text={json.dumps({'source': 'hub', **fields})}", ada=skypilot())
    data = move_to_machine(home).data
    path = data.paths("text", "ada")["path"]
    rows = hub_documents(path, None, "train", "text", "text", home, data_files=data.data_files("text", "ada"))
    assert len(rows) == 2


def test_local_model_tokenizer_and_template_arrive(home):
    needed = ["config.json", "model.safetensors.index.json", "shard.safetensors"]
    create(*(f"../base/{name}" for name in (*needed, "pytorch_model.bin", "original/model.safetensors")))
    (home / "base" / needed[1]).write_text(json.dumps({"weight_map": {"weight": "shard.safetensors"}}))
    create("other/tokenizer.json", "other/model.safetensors", "../chat.jinja")
    overrides = [
        "model={pretrained: ../base}",
        "data.tokenizer=other",
        f"data.chat_template={home}/chat.jinja",
    ]
    write(*overrides, ada=skypilot())
    (home / "base/shard.safetensors").unlink()
    with pytest.raises(ConfigError, match=r"shard\.safetensors is missing"):
        write(*overrides, ada=skypilot())
    recipe = move_to_machine(home)
    assert sorted(os.listdir(recipe.model.pretrained)) == needed
    assert os.listdir(recipe.data.tokenizer) == ["tokenizer.json"]
    assert os.path.isfile(recipe.data.chat_template)
    assert original_path(os.path.normpath(f"/machine/{recipe.model.pretrained}")) == str(home / "base")


def test_the_adapter_of_an_earlier_stage_arrives_with_its_tokenizer(home):
    needed = ["adapter_config.json", "adapter_model.safetensors", "tokenizer.json", "training_stages.json"]
    create(*(f"initial/{name}" for name in (*needed, "optimizer.pt", "tokenizer_config.json")))
    write("model={pretrained: lab/base, adapter: initial}", ada=skypilot())
    recipe = move_to_machine(home)
    assert set(os.listdir(recipe.model.adapter)) == {*needed, "tokenizer_config.json"}
    assert os.path.samefile(recipe.data.tokenizer, recipe.model.adapter)


@pytest.mark.parametrize(
    "override",
    [
        "data.domains.text.files=chast.jsonl",
        "data.domains.text.eval_files=data/*.csv",
        "data.domains.text={source: hub, path: ./none}",
        "data.domains.text={source: hub, path: json, data_files: [chats.jsonl, none.jsonl]}",
        "data.chat_template=none.jinja",
        "data.tokenizer=./none",
        "model={pretrained: /none}",
    ],
)
def test_missing_file_is_refused(override):
    with pytest.raises(ConfigError, match="no file matches"):
        write(override, ada=skypilot())
    assert not Path("jobs").exists()


@pytest.mark.parametrize(
    "ada",
    [
        skypilot(provided_paths=["/mnt"]),
        skypilot(volume="runs"),
        skypilot(task={"file_mounts": {"/mnt/runs/sets": "s3://bucket/sets"}}),
        kubernetes(container={"volumeMounts": [{"name": "sets", "mountPath": "/mnt/runs/sets"}]}),
    ],
)
def test_files_that_the_machines_have_are_left_alone(ada):
    outcome = write("data.domains.text.files=/mnt/runs/sets/*.jsonl", ada=ada)
    assert "/mnt/runs/sets" not in str(outcome["warnings"])


def test_bucket_transfer_is_encrypted_and_sends_only_changes(home, monkeypatch):
    monkeypatch.setattr(transfer, "PART_BYTES", 100)
    rng = random.Random(0)
    files = {f"deep/{size}": Path(str(size)) for size in (0, 1, 100, 101, 2050)}
    for path in files.values():
        path.write_bytes(rng.randbytes(int(path.name)))
    bucket = Bucket(str(home / "bucket"))

    def send():
        transfer.upload_inputs(bucket, "ada", files)
        transfer.download_inputs(bucket, "ada", home / "pod")
        for name, path in files.items():
            assert (home / "pod" / name).read_bytes() == path.read_bytes()
        return {path.read_bytes() for path in (home / "bucket/inputs/ada").iterdir()}

    before = send()
    assert Path("100").read_bytes() not in b"".join(before)
    Path("100").write_bytes(b"changed")
    after = send()
    assert len(after - before) == len(before - after) == 2  # the part and the index
