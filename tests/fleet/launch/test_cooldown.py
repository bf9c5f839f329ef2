"""A cool-down branches from a kept step, and equals a run that was planned with that length."""

import json
import re
import shlex
import shutil
import signal
from pathlib import Path

import pytest
import torch
import yaml

from moe_fragment import Recipe
from moe_fragment.catalog.restore import restorable_states
from moe_fragment.observe import RunLog
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.run_directory import lock_holder, saved_steps
from tests.data.corpora.layouts import lines
from tests.data.corpora.layouts import write as write_file
from tests.data.corpora.reading import documents
from tests.fleet.commands import Command, until
from tests.fleet.launch.test_launch import losses
from tests.fleet.recovery.test_cluster_loss import home, wait_for  # noqa: F401 (fixture)
from tests.fleet.train.test_corpora import corpus_recipe
from tests.train.runs import state_of

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


def write(folder, **train):
    recipe = corpus_recipe(folder, 3000, sizes=(1, 1), steps=100_000, checkpoint_every=4, optimizer="muon")
    recipe["train"] |= {
        "schedule": "wsd",
        "warmup_steps": 3,
        "keep_milestones": 6,
        "skip_spikes": True,
        **train,
    }
    (folder / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    return recipe


def run(folder, *words, exit_code=0):
    command = Command(folder, "moe-fragment", *words)
    assert command.wait() == exit_code, command.output
    return command


def rates(folder):
    steps = RunLog(folder).steps
    return steps.groupby("step")["learning_rate"].first().to_dict()


def test_branch_equals_the_planned_run_while_the_original_goes_on(home):  # noqa: F811
    recipe = write(home, keep_milestones=10_000, checkpoint_every=40)
    original = Command(home, "moe-fragment", "launch", "recipe.yaml")
    wait_for(original, lambda: len(losses(home, "run").get("bob", [])) > 125)
    run(home, "cooldown", "recipe.yaml", "--step", 40)
    assert original.process.poll() is None
    original.process.send_signal(signal.SIGINT)
    assert original.wait() == 130
    run(home, "launch", "recipe.yaml", "name=planned", "train.steps=50")
    branch, planned = (state_of(home, recipe | {"name": name}, 50) for name in ("run-cooldown-40", "planned"))
    torch.testing.assert_close(branch, planned, rtol=0, atol=0)
    peak = recipe["train"]["learning_rate"]
    assert [*rates(home / "run-cooldown-40").values()] == pytest.approx(
        [peak * left / 10 for left in range(9, -1, -1)]
    )
    run(home, "export", "run-cooldown-40", "--out", "model")
    assert json.loads((home / "model" / "training_stages.json").read_text())[-1]["step"] == 50


def test_cooldown_from_now_stops_the_run_which_can_still_go_on(home):  # noqa: F811
    write(home, schedule="cosine")
    original = Command(home, "moe-fragment", "launch", "recipe.yaml", "train.learning_rate=0.004")
    wait_for(original, lambda: len(losses(home, "run").get("bob", [])) > 80)
    assert "train.typo" in run(home, "cooldown", "recipe.yaml", "train.typo=1", exit_code=2).output
    assert original.process.poll() is None
    detached = run(
        home, "cooldown", "recipe.yaml", "--steps=4", "--detach", "--json", "data.domains.code.weight=4"
    )
    assert original.wait() != 0
    log = Path(detached.json["log"])
    until(lambda: lock_holder(log.parent) is None, 120.0, log.read_text)
    last, rate = [*rates(home / "run").items()][-1]
    cooled = rates(home / f"run-cooldown-{last}")
    assert cooled == pytest.approx({last + step: rate * (1 - step / 4) for step in range(1, 5)})
    kept = saved_steps(home / "run" / "ada")
    assert kept == saved_steps(home / "run" / "bob")
    assert 7 <= len(kept) <= 10
    assert kept[0] < last - 4 * len(kept), "the distances grow"
    run(home, "export", "run", "--step", kept[0], "--out", "early")
    run(home, "launch", "recipe.yaml", f"train.steps={last + 2}")


def test_branch_never_starts_from_another_step(home):  # noqa: F811
    write(home, steps=20)
    run(home, "launch", "recipe.yaml")
    assert "restorable steps: 4, 8" in run(home, "cooldown", "recipe.yaml", "--step", 7, exit_code=2).output
    assert "has already cooled down" in run(home, "cooldown", "recipe.yaml", exit_code=2).output
    path = run(home, "cooldown", "recipe.yaml", "--step", 8, "--write-only", "--json").json["recipe"]
    for name in ("ada", "bob"):
        shutil.rmtree(home / "run" / name / "checkpoints" / "step-00000008")
    assert "step 8 of run run is not on the clusters' disks" in run(home, "launch", path, exit_code=1).output


def exported(folder, name):
    """Return the configuration of a run's export, and the passes over each corpus."""
    run(folder, "export", f"runs/{name}", "--out", name + "-model")
    model = folder / f"{name}-model"
    datasets = json.loads((model / "training_stages.json").read_text())[-1]["datasets"]
    passes = {each["name"]: each["sequences_read"] / each["sequences"] for each in datasets}
    return json.loads((model / "config.json").read_text()), passes


def test_run_of_init_cools_down_on_new_text_and_with_a_longer_context(home):  # noqa: F811
    for name in ("web", "books"):
        write_file(home / name / "text.jsonl", lines({"text": text} for text in documents(name, 100)))
    settings = (
        "train.steps=10",
        "train.checkpoint_every=4",
        "train.keep_checkpoints=3",
        "train.sample_tokens=0",
    )
    data = ("--data=web", "data.tokenizer=bytes", "data.sequence_length=64", f"data.cache_dir={home}/cache")
    run(home, "init", "new", "--size=2M", "--cluster=cpu", *data, *settings)
    run(home, "launch", "new")
    original = Recipe.load(home / "new")
    batch = original.train.global_batch_size

    output = run(home, "init", "next", "--model=runs/new", "--data=books", "--cluster=cpu").output
    run(home, *shlex.split(re.search(r"to anneal the run .* run: moe-fragment (.*)", output)[1]))
    assert rates(home / "runs" / "new-cooldown-8") == pytest.approx(
        {9: original.train.learning_rate / 2, 10: 0}
    )
    _, passes = exported(home, "new-cooldown-8")
    assert passes["train_2"] > 0

    longer = ("data.sequence_length=256", "model.config.rope_parameters={rope_theta: 50000.0}")
    run(home, "cooldown", "new", "--step", 4, "--steps", 4, *longer)
    steps = RunLog(home / "runs" / "new-cooldown-4").steps
    assert steps.groupby("step")["tokens"].sum().to_dict() == dict.fromkeys(range(5, 9), batch * 64)
    config, longer_passes = exported(home, "new-cooldown-4")
    assert (config["max_position_embeddings"], config["rope_parameters"]["rope_theta"]) == (256, 50000)
    assert longer_passes["train"] == pytest.approx(passes["train"], rel=0.1), (
        "both have read eight steps of it"
    )


def test_branch_starts_from_a_step_that_only_the_bucket_has(home):  # noqa: F811
    recipe = write(home, steps=20, remote_storage=f"file://{home}/bucket")
    original = Command(
        home, "moe-fragment", "launch", "recipe.yaml", "train.learning_rate=0.004", "train.steps=100000"
    )
    wait_for(original, lambda: len(losses(home, "run").get("bob", [])) > 30)
    original.process.send_signal(signal.SIGINT)
    assert original.wait() == 130
    step = uploaded_steps(home / "bucket" / "run")[0]
    run(home, "cooldown", "recipe.yaml", "--step", step, "--steps", 3)
    name = f"run-cooldown-{step}"
    expected = state_of(home, recipe | {"name": name}, step + 3)

    def repeat(*words, lost):
        for folder in (lost, home / name, home / "bucket" / name):
            shutil.rmtree(folder)
        run(home, "cooldown", *words, "--step", step, "--steps", 3)
        torch.testing.assert_close(
            state_of(home, recipe | {"name": name}, step + 3), expected, rtol=0, atol=0
        )

    repeat(home / "run", lost=home / "run" / "bob")
    repeat("recipe.yaml", lost=home / "run")
    shutil.rmtree(home / name)
    address = f"file://{home}/bucket/run"
    written = run(home, "cooldown", address, "--step", step, "--steps", 3, "--write-only", "--json").json[
        "recipe"
    ]
    assert Recipe.load(written).train.learning_rate == 0.004


def uploaded_steps(folder):
    bucket = Bucket(str(folder))
    return [state.step for state in restorable_states(BucketLister(bucket).catalog(bucket.read_indexes()))]
