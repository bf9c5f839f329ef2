"""`init`, `plan` and `launch --dry-run` with a pretrained model, from a directory or an offline hub cache."""

from __future__ import annotations

import json
import shlex
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from huggingface_hub import constants
from transformers import AutoConfig, AutoModelForCausalLM

from moe_fragment import cli
from moe_fragment.commands.init import DEFAULT_MODEL
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.run_directory import checkpoint_path, saved_steps
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.requirements import estimate_requirements
from tests.planning.test_command import FLEET

TINY = {
    "hidden_size": 32,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "head_dim": 16,
    "num_experts": 4,
    "num_experts_per_tok": 2,
    "moe_intermediate_size": 16,
    "vocab_size": 320,
}
TOTAL = 2 * 320 * 32 + 32 + 2 * (4 * 32 * 32 + 2 * 16 + 2 * 32 + 4 * 32 + 4 * 3 * 32 * 16)
LORA_TRUNK, LORA_EXPERT = 2 * 16 * 4 * 64, 2 * 16 * (64 + 48)
SEARCH = (
    "--topology",
    "gpus.yaml",
    "--strategy",
    "AllReduce",
    "--exchange",
    "TOKENS",
    "--objective",
    "Fastest",
)
JOB = ("--batch", "16", "--sequence-length", "64")
INIT = ("init", "run", "--model", "base", "--data", "chats.jsonl")
Run = Callable[..., str]


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("base")
    AutoModelForCausalLM.from_config(AutoConfig.for_model("qwen3_moe", **TINY)).save_pretrained(directory)
    load_tokenizer("bytes").save_pretrained(directory)
    return directory


@pytest.fixture
def run(
    base: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    """Runs a command next to a model, data and a topology. Returns its output, or its error for a nonzero `code`."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    repository, revision = Path("hub/models--acme--tiny"), "0" * 40
    shutil.copytree(base, "base")
    shutil.copytree(base, repository / "snapshots" / revision)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(revision)
    turns = (
        [{"role": "user", "content": f"{n}+1?"}, {"role": "assistant", "content": f"{n + 1}"}]
        for n in range(40)
    )
    Path("chats.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in turns))
    Path("gpus.yaml").write_text(json.dumps(FLEET))

    def command(*words: str, code: int = 0) -> str:
        monkeypatch.setattr(sys, "argv", ["moe-fragment", *words])
        with pytest.raises(SystemExit) as ended:
            cli.main()
        out, err = capsys.readouterr()
        assert ended.value.code == code, err
        return err if code else out

    return command


@pytest.mark.parametrize("options", [INIT[2:], ("--model", "acme/tiny")])
def test_init_recipe_passes_a_dry_run_from_any_directory(
    run: Run, options: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    run("init", "run", *options)
    monkeypatch.chdir("hub")
    adapters = LORA_TRUNK + 4 * LORA_EXPERT
    assert f"Trainable parameters: {adapters:,} of {TOTAL + adapters:,}" in run(
        "launch", "../run", "--dry-run"
    )
    recipe = Recipe.load("../run")
    assert (recipe.train.epochs, recipe.fabric.emulate, recipe.train.checkpoints_by_time) == (3, False, True)


@pytest.mark.slow
@pytest.mark.usefixtures("warm_starts")
def test_init_recipe_trains_and_saves_the_predicted_size(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    run(*INIT)
    monkeypatch.chdir("hub")
    run("launch", "../run", "--quiet")
    cluster = Path("runs/run/alpha")
    final = checkpoint_path(cluster, saved_steps(cluster)[-1])
    saved = sum(path.stat().st_size for path in final.rglob("*.safetensors"))
    predicted = estimate_requirements(Recipe.load("../run"), ["alpha"])["alpha"]["checkpoint"]
    assert 0 <= saved - predicted < 30_000  # headers and random state


def test_init_with_only_data_uses_the_default_model(run: Run) -> None:
    assert DEFAULT_MODEL in run("init", "run", "--data", "*.jsonl")
    recipe = Recipe.load("run")
    assert recipe.model.pretrained == DEFAULT_MODEL
    assert recipe.data.domains["train"].files == f"{Path.cwd()}/*.jsonl"


@pytest.mark.parametrize("name", ["007", "1e3", "true", "null", "-x", "it's #1: [a] $model \"é\\", "a\nb: c"])
def test_odd_names_stay_text(run: Run, name: str) -> None:
    model, data = Path("base").rename(f"{name}.model"), Path("chats.jsonl").rename(f"{name}.jsonl")
    out = run("init", f"--model={model}", f"--data={data}", "--", name)
    _, _, argument = shlex.split(out.partition("next: ")[2])
    assert not argument.startswith("-")
    recipe = Recipe.load(argument)
    assert recipe.model.pretrained == str(model.absolute())
    assert recipe.data.domains["train"].files == str(data.absolute())
    run("init", f"scratch/{name}")
    assert Recipe.load(f"scratch/{name}").name == recipe.name
    assert recipe.name == name or not name.isalnum()


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("--data=missing.jsonl", "--data: no file matches 'missing.jsonl'"),
        ("--data=", "--data: no file matches ''"),
        ("--model=./missing", "expected a model directory or a hub name"),
        ("--model=base/config.json", "expected a model directory or a hub name"),
        ("--model=acme/missing", "cannot be read from the hub"),
        ("--model=hub", "config.json"),
        ("--model=base", "(model type 'llama') has no routed experts"),
    ],
)
def test_init_refuses_bad_input_and_writes_nothing(run: Run, option: str, message: str) -> None:
    Path("base/config.json").write_text('{"model_type": "llama"}')
    assert message in run("init", "run", option, code=2)
    assert not Path("run").exists()


@pytest.mark.parametrize("zero", ["{stage: 0}", "{stage: 2, offload_optimizer: {device: cpu}}"])
def test_checkpoint_estimate_counts_only_adapters(run: Run, zero: str) -> None:
    run(*INIT)
    recipe = Recipe.load(
        "run",
        [f"deepspeed.config.zero_optimization={zero}", "sync.strategy=diloco", "placement={}", "experts={}"],
    )
    assert (
        estimate_requirements(recipe, ["beta"])["beta"]["checkpoint"]
        == 20 * LORA_TRUNK + 12 * 2 * LORA_EXPERT
    )


@pytest.mark.parametrize("recipe", [(), ("demo", "fabric.emulate=true", "--dtype", "BF16")])
def test_plan_reads_a_hub_model_and_starts_from_its_weights(run: Run, recipe: tuple[str, ...]) -> None:
    out = run("plan", *recipe, "--model", "acme/tiny", *SEARCH, *JOB, "--explain", "--write", "my plan.yaml")
    assert f"{TOTAL / 1e9:.4g} billion parameters" in out
    written = Recipe.load("my plan.yaml")
    assert (written.model.pretrained, written.data.tokenizer, written.model.config) == (
        "acme/tiny",
        "acme/tiny",
        {},
    )
    assert written.data.sequence_length == 64
    assert is_bf16(written.deepspeed_config("oregon"))
    assert written.train.checkpoint_every or written.train.checkpoints_by_time


def test_multimodal_configs_count_the_text_model(run: Run) -> None:
    AutoConfig.for_model("qwen3_vl_moe", text_config=TINY, tie_word_embeddings=False).save_pretrained(
        "vision"
    )
    assert f"{TOTAL / 1e9:.4g} billion parameters" in run(
        "plan", "--model", "vision", *SEARCH, *JOB, "--explain"
    )
    run("init", "run", "--model", "vision")


@pytest.mark.parametrize("overrides", [(), ("model.lora=null", "model.freeze=[experts]")])
def test_plan_write_keeps_model_and_data_and_enables_checkpoints(
    run: Run, overrides: tuple[str, ...]
) -> None:
    run(*INIT, "model.activation_checkpointing=true")
    run(
        "plan",
        "run",
        *overrides,
        "train.checkpoint_every=0",
        *SEARCH,
        "--recompute",
        "--write",
        "planned.yaml",
    )
    original, written = Recipe.load("run", overrides), Recipe.load("planned.yaml")
    assert (written.model, written.data, written.train.epochs) == (original.model, original.data, 3)
    assert written.train.checkpoints_by_time
    assert not is_bf16(original.deepspeed_config("alpha"))
    assert is_bf16(written.deepspeed_config("oregon"))


def test_plan_refuses_lora_on_a_model_without_weights(run: Run) -> None:
    run(*INIT)
    assert "need pretrained weights" in run("plan", "run", "--model", "Mixtral-8x7B", code=2)


def test_plan_write_keeps_data_at_its_site(run: Run) -> None:
    run(*INIT)
    plan = ("plan", "run", "topology=gpus.yaml", *SEARCH)
    run(*plan, "data.domains.train.files={oregon: oregon.csv, dublin: dublin.csv}", "--write", "one.yaml")
    written = Recipe.load("one.yaml")
    (cluster,) = written.fleet().names
    assert written.data.domains["train"].files == {cluster: f"{cluster}.csv"}

    private = (
        "data.domains.eu={source: files, files: eu.csv}",
        "data.mixture={oregon: {train: 1}, dublin: {eu: 1}}",
    )
    assert "plan again with --together" in run(*plan, *private, "--write", "both.yaml", code=2)
    run(*plan, *private, "--together", "--write", "both.yaml")
    assert Recipe.load("both.yaml").data_readers() == {"train": ["oregon"], "eu": ["dublin"]}
