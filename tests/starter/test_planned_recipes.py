"""The recipe that `init` plans fits its machines, feeds every GPU, and needs no edit."""

import json
import math
import re
from pathlib import Path

import pytest

from moe_fragment.planning import plan
from moe_fragment.schema import load_yaml
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.train.preflight.data_lengths import read_sample, sampled_job
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe
from tests.starter.workspace import BUCKET, FLEETS, GPT_OSS, GRANITE, QWEN, TINY, write_chats
from tests.train.runs import ROOT

INIT = ("init", "tune", "--data=chats.jsonl", "--model")
FOUR_SITES = ROOT / "benchmarks/task/four-sites.yaml"
LONG_RUN = ("train.steps=5000", "train.global_batch_size=256", "model.lora.r=4")
CASES = [
    pytest.param(model, fleet, marks=() if (model, fleet) == (QWEN, "two-clouds") else pytest.mark.slow)
    for model in (GRANITE, QWEN, GPT_OSS)
    for fleet in FLEETS
    if (model, fleet) != (GPT_OSS, "rtx-4090")
]


def four_sites(bandwidth):
    return {
        "clusters": [
            {"name": f"site{index}", "processes": 1, "accelerator": "l40s", "start": {"skypilot": {}}}
            for index in range(4)
        ],
        "links": [{"between": "all", "bandwidth": bandwidth, "rtt": "30 ms"}],
        "coordinator": "coordinator.invalid:29400",
    }


@pytest.mark.parametrize("epochs", [3, pytest.param(500, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("model", "fleet"), CASES)
def test_recipe_needs_no_edit(run, model, fleet, epochs):
    overrides = () if epochs == 3 else (f"train.epochs={epochs}",)
    written = json.loads(run(*INIT, model, *FLEETS[fleet], *overrides, "--json").out)
    assert written["time_s"] > 0
    assert written["cost_usd"] > 0
    lines = [line for line in Path("tune/recipe.yaml").read_text().splitlines()[1:] if line]
    fields = [line for line in lines if not line.endswith(":")]
    assert len(fields) <= 31
    assert all(" # " in line for line in fields)
    assert sum("as you asked" in line for line in fields) == len(overrides)

    recipe = Recipe.load("tune")
    report = json.loads(run("launch", "tune", "--dry-run", "--json").out)
    assert report["overrides"] == []
    assert written["steps"] == pytest.approx(report["steps"], rel=0.05, abs=1)
    for cluster in report["clusters"]:
        assert cluster["memory_bytes"] <= 0.9 * cluster["has_bytes"]
        assert (
            cluster["sequences"]
            >= cluster["ranks"] // recipe.stages * recipe.train.gradient_accumulation_steps
        )
    assert not any("masks" in note for note in report["notes"])
    assert "add:" not in run("jobs", "tune").err


@pytest.mark.slow
def test_steps_of_packed_examples_leave_out_the_held_out_rows(run):
    written = json.loads(run(*INIT, TINY, "data.packing=true", "train.epochs=500", "--json").out)
    assert written["steps"] == json.loads(run("launch", "tune", "--dry-run", "--json").out)["steps"]


@pytest.mark.slow
def test_missing_hardware_is_named_and_suffices(run):
    options = (GPT_OSS, *FLEETS["rtx-4090"], "model.expert_quantization=none")
    message = run(*INIT, *options, code=2).err
    assert "It fits on 8 x RTX-4090 in east and 8 x RTX-4090 in west" in message
    assert not Path("tune").exists()
    topology = Path("rtx.yaml")
    topology.write_text(topology.read_text().replace('"processes": 2', '"processes": 8'))
    run(*INIT, *options)


@pytest.mark.slow
def test_recipe_for_a_slow_link_is_nearly_as_fast_as_the_best_plan(run):
    run(*INIT, QWEN, "--topology=distant.yaml", "train.epochs=5000")
    recipe = Recipe.load("tune")
    # Like `init`, leave memory for examples as long as the sequence.
    job = sampled_job(recipe, read_sample(recipe)).model_copy(update={"max_length": None})
    fleet, _ = fleet_from_recipe(recipe, job)
    plans = plan(job, fleet, together=True)
    speed = predict_recipe(recipe, job, fleet).useful_tokens_per_s
    best_without_replicas = next(row for row in plans.rows if not row.candidate.uses_replicas)
    assert speed > best_without_replicas.useful_tokens_per_s / 1.25
    assert speed > plans.best.useful_tokens_per_s / (1.25 * 1.5)


def test_exact_mode_is_preferred_and_a_better_single_cluster_is_named(run):
    out = run(*INIT, TINY, "--topology=distant.yaml").out
    assert "(exact)" in out
    assert "cluster east alone would reach the same loss" in out
    assert out.endswith("next: moe-fragment jobs tune --submit\n")


def test_short_run_through_a_bucket_syncs_several_times(run):
    run(*INIT, TINY, *FLEETS["two-clouds"], "train.steps=8")
    recipe = Recipe.load("tune")
    assert (recipe.sync.strategy, recipe.sync.every) == ("overlapped_local_sgd", 1)
    assert recipe.sync.fitted(steps=8, inner_momentum=0.9).outer.momentum == 0
    assert recipe.remote_storage_path == "s3://mine/tune"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bandwidth", "name", "loss"),
    [
        ("100 Gbit/s", None, None),
        ("38 Mbit/s", "int4-gradients", "about 5% more test loss than with"),
        ("15 Mbit/s", "overlapped", r"about \d+% more test loss than with"),
    ],
)
def test_four_sites_get_the_most_exact_benchmarked_mode_that_their_link_hides(run, bandwidth, name, loss):
    Path("four.yaml").write_text(json.dumps(four_sites(bandwidth)))
    out = run(*INIT, GRANITE, "--topology=four.yaml", *LONG_RUN).out
    recipe = Recipe.load("tune")
    assert "alone" not in out
    if name is None:
        assert "(exact)" in out
        assert "\nloss " not in out
        return
    assert re.search(f"\nloss +expect {loss} exact training", out)
    (study,) = (run["set"] for run in load_yaml(FOUR_SITES)["runs"] if run["name"] == name)
    assert recipe.sync.model_dump() == SyncConfig.model_validate(study["sync"]).model_dump()
    base_rate = float(load_yaml(ROOT / "recipes/task.yaml")["train"]["learning_rate"])
    factor = float(study.get("train.learning_rate", base_rate)) / base_rate
    assert recipe.train.learning_rate == pytest.approx(2e-4 * factor)


@pytest.mark.slow
@pytest.mark.parametrize("failover", [False, True])
def test_plan_for_a_recipe_with_a_bucket_can_be_written(run, failover):
    run(*INIT, GRANITE, *FLEETS["two-clouds"], "train.steps=1000")
    overrides = ["fabric.failover_after=30min", "sync.strategy=local_sgd"] * failover
    out = run("plan", "tune/recipe.yaml", *overrides, "--together", "--json", "--write=planned.yaml").out
    strategies = {plan["sync"]["strategy"] for plan in json.loads(out)["strategies"]}
    assert "allreduce" not in strategies
    assert ("overlapped_local_sgd" in strategies) != failover
    assert Recipe.load("planned.yaml").sync.traits.has_local_steps


def test_quantized_gradients_are_not_called_exact(run):
    out = run(*INIT, TINY, "--topology=distant.yaml", "placement.policy=replicated", "sync.codec=int8").out
    assert "synchronous with 8-bit gradients, all replicated (not exact)" in out


def test_chosen_sync_strategy_gets_replicated_adapters_and_its_own_interval(run):
    clouds = [f"--cluster=aws:{region}:8xH100" for region in ("us-west-2", "us-east-1")]
    out = run(*INIT, TINY, *clouds, BUCKET, "sync.strategy=overlapped_local_sgd", "sync.codec=int4").out
    assert "overlapped local SGD with 4-bit updates after every step, all replicated" in out
    assert "were not planned" not in out


@pytest.mark.slow
def test_chosen_sync_strategy_keeps_experts_pinned_if_they_do_not_fit(run):
    hosts = [f"--cluster=ssh:{host}.invalid:2xL4" for host in ("ada", "bob", "cyd", "dan")]
    out = run(*INIT, QWEN, *hosts, "sync.strategy=local_sgd").out
    assert "pinned" in out


@pytest.mark.slow
def test_mode_that_raises_the_loss_comes_with_a_more_exact_one(run):
    Path("four.yaml").write_text(json.dumps(four_sites("2 Mbit/s")))
    written = json.loads(run(*INIT, GRANITE, "--topology=four.yaml", *LONG_RUN, "--json").out)
    (trade,) = (trade for trade in written["tradeoffs"] if trade["command"] == "launch")
    assert trade["speedup"] < 1
    recipe = Recipe.load("tune", trade["overrides"])
    job = sampled_job(recipe, read_sample(recipe))
    row = predict_recipe(recipe, job, fleet_from_recipe(recipe, job)[0])
    assert row.penalty.relative <= written["loss_increase"] / 2


def test_learning_rate_rises_with_local_steps_unless_it_is_given(run):
    clouds = [
        f"--cluster=aws:{region}:8xH100" for region in ("us-west-2", "us-east-1", "us-east-2", "eu-west-1")
    ]
    run(*INIT, TINY, *clouds, BUCKET)
    assert "learning_rate: 0.00028 # above the usual 0.0002" in Path("tune/recipe.yaml").read_text()
    run("init", "given", "--data=chats.jsonl", "--model", TINY, *clouds, BUCKET, "train.learning_rate=1e-3")
    assert Recipe.load("given").train.learning_rate == 1e-3


def test_gpu_count_that_a_cloud_does_not_offer_is_reported(run):
    assert "H100" in run(*INIT, TINY, "--cluster=aws:us-west-2:4xH100", BUCKET).err


def test_cloud_needs_a_bucket(run):
    assert "--bucket: required" in run(*INIT, TINY, "--cluster=aws:us-west-2:8xH100", code=2).err


@pytest.mark.parametrize("devices", ["2xA30:24GB", "2xV100", "cpu"])
def test_no_time_is_printed_for_unknown_speeds(run, devices):
    assert "time    not predicted" in run(*INIT, TINY, f"--cluster=aws:us-west-2:{devices}", BUCKET).out
    report = json.loads(run("launch", "tune", "--dry-run", "--json").out)
    assert report["step_s"] is None
    assert report["clusters"][0]["memory_bytes"] > 0


@pytest.mark.parametrize(("longest", "length"), [(20, 128), (800, 1024), (3000, 2048)])
def test_sequence_length_follows_the_data_up_to_the_context(run, longest, length):
    write_chats(Path("chats.jsonl"), rows=40, longest=longest)
    warnings = run(*INIT, TINY, "--cluster=H100").err
    assert Recipe.load("tune").data.sequence_length == length
    assert ("are truncated" in warnings) == (longest > length)


def test_plain_text_gives_enough_sequences(run):
    Path("chats.jsonl").write_text(
        "".join(json.dumps({"text": f"{n} words " * 20}) + "\n" for n in range(100))
    )
    steps = json.loads(run(*INIT, TINY, "--json").out)["steps"]
    assert steps >= math.floor(3 * 60 / 8)
    assert json.loads(run("launch", "tune", "--dry-run", "--json").out)["steps"] == pytest.approx(
        steps, rel=0.1
    )


def test_overrides_inform_the_plan_and_win(run):
    run(
        *INIT,
        TINY,
        "--cluster=2xH100",
        "model.lora=null",
        "train.global_batch_size=6",
        "data.sequence_length=900",
    )
    recipe = Recipe.load("tune")
    assert recipe.model.lora is None
    assert (recipe.train.learning_rate, recipe.train.global_batch_size, recipe.data.sequence_length) == (
        1e-5,
        6,
        900,
    )


def test_overridden_placement_does_not_mask_experts(run):
    run(*INIT, TINY, "placement.policy=even")
    assert Recipe.load("tune").experts.exchange == "tokens"


def test_unreadable_data_is_refused_unless_only_model_and_data_are_named(run):
    Path("chats.jsonl").write_text('{"left": 1, "right": 2}\n')
    assert "left" in run(*INIT, TINY, "--cluster=H100", code=2).err
    assert "'lfet'" in run(*INIT, TINY, "data.columns={user: lfet, assistant: right}", code=2).err
    assert "general defaults instead of a plan" in run(*INIT, TINY).err


def test_unused_content_is_reported(run):
    row = {"prompt": "Where?", "completion": "Here.", "image": "map.png"}
    Path("chats.jsonl").write_text(f"{json.dumps(row)}\n" * 40)
    assert "the column 'image' is not used" in run(*INIT, TINY, "--cluster=H100").err


def test_several_nodes_need_a_volume(run):
    warnings = run(*INIT, TINY, "--cluster=kubernetes:16xH100", BUCKET).err
    assert "set clusters.kubernetes.start.kubernetes.volume" in warnings
    assert Recipe.load("tune").object_store_path is None


@pytest.mark.parametrize(
    ("options", "min_clusters"),
    [
        ((), 1),
        (("fabric.min_clusters=2",), None),
        pytest.param(("placement.policy=even",), None, marks=pytest.mark.slow),
    ],
)
def test_spot_recipe_starts_without_late_clusters_if_it_can(run, options, min_clusters):
    run(*INIT, TINY, *FLEETS["two-clouds"], *options)
    fabric = Recipe.load("tune").fabric
    assert fabric.min_clusters_to_start == min_clusters
    assert fabric.start_timeout_s == (300.0 if min_clusters else None)
