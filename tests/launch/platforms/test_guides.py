"""The commands of the guides work as printed, and request machines that suit large models."""

from __future__ import annotations

import re
import shlex
import sys
from pathlib import Path

import pytest
import yaml
from huggingface_hub import constants

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import load_config
from moe_fragment.train.preflight.requirements import estimate_requirements
from tests.launch.platforms.test_jobs import ROOT
from tests.launch.platforms.test_jobs import project as project
from tests.launch.platforms.test_submit import Terminal, run
from tests.s3 import BUCKET, s3
from tests.stand_ins.cloud import Cloud
from tests.starter.workspace import FLEETS, GPT_OSS, QWEN, TINY, write_chats, write_hub_cache

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def cloud(project, tmp_path, monkeypatch):
    write_hub_cache(tmp_path / "hub")
    write_chats(tmp_path / "chats.jsonl", rows=100, longest=800)
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.delenv("MOE_FRAGMENT_SECRET")
    return Cloud(tmp_path / "cloud", monkeypatch)


@pytest.mark.parametrize("page", ["docs/how-to/skypilot.md", "docs/how-to/kubernetes.md"])
def test_commands_work_as_printed(cloud, monkeypatch, page):
    text = (ROOT / page).read_text().replace("\\\n", "")
    text = text.replace("Qwen/Qwen3-30B-A3B", QWEN).replace("s3://mine", f"s3://{BUCKET}")
    Path("sites.yaml").write_text(re.search(r"```yaml\n(clusters:.*?)```", text, flags=re.DOTALL)[1])
    commands = [*map(shlex.split, re.findall(r"^moe-fragment (.*)", text, flags=re.MULTILINE))]
    assert ["jobs", "tune", "--submit"] in commands
    with s3(monkeypatch.setenv):
        for words in commands:
            monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
            assert run(*words) is None
            if {"--submit", "--cancel"} & {*words}:
                assert len(cloud.machines) == (2 if "--submit" in words else 0)
    assert len([*Path("jobs/custom").glob(f"*.{Path(page).stem}.yaml")]) == 2


def test_readme_starts_two_jobs_and_exports_their_run(cloud, monkeypatch, capsys):
    text = (ROOT / "README.md").read_text().replace("\\\n", "")
    text = text.replace("Qwen/Qwen3-30B-A3B", QWEN).replace("s3://mine", f"s3://{BUCKET}")
    lines = re.findall(r"^moe-fragment (.*)", text, flags=re.MULTILINE)
    init, submit, export = (shlex.split(line, comments=True) for line in lines[:3])
    monkeypatch.setattr(sys, "stdin", Terminal("y\n"))
    with s3(monkeypatch.setenv):
        assert run(*init) is None
        assert run(*submit) is None
    question = capsys.readouterr().err.partition("Start these jobs?")[0]
    assert re.search(r"Traffic is predicted to cost \S+ USD per hour", question)
    assert re.search(r"Each checkpoint sends \S+ GB from .*gcp to the bucket, for \S+ USD", question)
    assert len(cloud.machines) == 2
    assert export[:2] == ["export", load_config("tune").remote_storage_path]


def test_recipe_that_would_fail_at_startup_rents_nothing(cloud, tmp_path):
    run(
        "init",
        "tune",
        "--data=chats.jsonl",
        f"--model={TINY}",
        "--cluster=aws:us-west-2:cpu",
        f"--bucket={tmp_path}/b",
    )
    Path("odd.jsonl").write_text('{"left": "a", "right": "b"}\n')
    for override, message in (
        ("data.tokenizer=mistyped", "mistyped"),
        ("model.lora.target_modules=[qproj]", "qproj"),
        ("data.domains.train.files=odd.jsonl", "left"),
    ):
        with pytest.raises(ConfigError, match=message):
            run("jobs", "tune", override, "--submit", "--yes")
    assert not cloud.machines
    run("jobs", "tune", "model.attention=flash_attention_2", "--submit", "--yes")
    assert len(cloud.machines) == 1


@pytest.mark.parametrize(("model", "parameters"), [(QWEN, 30.5e9), (GPT_OSS, 116.8e9)])
def test_default_machines_hold_the_model_and_exist(model, parameters):
    run("init", "tune", "--data=chats.jsonl", f"--model={model}", *FLEETS["two-clouds"], "train.steps=100")
    run("jobs", "tune")
    needs = estimate_requirements(load_config("tune"), ["aws", "gcp"])
    for name, ranks, offered_gib in (("aws", 8, 2048), ("gcp", 4, 340)):  # p5.48xlarge and a2-highgpu-4g
        resources = yaml.safe_load(Path(f"jobs/tune/{name}.skypilot.yaml").read_text())["resources"]
        assert ranks * needs[name]["host"] / 2**30 < int(resources["memory"].removesuffix("+")) <= offered_gib
        assert resources.get("disk_size", 256) * 2**30 > 2 * parameters + 5 * needs[name]["checkpoint"]
