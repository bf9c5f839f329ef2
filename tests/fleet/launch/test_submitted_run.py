"""A submitted run trains on machines that have only their uploads, and is exported from a real S3 server."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import load_file

from moe_fragment.launch.platforms.clients.local import LocalClient
from tests.fleet.commands import Command, no_leaked_processes, until
from tests.fleet.finetuning import LORA, save_base
from tests.s3 import BUCKET
from tests.seaweedfs import MISSING, seaweedfs
from tests.stand_ins.cloud import Cloud
from tests.stand_ins.user import become_new_user
from tests.train.runs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900), pytest.mark.skipif(bool(MISSING), reason=MISSING)]


@pytest.fixture
def cloud(tmp_path, monkeypatch):
    """Work in a repository that ignores its data, as a user who has a bucket but no secret."""
    project = tmp_path / "project"
    subprocess.run(["git", "init", "--quiet", project], check=True)
    (project / ".gitignore").write_text("*.jsonl\n")
    shutil.copy(ROOT / "recipes/data/helpdesk.jsonl", project / "chats.jsonl")
    become_new_user(tmp_path / "user", monkeypatch)
    with seaweedfs(monkeypatch.setenv), no_leaked_processes(project), monkeypatch.context() as patch:
        patch.chdir(project)
        yield Cloud(tmp_path / "cloud", monkeypatch)


def run(line, within_s=240.0):
    command = Command(Path.cwd(), *shlex.split(line))
    assert command.wait(within_s) == 0, command.output
    return command


def assert_is_fine_tuned(export, base):
    before = load_file(base / "model.safetensors")
    after = load_file(Path(export, "model.safetensors"))
    assert after.keys() == before.keys()
    changed = [name for name in before if not torch.equal(before[name].float(), after[name].float())]
    assert any(".experts." in name for name in changed)
    assert not any("norm" in name for name in changed)


def train_in_two_clouds(cloud, model, overrides, within_s=300.0):
    """Run `init` and `jobs --submit`. The jobs cannot see the user's files, and their disks are then deleted."""
    clusters = "--cluster aws:us-west-2:cpu:spot --cluster gcp:us-central1:cpu"
    run(
        f"moe-fragment init tune --model {model} --data chats.jsonl {clusters} --bucket s3://{BUCKET} {overrides}"
    )
    run("moe-fragment jobs tune --submit --yes")
    machines = cloud.machines
    assert sorted(machines) == ["tune-aws", "tune-gcp"]
    project = Path.cwd()
    hidden = project.rename(project.with_name("hidden"))
    cloud.run_jobs(within_s)
    hidden.rename(project)
    for machine in machines.values():
        shutil.rmtree(machine["variables"]["HOME"])


def test_init_submit_and_export(cloud):
    base = save_base(Path("base"), max_position_embeddings=512)
    train_in_two_clouds(cloud, base, "train.epochs=1")
    step = run(f"moe-fragment export s3://{BUCKET}/tune --out tuned --json").json["step"]
    assert_is_fine_tuned("tuned", base)
    assert run(f"moe-fragment status s3://{BUCKET} --json").json["step"] == step > 0
    assert f"already finished at step {step}" in run("moe-fragment jobs tune --submit").output
    assert not cloud.machines
    run("moe-fragment jobs tune train.epochs=2 --submit --yes")
    assert all(f"resumed after step {step}" in output for output in cloud.run_jobs().values())


def test_pod_and_this_machine_train_after_a_cancelled_submission(cloud):
    base = save_base(Path("base"))
    clusters = [
        {"name": "pod", "processes": 1, "start": {"kubernetes": {}}},
        {"name": "here", "processes": 1},
    ]
    recipe = {
        "name": "tune",
        "topology": {
            "clusters": clusters,
            "links": [{"between": "all", "bandwidth": "1 Gbit/s", "rtt": "9 ms"}],
        },
        "deepspeed": "zero1-fp32",
        "model": {"pretrained": "base", **LORA},
        "data": {"domains": {"chats": {"source": "files", "files": "chats.jsonl"}}},
        "placement": {"policy": "replicated"},
        "experts": {"exchange": "local"},
        "sync": {"strategy": "diloco", "every": 2},
        "fabric": {"object_store": f"s3://{BUCKET}"},
        "train": {"steps": 4, "global_batch_size": 4, "remote_storage": f"s3://{BUCKET}"},
    }
    Path("recipe.yaml").write_text(yaml.safe_dump(recipe))
    commands = run("moe-fragment jobs recipe.yaml --submit --yes --json").json["next"]
    cancel = f"{commands['cancel']} --yes --json"
    assert len(run(cancel).json["cancelled"]) == 2
    local = LocalClient("tune-here", Path("jobs/tune/here.log").resolve())
    until(lambda: local.state() == "absent", 60.0, local.log.read_text)
    assert run("moe-fragment jobs recipe.yaml --submit --yes --json").json["submitted"] == ["pod", "here"]
    cloud.run_jobs()
    until(lambda: local.state() == "absent", 60.0, local.log.read_text)
    assert "the run is complete" in local.log.read_text()
    shutil.rmtree(cloud.state["objects"][-1]["machine"]["directory"])
    assert run(f"{commands['export']} --json").json["step"] == 4
    assert_is_fine_tuned("exports/tune", base)
