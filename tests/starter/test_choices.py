"""`init` weighs the adapter rank, quantization, packing and offloading, and says what it has traded."""

import json
import re
from pathlib import Path

import pytest
from transformers import AutoConfig

from benchmarks.planning import overrides
from moe_fragment.models.shape import shape_of
from moe_fragment.planning.search.adapters import with_scaled_adapters
from moe_fragment.settings.deepspeed import offloads
from moe_fragment.settings.model import LoraConfig, ModelConfig
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.alternatives import Alternative
from moe_fragment.starter.summary import describe_gain
from tests.starter.workspace import BUCKET, FLEETS, GPT_OSS_MXFP4, GRANITE, QWEN, SHAPES, TINY, write_chats
from tests.train.runs import ROOT

INIT = ("init", "tune", "--data=chats.jsonl", "--model")
slow = pytest.mark.slow


@slow
@pytest.mark.usefixtures("fast_host")
def test_small_gpu_gets_a_smaller_adapter_instead_of_optimizer_offload(run):
    options = ("--cluster=H100:71GB", "train.epochs=300")
    out = run(*INIT, QWEN, *options).out
    recipe = Recipe.load("tune")
    assert not offloads(recipe.deepspeed_config("local"))
    assert recipe.model.lora.r == 2
    assert re.search(r"trade +LoRA of rank 2 may learn less .* model\.lora\.r=4", out)
    assert "rank 4 may learn more" in Path("tune/recipe.yaml").read_text()

    run("init", "full", "--data=chats.jsonl", "--model", QWEN, *options, "model.lora.r=16")
    recipe = Recipe.load("full")
    assert not offloads(recipe.deepspeed_config("local"))
    assert (recipe.model.lora.r, recipe.model.expert_quantization) == (16, "int8")


@slow
def test_rounded_experts_are_named_with_the_override_that_avoids_them(run):
    written = json.loads(run(*INIT, QWEN, "--cluster=L40S", "--json").out)
    assert written["expert_quantization"] in ("int8", "int4")
    (trade,) = (trade for trade in written["tradeoffs"] if "rounding" in trade["remark"])
    assert trade["overrides"] == ["model.expert_quantization=none"]
    assert not trade["fits"]


@slow
def test_gpt_oss_120b_fits_two_sites_of_two_rtx_4090_without_overrides(run):
    write_chats(Path("chats.jsonl"), rows=100, longest=1900)
    written = json.loads(run(*INIT, GPT_OSS_MXFP4, *FLEETS["rtx-4090"], "--json").out)
    assert written["expert_quantization"] == "native"
    assert written["lora_rank"] < 16
    assert Recipe.load("tune").data.sequence_length == 2048
    assert max(written["memory_bytes"].values()) < 0.9 * 25.5e9


@slow
def test_many_short_chats_are_packed_and_train_all_experts_in_both_clouds(run):
    write_chats(Path("chats.jsonl"), rows=200_000, longest=60)
    out = run(*INIT, QWEN, *FLEETS["two-clouds"]).out
    recipe = Recipe.load("tune")
    assert recipe.placement.policy == "replicated"
    assert recipe.data.packing
    assert recipe.train.epochs == 1
    assert recipe.train.eval_every % recipe.sync.every == 0 < recipe.train.eval_every
    cost = re.search(r"about (\S+) USD: (\S+) USD for rent .* and (\S+) USD for traffic \((\S+) of it", out)
    total, rent, traffic, checkpoints = map(float, cost.groups())
    assert total == pytest.approx(rent + traffic, abs=0.011)
    assert 0 < traffic - checkpoints < rent


@slow
def test_packed_steps_are_predicted(run):
    write_chats(Path("chats.jsonl"), rows=1500, longest=800)
    written = json.loads(run(*INIT, TINY, "--cluster=cpu", "data.packing=true", "--json").out)
    report = json.loads(run("launch", "tune", "--dry-run", "--json").out)
    assert written["steps"] == pytest.approx(report["steps"], rel=0.02)


@slow
def test_named_override_has_the_stated_effect(run):
    options = (QWEN, "--topology=distant.yaml", "train.epochs=1000")
    before = json.loads(run(*INIT, *options, "--json").out)
    (option,) = (option for option in before["alternatives"] if "target_parameters" in option["overrides"][0])
    again = ("init", "again", "--data=chats.jsonl", "--model", *options)
    after = json.loads(run(*again, *option["overrides"], "--json").out)
    assert before["time_s"] / after["time_s"] == pytest.approx(option["speedup"], rel=0.15)
    for option in before["alternatives"]:
        if option["command"] == "launch":
            Recipe.load("tune", option["overrides"])


@pytest.mark.parametrize(
    ("lora", "experts"), [(LoraConfig(r=4), 0.25), (LoraConfig(r=4, target_parameters=[]), 0.0)]
)
def test_scaled_adapters_have_the_parameters_of_built_ones(lora, experts):
    configuration = AutoConfig.for_model(**SHAPES[TINY], mlp_only_layers=[0], intermediate_size=48)
    default = shape_of(configuration, ModelConfig(pretrained=TINY, lora=LoraConfig(r=16)))
    built = shape_of(configuration, ModelConfig(pretrained=TINY, lora=lora))
    scaled = with_scaled_adapters(default, trunk=0.25, experts=experts)
    assert (scaled.trainable, scaled.counted) == (built.trainable, built.counted)


@slow
@pytest.mark.parametrize(
    ("overrides", "rank"), [((), 4), (("model.lora.target_parameters=[]",), 16), (("model.lora.r=32",), 32)]
)
def test_default_rank_is_low_only_if_the_adapters_are_large(run, overrides, rank):
    written = json.loads(run(*INIT, GRANITE, "--cluster=H100", *overrides, "--json").out)
    assert (written["lora_rank"], written["tradeoffs"]) == (rank, [])


def test_rtx_3090_has_a_time_and_a_cost(run):
    written = json.loads(run(*INIT, TINY, "--cluster=2x3090", "--json").out)
    assert written["time_s"] > 0
    assert written["cost_usd"] == pytest.approx(2 * 0.19 * written["time_s"] / 3600)
    assert (written["lora_rank"], written["tradeoffs"], written["traffic_usd"]) == (16, [], 0)


@pytest.mark.parametrize("gpu", ["T4", pytest.param("V100", marks=slow)])
def test_gpu_without_bf16_is_said_to_train_in_fp32(run, gpu):
    assert re.search(
        f"dtype +fp32, because the {gpu}.* has no bf16", run(*INIT, TINY, f"--cluster={gpu}").out
    )
    header = (ROOT / "docs/reference/generated/fleets.md").read_text().split("| Model |")[1].splitlines()[0]
    assert "T4, fp32" in header


@slow
def test_frozen_replicas_through_a_bucket_are_validated(run):
    pinned = ("placement.policy=even", "train.steps=1000")
    out = run(*INIT, QWEN, *FLEETS["two-clouds"], *pinned).out
    recipe = Recipe.load("tune")
    assert recipe.experts.exchange == "replicas"
    assert 100 <= recipe.train.eval_every <= 500
    assert re.search(r"eval +held-out loss every .* pinned experts adds about", out)


@slow
@pytest.mark.usefixtures("fast_host")
def test_model_without_pipeline_support_gets_a_plan_without_stages(run, monkeypatch):
    options = (
        QWEN,
        "--cluster=aws:us-west-2:8xH100",
        BUCKET,
        "train.global_batch_size=64",
        "model.lora.r=16",
    )
    write_chats(Path("chats.jsonl"), rows=100, longest=10)
    monkeypatch.setattr(
        "moe_fragment.planning.sites._node_rate", lambda *_: 5e9
    )  # A slow bus favours pipelines.
    run(*INIT, *options)
    assert Recipe.load("tune").stages > 1
    monkeypatch.setattr("moe_fragment.backends.deepspeed.pipeline.stages.NORM", "another_norm")
    run("init", "whole", "--data=chats.jsonl", "--model", *options)
    assert Recipe.load("whole").stages == 1


@slow
@pytest.mark.parametrize(
    ("model", "fleet"),
    [
        (QWEN, "1xH100"),
        pytest.param(QWEN, "two-clouds", marks=pytest.mark.extended),
        pytest.param(GPT_OSS_MXFP4, "2x2x4090", marks=pytest.mark.extended),
    ],
)
@pytest.mark.usefixtures("run")
def test_no_unnamed_override_is_much_faster_or_cheaper(model, fleet):
    write_chats(Path("short.jsonl"), rows=20_000, longest=200)
    with overrides.remembered_inputs():
        result = overrides.run_case(model, fleet, "short.jsonl")
    assert result["compared"] > 15
    assert result["factor"] <= overrides.LIMIT, result["override"]


@slow
@pytest.mark.parametrize("model", [GRANITE, QWEN])
@pytest.mark.usefixtures("run")
def test_short_run_on_a_slow_link_names_the_gains_within_its_mode(model):
    write_chats(Path("short.jsonl"), rows=2_000, longest=200)
    with overrides.remembered_inputs():
        result = overrides.run_case(model, "two-clouds", "short.jsonl")
    assert any("overlapped local SGD" in line for line in result["output"] if line.startswith("mode"))
    assert result["factor"] <= overrides.LIMIT, result["override"]


def test_commands_and_claims_of_fit_in_the_readme_are_cases_of_the_benchmark():
    readme = (ROOT / "README.md").read_text().replace("\\\n", " ")
    commands = re.findall(r"moe-fragment init (?!.*--size).*", readme)  # test_new_model.py covers the others
    assert commands
    for command in commands:
        assert re.search(r"--model (\S+)", command)[1] in overrides.MODELS
        assert tuple(re.findall(r"--cluster (\S+)", command)) in overrides.FLEETS.values()
        assert "=" not in command

    claims = re.findall(r"(\S+) is\s+\[?predicted\S*\s+to\s+fit\s+([^.,]+)", readme)
    assert len(claims) == len(re.findall(r"\bto\s+fit\b", readme)) > 0
    fleets = {"two sites with two RTX 4090s each": "2x2x4090"}
    for model, fleet in claims:
        assert any(name.endswith(f"/{model}") for name in overrides.MODELS)
        assert fleets[" ".join(fleet.split())] in overrides.FLEETS


@pytest.mark.parametrize(
    ("speedup", "saving", "expected"),
    [
        (2.0, 2.0, "2.0 times as fast"),
        (1.02, 2.0, "about as fast, at 50% of the cost"),
        (0.5, 2.0, "2.0 times as slow, at 50% of the cost"),
    ],
)
def test_cheaper_option_states_its_speed(speedup, saving, expected):
    option = Alternative(overrides=(), command="launch", remark="", speedup=speedup, saving=saving)
    assert describe_gain(option) == expected


@slow
@pytest.mark.parametrize(
    ("override", "strategy"), [("sync.every=5", "local_sgd"), ("sync.fragments=2", "streaming_diloco")]
)
def test_sync_field_selects_a_strategy_that_uses_it(run, override, strategy):
    run(*INIT, GRANITE, "--cluster=H100", "--cluster=H100", "train.steps=400", override)
    assert Recipe.load("tune").sync.strategy == strategy
    assert "your sync settings need local steps" in Path("tune/recipe.yaml").read_text()
