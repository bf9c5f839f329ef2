"""Exported checkpoints load in plain `transformers` without moe_fragment."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import PeftModel
from safetensors.torch import load_file
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoTokenizer,
    Ernie4_5_MoeConfig,
    Ernie4_5_MoeForCausalLM,
)

from moe_fragment.checkpoint.format import CheckpointError, checkpoint_path
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import export, open_checkpoints, whole_state
from moe_fragment.fabric import OK
from moe_fragment.models.pretrained.loading import GENERATION
from moe_fragment.run_directory import read_manifest, write_manifest
from tests.fleet.harness import Fleets, Rank
from tests.train import published
from tests.train.runs import recipe_for, refused, run_on, train

CHAT = {
    "eos_token_id": [257, 10],
    "pad_token_id": 258,
    "temperature": 0.6,
    "top_p": 0.95,
    "our_own_field": "kept",
}
"""A chat model's generation config. It lacks `do_sample`, so transformers would refuse to save it."""
PROMPT = "the expert tokens wander"
KINDS: dict[str, tuple[str, dict[str, Any], str]] = {
    "qwen3": ("qwen3", {}, "Qwen3MoeForCausalLM"),
    "qwen3-tied": ("qwen3", {"tie_word_embeddings": True}, "Qwen3MoeForCausalLM"),
    "mixtral": ("mixtral", {}, "MixtralForCausalLM"),
    "fragment": ("fragment", {}, "Glm4MoeForCausalLM"),
    "fragment-tied": ("fragment", {"tie_word_embeddings": True, "qk_norm": False}, "Glm4MoeForCausalLM"),
    "fragment-groups": ("fragment", {"n_group": 2}, "Glm4MoeForCausalLM"),
    "fragment-piped": ("fragment", {"tie_word_embeddings": True}, "Glm4MoeForCausalLM"),
    "qwen3-piped": ("qwen3", {}, "Qwen3MoeForCausalLM"),
    "qwen3-spread": ("qwen3", {}, "Qwen3MoeForCausalLM"),
    "ernie-pretrained": ("qwen3", {}, "Ernie4_5_MoeForCausalLM"),
    "fragment-few": ("fragment", {"mlp_only_layers": [1]}, "HYV3ForCausalLM"),
    "fragment-latent": (
        "fragment",
        {"decoder_sparse_step": 2, "moe_latent_size": 8},
        "FragmentMoeForCausalLM",
    ),
    "fragment-own": ("fragment", {"scoring": "softmax", "router_bias": True}, "FragmentMoeForCausalLM"),
}
"""Each entry has a model of `tests.train.runs`, its config overrides and the class that loads its export."""

ALONE = """
import json, sys
sys.modules["moe_fragment"] = None  # whoever imports it fails
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer
from safetensors.torch import save_file
torch.set_num_threads(1)
found, texts = {}, {}
for line in sys.stdin:
    name, path, prompt = json.loads(line)
    tokenizer = AutoTokenizer.from_pretrained(path, trust_remote_code=True)
    model = AutoModelForCausalLM.from_pretrained(path, trust_remote_code=True).eval()
    ids = tokenizer(prompt, return_tensors="pt").input_ids
    with torch.no_grad():
        found[name] = model(input_ids=ids).logits.float()
        text = model.generate(ids, max_new_tokens=12, do_sample=False, pad_token_id=tokenizer.pad_token_id)
    texts[name] = [type(model).__name__, str(model.dtype), tokenizer.decode(text[0])]
save_file(found, sys.argv[1])
print(json.dumps(texts))
"""


@pytest.fixture(scope="module")
def runs(fleets: Fleets, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Train each kind of model for three steps under one directory."""
    home = tmp_path_factory.mktemp("export")
    for name, (model, config, _) in KINDS.items():
        changes: dict[str, Any] = {"steps": 3, "checkpoint_every": 2, "learning_rate": 0.05}
        if name.endswith("piped"):
            changes |= {"sizes": (2, 2), "zero": "pipeline2-zero1-fp32"}
        if name.endswith("spread"):
            changes |= {"zero": "zero3-fp32", "sections": {"experts": {"expert_parallel": {"ada": [2, 1]}}}}
        fleet = fleets(2, 2, stages=2) if name.endswith("piped") else fleets(2, 1)
        recipe = recipe_for(home, name=name, model=model, config=config, **changes)
        if name.endswith("pretrained"):
            weights = save_chat_model(home / "weights")
            recipe |= {"model": {"pretrained": weights, "router_bias_update_rate": 0.01}}
            recipe["data"]["tokenizer"] = weights
        fleet.run(train, recipe)
    return home


def save_chat_model(path: Path) -> str:
    """Save a base model with two end-of-turn tokens and router biases that are not buffers."""
    torch.manual_seed(0)
    tokenizer = byte_tokenizer()
    config = Ernie4_5_MoeConfig(
        vocab_size=len(tokenizer),
        hidden_size=32,
        intermediate_size=40,
        moe_intermediate_size=24,
        num_hidden_layers=2,
        num_attention_heads=4,
        num_key_value_heads=2,
        moe_num_experts=6,
        moe_k=2,
        moe_layer_start_index=0,
        eos_token_id=257,
    )
    Ernie4_5_MoeForCausalLM(config).save_pretrained(path)
    tokenizer.save_pretrained(path)
    (path / GENERATION).write_text(json.dumps(CHAT))
    return str(path)


def in_process(run: Path, dtype: torch.dtype) -> Any:
    """Load a run's latest checkpoint into the model class that it was trained with."""
    checkpoints = open_checkpoints(run)
    config = AutoConfig.for_model(**next(iter(checkpoints.values())).manifest.model)
    model = AutoModelForCausalLM.from_config(config, dtype=torch.float32)
    model.load_state_dict(whole_state(checkpoints), strict=False)
    model.tie_weights()
    return model.to(dtype).eval()


@torch.no_grad()
def answer(model: Any, tokenizer: Any) -> tuple[torch.Tensor, str]:
    """Return the prompt's logits and the generated continuation."""
    ids = tokenizer(PROMPT, return_tensors="pt").input_ids
    text = model.generate(ids, max_new_tokens=12, do_sample=False, pad_token_id=tokenizer.pad_token_id)
    return model(input_ids=ids).logits.float(), tokenizer.decode(text[0])


@pytest.mark.timeout(300)
def test_plain_transformers_gives_the_same_logits_and_text(runs: Path, tmp_path: Path) -> None:
    """transformers#30202, #41038: tied and untied embeddings make the round trip."""
    jobs = []
    for name, (_, _, architecture) in KINDS.items():
        exported = export(runs / name, tmp_path / name)
        assert (exported.step, exported.architecture) == (3, architecture)
        assert not exported.needs_moe_fragment
        assert exported.needs_remote_code == (architecture == "FragmentMoeForCausalLM")
        assert exported.needs_remote_code == any(exported.path.glob("*.py"))
        jobs.append((name, str(tmp_path / name), PROMPT))
    assert "router_bias with scoring softmax" in exported.why
    baseline = subprocess.run(
        [sys.executable, "-I", "-c", ALONE, str(tmp_path / "logits.safetensors")],
        input="\n".join(map(json.dumps, jobs)),
        capture_output=True,
        text=True,
        env=os.environ | {"HF_MODULES_CACHE": str(tmp_path / "modules")},
    )
    assert baseline.returncode == 0, baseline.stderr
    actual, texts = load_file(tmp_path / "logits.safetensors"), json.loads(baseline.stdout)
    assert set(actual) == {name for name, _, _ in jobs}
    torch.set_num_threads(1)
    for name, path, _ in jobs:
        tokenizer = AutoTokenizer.from_pretrained(path)
        logits, text = answer(in_process(runs / name, torch.float32), tokenizer)
        assert texts[name] == [KINDS[name][2], "torch.float32", text]
        assert torch.equal(actual[name], logits), f"{name}: {float((actual[name] - logits).abs().max()):.1e}"
        assert logits.std() > 0.1, "three steps have taught it something"


def test_export_keeps_generation_config_and_router_biases(runs: Path, tmp_path: Path) -> None:
    """The generation config is unchanged, and the router biases include the updates from training."""
    exported = export(runs / "ernie-pretrained", tmp_path / "out")
    assert json.loads((exported.path / GENERATION).read_text()) == CHAT
    state = AutoModelForCausalLM.from_pretrained(exported.path).state_dict()
    biases = [tensor for name, tensor in state.items() if name.endswith("e_score_correction_bias")]
    assert len(biases) == 2
    assert all(0.001 < bias.abs().max() < 0.07 and abs(bias.mean()) < 1e-6 for bias in biases)


def test_fragment_moe_round_trip(runs: Path, tmp_path: Path) -> None:
    export(runs / "fragment-own", tmp_path / "out")
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "out").eval()
    logits, text = answer(in_process(runs / "fragment-own", torch.float32), tokenizer)
    actual, words = answer(model, tokenizer)
    assert torch.equal(actual, logits)
    assert words == text


@pytest.mark.parametrize("name", ["qwen3-tied", "fragment"])
def test_bf16(runs: Path, tmp_path: Path, name: str) -> None:
    """Weights are rounded once. Router weights stay in fp32 if the transformers class keeps them so."""
    export(runs / name, tmp_path / "half", dtype=torch.bfloat16)
    export(runs / name, tmp_path / "full")
    half, full = (
        AutoModelForCausalLM.from_pretrained(tmp_path / where).state_dict() for where in ("half", "full")
    )
    assert half.keys() == full.keys()
    kept = {key for key, tensor in half.items() if tensor.dtype == torch.float32}
    routers = ("mlp.gate.weight", "e_score_correction_bias") if name == "fragment" else ("nothing",)
    assert kept == {key for key in full if key.endswith(routers)}
    for key, tensor in full.items():
        assert torch.equal(half[key], tensor.to(half[key].dtype)), key


def test_earlier_step(runs: Path, tmp_path: Path) -> None:
    exported = export(runs / "mixtral", tmp_path / "out", step=2)
    assert exported.step == 2
    with pytest.raises(
        CheckpointError,
        match="step 1 cannot be restored; choose one of the restorable steps: 2, 3",
    ):
        export(runs / "mixtral", tmp_path / "other", step=1)


def test_invalid_exports_are_rejected(runs: Path, tmp_path: Path) -> None:
    def refuse(message: str, out: str = "out", run: Path = tmp_path / "run") -> None:
        with pytest.raises(CheckpointError, match=message):
            export(run, tmp_path / out)
        assert not (tmp_path / "out").exists()

    shutil.copytree(runs / "qwen3", tmp_path / "run")
    refuse("run: the output directory is not empty; choose another directory", out="run")
    refuse("nowhere: no checkpoints found", run=tmp_path / "nowhere")
    shutil.move(tmp_path / "run" / "bob", tmp_path / "bob")
    refuse(
        "no checkpoints found for bob, and the other clusters hold only part .* copy the run directories of all"
    )
    shutil.move(tmp_path / "bob", tmp_path / "run" / "bob")
    shutil.rmtree(checkpoint_path(tmp_path / "run" / "bob", 3))
    assert export(tmp_path / "run", tmp_path / "older").step == 2
    alter(checkpoint_path(tmp_path / "run" / "bob", 2), "weight|model.norm.weight|0")
    refuse("clusters ada and bob hold different copies of model.norm.weight")


def train_and_predict(rank: Rank, recipe: dict[str, Any]) -> torch.Tensor:
    """Train, and return the logits of the distributed model."""
    with run_on(rank, recipe) as run:
        run.train()
        engine = run.fleet.backend
        with rank.fabric.commit_scope(run.fleet.progress.step) as scope:
            engine.fragmented.set_present_clusters(scope.present)
            logits = published.logits(engine.module.eval())
            scope.vote(OK, [0.0])
        return logits


@pytest.mark.parametrize("family", ["qwen3_vl_moe", pytest.param("qwen3_5_moe", marks=pytest.mark.slow)])
def test_lora_exports_compute_what_the_fleet_trained(fleets: Fleets, tmp_path: Path, family: str) -> None:
    base, run = published.publish(tmp_path / "base", family), tmp_path / "run"
    recipe = published.finetune_recipe(tmp_path, base, lora={"r": 4})
    trained = fleets(2, 1).run(train_and_predict, recipe)[0][0]
    assert (trained - published.logits(published.load_plain(base))).abs().max() > 0.1
    merged = published.load_plain(export(run, tmp_path / "merged").path)
    adapter = export(run, tmp_path / "adapter", adapter=True).path
    for model in (merged, PeftModel.from_pretrained(published.load_plain(base), adapter)):
        torch.testing.assert_close(published.logits(model), trained, atol=2e-4, rtol=0)

    recipe["train"]["steps"] = 3
    assert fleets(2, 1).run(train, recipe)[0][0] == 2
    before = {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}
    recipe["model"]["lora"]["lora_alpha"] = 4
    assert "model.lora.lora_alpha 32.0, but the recipe has 4.0" in fleets(2, 1).run(refused, recipe)[0][0]
    assert before == {path: path.read_bytes() for path in run.rglob("*") if path.is_file()}


def alter(path: Path, key: str) -> None:
    """Change a tensor of a checkpoint and make its manifest agree with the change."""
    from moe_fragment.checkpoint import rank_file

    file = path / "rank-00000.safetensors"
    tensors = {name: tensor.clone() for name, tensor in load_file(file).items()}  # they map the file
    tensors[key] = tensors[key] + 1
    del tensors[rank_file.CHECKSUMS]
    manifest, _ = read_manifest(path)
    manifest["files"][0] = rank_file.write_rank_file(file, tensors)
    write_manifest(path, manifest)
