"""`launch` and `jobs` catch a recipe that wastes its GPUs, and the overrides that they print fix it."""

import json
import shlex
from pathlib import Path

import pytest

from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.review import check_recipe
from tests.starter.workspace import GPT_OSS, QWEN, TINY, write_chats

UNPLANNED = {
    "name": "tune",
    "topology": "distant.yaml",
    "deepspeed": {"config": {"bf16": {"enabled": "auto"}, "zero_optimization": {"stage": 1}}},
    "model": {"pretrained": QWEN, "lora": {"r": 16}, "activation_checkpointing": True},
    "data": {"domains": {"train": {"source": "files", "files": "chats.jsonl"}}, "sequence_length": 1024},
    "train": {"epochs": 30, "global_batch_size": 8, "gradient_accumulation_steps": 2},
}
SMALL = f"model.pretrained={TINY}"


@pytest.fixture(autouse=True)
def recipe_file(run):
    Path("tune.yaml").write_text(json.dumps(UNPLANNED))


def check(*overrides):
    return check_recipe(Recipe.load("tune.yaml", overrides))


def printed_overrides(message):
    return shlex.split(message.partition("add:")[2])


@pytest.mark.parametrize(("batch", "idle"), [(8, 12), (16, 8)])
def test_idle_gpus(batch, idle):
    given = (SMALL, "topology=metro.yaml", f"train.global_batch_size={batch}")
    (warning,) = check(*given)
    assert warning.startswith(f"{idle} of 16 GPUs get no data")
    assert all(override.startswith("train.") for override in printed_overrides(warning))
    assert check(*given, *printed_overrides(warning)) == []


def test_cluster_that_only_serves_experts_is_not_reported():
    assert (
        check(SMALL, "topology=metro.yaml", "train.global_batch_size=16", "train.shares={east: 1, west: 0}")
        == []
    )


@pytest.mark.parametrize(
    "given",
    [
        (),
        pytest.param(
            ("experts.interleave=2", "sync.codec=bf16", "placement.policy=capacity"), marks=pytest.mark.slow
        ),
    ],
)
def test_slow_link(given):
    (warning,) = check(*given)
    assert "is spent waiting for other clusters" in warning
    assert "times as fast" in warning
    assert check(*given, *printed_overrides(warning)) == []


@pytest.mark.slow
def test_misfit_names_expert_parallelism():
    given = ("topology=rtx.yaml", "train.steps=5", "data.sequence_length=512")
    with pytest.raises(ConfigError, match="does not fit clusters east and west: ") as refused:
        check(*given)
    overrides = printed_overrides(str(refused.value))
    assert "experts.expert_parallel=true" in overrides
    assert check(*given, *overrides) == []


@pytest.mark.slow
def test_hopeless_misfit_names_the_hardware():
    with pytest.raises(ConfigError, match="It fits on 8 x RTX-4090 in east"):
        check("topology=rtx.yaml", f"model.pretrained={GPT_OSS}")


def test_model_that_is_only_on_the_clusters_is_not_refused():
    (warning,) = check("model.pretrained=/models/elsewhere")
    assert warning.startswith("memory and speed were not checked")


@pytest.mark.slow
def test_jobs_refuses_a_misfit_and_accepts_the_fix(run):
    message = run("jobs", "tune.yaml", "topology=rtx.yaml", code=2).err
    assert not Path("jobs").exists()
    run("jobs", "tune.yaml", "topology=rtx.yaml", *printed_overrides(message))
    assert "12 of 16 GPUs get no data" in run("jobs", "tune.yaml").err


@pytest.mark.slow
def test_launch_refuses_a_misfit_before_it_contacts_a_host(run):
    topology = {
        "clusters": [{"name": "lab", "accelerator": "rtx-4090", "hosts": [{"host": "127.0.0.1", "slots": 4}]}]
    }
    message = run("launch", "tune.yaml", f"topology={json.dumps(topology)}", "--quiet", code=2).err
    assert "does not fit cluster lab" in message
    assert printed_overrides(message)
    assert not Path("runs/tune/lab").exists()


def test_estimates_follow_the_examples_and_not_the_limit(run):
    write_chats(Path("chats.jsonl"), rows=40, longest=20)
    reports = []
    for length in (128, 2048):
        given = ("tune.yaml", SMALL, f"data.sequence_length={length}", "train.global_batch_size=32", "--json")
        dry_run = json.loads(run("launch", *given, "--dry-run").out)
        planned = json.loads(run("plan", *given, "--strategy=allreduce", "--exchange=tokens").out)
        reports.append((dry_run["links"], dry_run["step_s"], dry_run["clusters"], planned))
    assert reports[0] == reports[1]
