"""`init` designs a new model for its fleet, and writes the hyperparameters of pre-training."""

import json
import re
from pathlib import Path

import pytest

from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.observe import RunLog
from moe_fragment.planning.design import quality
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planned_recipe import written_fields
from tests.starter.workspace import BUCKET, GRANITE
from tests.train.runs import story

NEW = ("init", "new", "--data=text.jsonl")
LONG = "train.steps=50000"
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def text(run):
    Path("text.jsonl").write_text((json.dumps({"text": story()}) + "\n") * 40)


def four_sites(bandwidth, accelerator="h100"):
    clusters = [
        {"name": name, "hosts": [{"host": name, "slots": 8}], "accelerator": accelerator} for name in "abcd"
    ]
    links = [{"between": "all", "bandwidth": bandwidth, "rtt": "30 ms"}]
    Path("sites.yaml").write_text(json.dumps({"clusters": clusters, "links": links}))
    return "--topology=sites.yaml"


def test_small_model_gets_a_tokenizer_and_a_reason_for_each_value(run):
    written = json.loads(run(*NEW, "--size=2M", "--cluster=cpu", "--json").out)
    recipe = Recipe.load("new")
    assert written["parameters"] == pytest.approx(2e6, rel=0.1)
    assert len(load_tokenizer(recipe.data.tokenizer).encode(" the expert tokens")) == 3
    assert recipe.train.optimizer == "muon"
    assert 1e-3 < recipe.train.learning_rate < 1e-2
    assert (recipe.train.weight_decay, recipe.train.epochs, recipe.train.schedule) == (0.1, 4, "wsd")
    assert recipe.train.warmup_steps == pytest.approx(0.05 * written["steps"], abs=1)
    assert "as you asked" not in Path("new/recipe.yaml").read_text()
    assert any("a smaller model reaches a lower loss" in warning for warning in written["warnings"])


@slow
def test_model_that_no_site_holds_gets_few_latent_layers_and_its_alternatives(run):
    out = run(*NEW, "--size=60B", four_sites("10 Gbit/s"), LONG).out
    recipe = Recipe.load("new")
    assert recipe.model.config["decoder_sparse_step"] > 1
    assert recipe.model.config["moe_latent_size"] < recipe.model.config["hidden_size"]
    assert (recipe.experts.exchange, recipe.experts.dispatch_quantization) == ("tokens", "int8")
    assert recipe.model.config["moe_shortcut"]
    assert recipe.experts.overlap_forward_backward
    assert "not exact" in out
    assert "which every cluster holds whole, is estimated to take" in out
    assert recipe.model.activation_checkpointing is False
    assert recipe.model.compile
    assert recipe.train.optimizer == "muon"
    assert written_fields(recipe)["sync"] == {"strategy": "allreduce", "codec": "int8", "requantize": True}
    ranking = " ".join(run("plan", "new/recipe.yaml").out.split())
    assert "Recommended: synchronous int8" in ranking
    assert "Send tokens to their experts" in ranking
    assert "times as fast, but stops while any cluster is lost" in ranking
    run("launch", "new", "--dry-run")


@slow
def test_shortcut_is_chosen_only_where_it_saves_more_time_than_it_costs(run, monkeypatch):
    def time_s(name, *overrides):
        pattern = ("model.config.decoder_sparse_step=6", "model.config.moe_latent_size=768")
        words = ("init", name, "--data=text.jsonl", "--size=60B", four_sites("10 Gbit/s"), LONG, "--json")
        return json.loads(run(*words, *pattern, *overrides).out)["time_s"]

    speedup = time_s("plain", "model.config.moe_shortcut=0") / time_s("chosen")
    assert Recipe.load("plain").model.config["moe_shortcut"] == 0
    assert speedup > 1 + quality.extra_steps(Recipe.load("chosen").model.config["moe_shortcut"]) > 1
    monkeypatch.setattr(quality, "_EXTRA_STEPS_BY_SHORTCUT", {0: 0.0, 2: 0.5, 4: 0.5})
    time_s("costly")
    assert "moe_shortcut" not in Recipe.load("costly").model.config


@slow
def test_design_with_a_given_shortcut_learns(run):
    measured = {"matmul_tflops": 0.05, "as_of": "2027-01-01"}
    cpu = {"accelerator": "cpu", "processes": 1, "memory": "120 MB", "measured": measured}
    clusters = [{"name": name, **cpu} for name in "ab"]
    links = [{"between": "all", "bandwidth": "20 Mbit/s", "rtt": "100 ms"}]
    Path("sites.yaml").write_text(json.dumps({"clusters": clusters, "links": links}))
    model = ("model.config.num_hidden_layers=12", "model.config.moe_shortcut=4")
    train = ("train.steps=12", "train.global_batch_size=16", "train.sample_tokens=0")
    run(*NEW, "--size=4M", "--topology=sites.yaml", *model, *train)
    recipe = Recipe.load("new")
    assert (recipe.model.config["moe_shortcut"], recipe.model.config["decoder_sparse_step"]) == (4, 6)
    assert (recipe.placement.policy, recipe.experts.dispatch_quantization) == ("even", "int8")
    run("launch", "new")
    losses = RunLog(recipe.run_directory).steps.groupby("step")["loss"].mean()
    assert losses.iloc[-1] < 0.7 * losses.iloc[0]


def summary(out):
    return dict(line.split(maxsplit=1) for line in out.splitlines() if line)


@slow
def test_run_of_weeks_keeps_milestones_and_is_told_what_a_lost_site_costs(run):
    out = run(*NEW, "--size=60B", four_sites("25 Gbit/s"), LONG).out
    lines = summary(out)
    train = Recipe.load("new").train
    days = int(re.match(r"about (\d+) d", lines["time"])[1])
    assert 10 <= days <= 21
    assert 1 <= 24 * days * train.eval_every / train.steps <= 3, "hours between evaluations"
    assert re.search(r"about [01]% of the run", lines["eval"])
    count, size_gb = map(int, re.match(r"(\d+) older .* up to (\d+) GB of disk", lines["keeps"]).groups())
    assert count == train.keep_milestones >= 4
    assert count * 8 * 60 / 4 < size_gb <= 1000, "a site holds a quarter of the weights and momenta, in fp32"
    assert "the others continue" in lines["outage"]
    assert 10 < int(re.search(r"up to (\d+) min of training", lines["disk"])[1]) < 30
    assert "milestones" in lines["disk"]
    assert "add to init --bucket URL" in out
    needed, fix = re.match(
        r"3 of the 4 sites would not hold .*\((\S+ GB) of .* with (.*)", lines["retire"]
    ).groups()
    sites = json.loads(Path("sites.yaml").read_text())
    Path("three.yaml").write_text(json.dumps(sites | {"clusters": sites["clusters"][1:]}))
    three = ("launch", "new", "--dry-run", "topology=three.yaml")
    assert f"a rank needs {needed}" in run(*three).err
    assert "a rank needs" not in run(*three, *fix.split()).err


@slow
@pytest.mark.parametrize(
    ("option", "disk", "outage", "advises_bucket"),
    [
        (BUCKET, "since their last upload", "the others continue", False),
        ("fabric.backup_bandwidth_fraction=0", "they have no backup", "the others save and wait", True),
    ],
)
def test_cost_of_a_lost_disk_follows_the_copies(run, option, disk, outage, advises_bucket):
    pinned = ("placement.policy=even", "experts.exchange=tokens", "data.tokenizer=bytes")
    out = run(*NEW, "--size=200M", four_sites("25 Gbit/s"), LONG, *pinned, option).out
    lines = summary(out)
    assert disk in lines["disk"]
    assert outage in lines["outage"]
    assert lines["retire"].startswith("3 of the 4 sites would hold")
    assert ("--bucket URL" in out) == advises_bucket


@slow
@pytest.mark.parametrize(
    ("override", "expected"),
    [
        ("sync.strategy=allreduce", {"strategy": "allreduce", "codec": "int8", "requantize": True}),
        ("sync.codec=fp8", {"codec": "fp8"}),
        ("sync.every=50", {"strategy": "diloco", "every": 50, "outer": {"auto_scale": True}}),
    ],
)
def test_layout_is_planned_around_an_override_of_the_sync(run, override, expected):
    result = run(*NEW, "--size=60B", four_sites("10 Gbit/s"), LONG, override)
    recipe = Recipe.load("new")
    assert expected.items() <= written_fields(recipe)["sync"].items()
    assert (recipe.experts.exchange, recipe.experts.dispatch_quantization) == ("tokens", "int8")
    assert "not fit" not in result.out + result.err


@slow
def test_gpus_without_fast_fp64_get_muon_too(run):
    options = ("--data=text.jsonl", "--size=30B", four_sites("25 Gbit/s", "l40s"), LONG, "--json")
    chosen = json.loads(run("init", "new", *options).out)
    with_adamw = json.loads(run("init", "adamw", *options, "train.optimizer=adamw").out)
    assert Recipe.load("new").train.optimizer == "muon"
    assert chosen["time_s"] < 1.14 * with_adamw["time_s"]  # Marin's AdamW needed this many times the steps.


@slow
def test_given_codec_works_with_automatic_overlap(run):
    run(*NEW, "--size=60B", four_sites("10 Gbit/s"), LONG, "train.overlap=auto", "sync.codec=int8")
    assert written_fields(Recipe.load("new"))["sync"] == {"codec": "int8"}


@slow
def test_asynchronous_strategy_gets_a_plan_without_dispatch(run):
    run(*NEW, "--size=7B", four_sites("10 Gbit/s"), LONG, "sync.strategy=decoupled")
    recipe = Recipe.load("new")
    assert (recipe.sync.strategy, recipe.placement.policy) == ("decoupled", "replicated")


@slow
def test_short_run_is_not_told_of_a_pipeline_that_the_override_would_not_give(run):
    assert "note: a pipeline" not in run(*NEW, "--size=60B", four_sites("25 Gbit/s"), "train.steps=17").out


@slow
def test_slow_link_names_a_smaller_replicated_model_and_a_pipeline(run):
    out = run(*NEW, "--size=60B", four_sites("5 Gbit/s"), LONG).out
    size, override = re.search(
        r"a model of (\S+)B parameters, which every cluster .* init (\S+)", out
    ).groups()
    options = ("--data=text.jsonl", "--size=60B", "--topology=sites.yaml", LONG, override, "--json")
    written = json.loads(run("init", "smaller", *options).out)
    assert written["parameters"] == pytest.approx(float(size) * 1e9, rel=0.05)
    assert Recipe.load("smaller").placement.policy == "replicated"
    override = re.search(r"note: a pipeline .* add to init (\S+)", out)[1]
    run("init", "piped", "--data=text.jsonl", "--size=60B", "--topology=sites.yaml", LONG, override)
    assert Recipe.load("piped").mode.partition_unit == "layers"


@slow
@pytest.mark.parametrize("fleet", ["direct", "bucket"])
def test_model_that_fits_every_site_keeps_all_its_experts(run, fleet):
    clouds = ("--cluster=aws:us-west-2:8xH100", "--cluster=gcp:us-central1:8xH100", BUCKET)
    out = run(*NEW, "--size=7B", *(clouds if fleet == "bucket" else [four_sites("10 Gbit/s")]), LONG).out
    assert not {"outage", "retire", "disk"} & summary(out).keys()
    recipe = Recipe.load("new")
    assert not {"decoder_sparse_step", "moe_latent_size"} & recipe.model.config.keys()
    assert recipe.placement.policy == "replicated"
    assert recipe.sync.strategy.endswith("diloco")
    assert recipe.sync.outer.auto_scale


@slow
def test_short_run_on_slow_links_gets_the_best_screened_setting(run):
    clusters = [{"name": name, "accelerator": "cpu", "processes": 1} for name in "abcd"]
    links = [{"between": "all", "bandwidth": "10 Mbit/s", "rtt": "30 ms"}]
    Path("sites.yaml").write_text(json.dumps({"clusters": clusters, "links": links}))
    run(*NEW, "--size=2M", "--topology=sites.yaml", "train.steps=1500", "train.global_batch_size=24")
    recipe = Recipe.load("new")
    sync = written_fields(recipe)["sync"]
    assert sync == {"strategy": "diloco", "every": 3, "codec": "int4", "outer": {"auto_scale": True}}
    outer = recipe.sync.fitted(1500, recipe.train.momentum).outer
    assert (outer.learning_rate, outer.momentum) == (0.957, 0.128)


@slow
@pytest.mark.parametrize(
    ("overrides", "momentum"),
    [([], 0.628), (["sync.outer.momentum=0.8"], 0.8), (["sync.preset=sparseloco"], 0)],
    ids=["default", "given", "preset"],
)
def test_outer_momentum_is_adapted_to_the_run_unless_it_is_given(run, overrides, momentum):
    clusters = ("--cluster=cpu", "--cluster=cpu", "placement.policy=replicated", "experts.exchange=local")
    run(*NEW, "--size=2M", *clusters, "train.steps=1500", "sync.strategy=diloco", "sync.every=30", *overrides)
    recipe = Recipe.load("new")
    assert recipe.sync.fitted(1500, recipe.train.momentum).outer.momentum == momentum


@slow
def test_small_model_is_warned_of_local_steps(run):
    clouds = ("--cluster=aws:us-west-2:H100", "--cluster=gcp:us-central1:H100", BUCKET)
    result = run(*NEW, "--size=20M", *clouds, LONG)
    assert Recipe.load("new").sync.every > 1
    assert re.search(r"expect it to be (at least )?[\d.]+% higher", result.out)
    assert "local steps can cost more loss than the experts gain" in result.err


@pytest.fixture
def ample_text(monkeypatch):
    for module in ("starter.pretraining", "train.preflight.data_lengths"):
        monkeypatch.setattr(f"moe_fragment.{module}.training_sequences", lambda *_: 1e10)


@slow
@pytest.mark.usefixtures("ample_text")
@pytest.mark.parametrize(("bandwidth", "placement"), [("1 Gbit/s", "replicated"), ("25 Gbit/s", "even")])
def test_deadline_gets_pinned_experts_only_where_they_win(run, bandwidth, placement):
    written = json.loads(run(*NEW, "--budget=14d", four_sites(bandwidth), "--json").out)
    recipe = Recipe.load("new")
    assert recipe.placement.policy == placement
    assert not recipe.mode.splits_layers
    assert 13.5 < written["time_s"] / 86400 <= 14


@slow
@pytest.mark.usefixtures("ample_text")
def test_budget_decides_the_size_and_is_kept(run):
    sizes = []
    for name, budget in (("small", 100), ("large", 1000)):
        options = ("--data=text.jsonl", "--cluster=8xH100", f"--budget={budget}USD", "--json")
        written = json.loads(run("init", name, *options).out)
        recipe = Recipe.load(name)
        tokens = recipe.train.steps * recipe.train.global_batch_size * recipe.data.sequence_length
        assert recipe.data.eval_fraction < 1e-4
        assert 0.95 * budget < written["cost_usd"] <= budget
        assert 10 < tokens / written["active_parameters"] < 50
        sizes.append(written["parameters"])
    assert 2 < sizes[1] / sizes[0] < 5


@slow
@pytest.mark.usefixtures("ample_text")
def test_budget_skips_the_sizes_that_are_too_small_for_a_given_field(run):
    run(*NEW, "--budget=2h", "--cluster=8xH100", "model.config.hidden_size=1536")
    assert Recipe.load("new").model.config["hidden_size"] == 1536


@slow
def test_model_without_a_shared_expert_gets_no_shortcut(run):
    pattern = ("model.config.decoder_sparse_step=6", "model.config.num_shared_experts=0")
    run(*NEW, "--size=60B", four_sites("25 Gbit/s"), LONG, *pattern)
    assert "moe_shortcut" not in Recipe.load("new").model.config


@slow
def test_small_text_limits_what_a_budget_buys(run):
    written = json.loads(run(*NEW, "--budget=10d", "--cluster=H100", "--json").out)
    assert written["parameters"] < 3e6
    assert written["time_s"] < 3600
    assert any("too small to use the budget" in note for note in written["notes"])


@slow
def test_named_tokenizer_and_stock_architecture_get_pretraining_rates(run):
    config = "{hidden_size: 256, num_hidden_layers: 4, moe_intermediate_size: 128, num_experts: 16}"
    run(
        *NEW,
        "--cluster=H100",
        "model.architecture=qwen3_moe",
        f"model.config={config}",
        "data.tokenizer=bytes",
    )
    recipe = Recipe.load("new")
    assert (recipe.model.pretrained, recipe.model.lora, recipe.train.weight_decay) == (None, None, 0.1)
    assert recipe.train.learning_rate > 5e-4
    assert not Path("new/tokenizer").exists()


@slow
def test_continued_pretraining_reads_the_text_once_with_weight_decay(run):
    options = ("--data=text.jsonl", "--model", GRANITE, "--cluster=8xH100")
    assert "for continued pre-training, add model.lora=null" in run("init", "adapter", *options).out
    run("init", "short", *options, "model.lora=null")
    run("init", "long", *options, "model.lora=null", LONG)
    short, long = Recipe.load("short").train, Recipe.load("long").train
    assert (short.epochs, short.weight_decay, short.schedule) == (1, 0.1, "wsd")
    assert 1e-5 <= short.learning_rate < long.learning_rate < 1e-4


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ((*NEW, "--size=30"), "--size: expected the total number of parameters, from 2M to 2T"),
        ((*NEW, "--size=1e99"), "--size: expected"),
        ((*NEW, "--size=30GB"), "--size: expected"),
        ((*NEW, "--budget=5000"), "--budget: expected a cost such as 5000USD"),
        ((*NEW, "--budget=0USD"), "--budget: expected"),
        ((*NEW, "--budget=1h", "--cluster=cpu"), "the speed of local is unknown; use --size"),
        ((*NEW, "--budget=1h", LONG), "--budget: decides the length"),
        ((*NEW, "--size=2M", "--model", GRANITE), "describe a new model"),
        ((*NEW, "--size=2M", "model.architecture=mixtral"), "design a FragmentMoe model"),
        (
            (*NEW, "--size=2M", "model.config.decoder_sparse_step=0"),
            "decoder_sparse_step: expected an integer",
        ),
        ((*NEW, "--size=2M", "model.config.moe_latent_size=64"), "must be below hidden_size"),
        ((*NEW, "--size=2M", "model.config.decoder_sparse_step=7"), "at most the model's 6 layers"),
        ((*NEW, "--size=2M", "model.config.moe_shortcut=4"), "or set model.config.decoder_sparse_step=4"),
        ((*NEW, "--size=2M", "model.config.moe_shortcut=two"), "moe_shortcut: expected an integer"),
        ((*NEW, "--size=2M", "model.config.vocab_size=150000"), "a model needs about 2"),
        ((*NEW, "--size=2M", "model.config={hidden_size: 64}"), "would replace the design"),
        pytest.param((*NEW, "--size=120B", "--cluster=H100"), "It fits on", marks=slow),
        (("init", "new", "--size=2M"), "--data: required for a new model"),
        (("init", "new", "--size=2M", "--data=chats.jsonl"), "a new model needs plain text"),
    ],
)
def test_refusal_names_the_cause_and_leaves_nothing(run, words, message):
    assert message in " ".join(run(*words, code=2).err.split())
    assert not Path("new").exists()
