"""What an export writes and prints for inference servers. No server is needed."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close
from typer.testing import CliRunner

from moe_fragment.cli import app
from moe_fragment.export import export
from moe_fragment.export.serving.layouts import FAMILIES, LLAMA_CPP, SGLANG, VLLM
from moe_fragment.export.serving.quantized_bases import quantization_limit
from moe_fragment.export.serving.support import TokenizerTraits, llama_cpp_obstacle
from tests.export.serving.exports import GLM_TOKENS, TARGETS, commands, treat_tokenizer_as_published
from tests.fleet.quantized import save_twins
from tests.train.published import (
    checkpoint_with_noise,
    finetune,
    load_plain,
    offline_hub,
    publish,
    tensors_of,
)
from tests.train.runs import load, recipe_for

HOME = Path()
BASE = Path("base")
OUT = Path("out")
WEIGHTS = "adapter_model.safetensors"


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    treat_tokenizer_as_published(monkeypatch)


def printed(*options: str) -> list[str]:
    result = CliRunner().invoke(app, ["export", "run", *options], catch_exceptions=False)
    assert result.exit_code == 0
    return result.stdout.splitlines()


@pytest.mark.parametrize("targets", TARGETS)
def test_factors_turn_the_base_into_the_merged_model(targets: str) -> None:
    finetune(HOME, publish(BASE, norm_topk_prob=True), lora={"r": 3, "lora_alpha": 7, **TARGETS[targets]})
    merged = export("run", "merged").path
    export("run", OUT, adapter=True)
    assert (OUT / "vllm" / WEIGHTS).samefile(OUT / "llama.cpp" / WEIGHTS)
    config = json.loads((OUT / "vllm" / "adapter_config.json").read_text())
    factors = load_file(OUT / "vllm" / WEIGHTS)
    weights = tensors_of(BASE)
    for key, weight in weights.items():
        module = f"base_model.model.{key.removesuffix('.weight')}"
        if (a := factors.pop(f"{module}.lora_A.weight", None)) is not None:
            assert len(a) == config["r"] == config["lora_alpha"]
            weight.add_(factors.pop(f"{module}.lora_B.weight") @ a)
    assert not factors
    assert_close(weights, tensors_of(merged))


def test_merged_export_prints_commands() -> None:
    finetune(HOME, publish(BASE, dtype=torch.bfloat16, norm_topk_prob=True), lora={})
    assert printed("--out=-my $model", "--dtype=auto")[1:] == [
        "serve with vLLM:",
        "  vllm serve './-my $model'",
        "serve with SGLang:",
        "  sglang serve --model-path './-my $model'",
        "serve with llama.cpp:",
        "  python llama.cpp/convert_hf_to_gguf.py './-my $model' --outfile './-my $model/model.gguf'",
        "  llama-server --model './-my $model/model.gguf'",
        "upload to the Hugging Face Hub:",
        "  hf upload my-model './-my $model' . --private --exclude '*.gguf'",
    ]
    assert {tensor.dtype for tensor in tensors_of(Path("-my $model")).values()} == {torch.bfloat16}
    serving = json.loads("".join(printed("--out", "out", "--json")))["serving"]
    assert {tensor.dtype for tensor in tensors_of(Path("out")).values()} == {torch.float32}
    assert serving[0] == {"server": "vLLM", "commands": ["vllm serve out"], "note": ""}


@pytest.mark.parametrize(
    ("model", "config", "servers"),
    [
        ("fragment", {}, {VLLM, SGLANG, LLAMA_CPP}),
        ("fragment", {"mlp_only_layers": [1]}, {VLLM, LLAMA_CPP}),
        ("qwen3", {"decoder_sparse_step": 2}, {VLLM}),
    ],
)
def test_no_command_for_a_server_that_expects_experts_in_a_dense_layer(
    model: str, config: dict[str, Any], servers: set[str]
) -> None:
    checkpoint_with_noise(load(recipe_for(Path.cwd(), model=model, config=config)))
    assert {entry.server for entry in export("run", OUT).serving if entry.commands} == servers


@pytest.mark.parametrize(
    ("config", "added_tokens", "reason"),
    [
        ({"model_type": "glm4_moe"}, GLM_TOKENS, ""),
        ({"model_type": "glm4_moe"}, None, ""),
        ({"model_type": "glm4_moe"}, ["<|endoftext|>"], "GLM-4's tokenizer"),
        ({"model_type": "qwen3_moe", "norm_topk_prob": True}, [], ""),
        ({"model_type": "qwen3_moe"}, [], "norm_topk_prob: true"),
        ({"model_type": "qwen2_moe"}, [], ""),
        ({"model_type": "qwen2_moe", "norm_topk_prob": True}, [], "norm_topk_prob: false"),
        ({"model_type": "qwen2_moe", "qkv_bias": False}, [], "NaN"),
    ],
)
def test_models_that_llama_cpp_refuses_or_changes(config, added_tokens, reason):
    obstacle = llama_cpp_obstacle(config, TokenizerTraits(is_own=False, added_tokens=added_tokens))
    assert reason in obstacle
    assert bool(obstacle) == bool(reason)


@pytest.mark.parametrize("adapter", [False, True])
def test_no_command_with_which_llama_cpp_would_compute_another_model(adapter):
    finetune(HOME, publish(BASE, norm_topk_prob=False), lora={"r": 2})
    serving = {entry.server: entry for entry in export("run", OUT, adapter=adapter).serving}
    assert serving[VLLM].commands
    assert not serving[LLAMA_CPP].commands
    assert "norm_topk_prob" in serving[LLAMA_CPP].note


@pytest.mark.parametrize("model", ["fragment", "qwen3", "mixtral"])
def test_tied_head_is_stored_for_servers_that_never_tie_it(model: str) -> None:
    checkpoint_with_noise(load(recipe_for(Path.cwd(), model=model, config={"tie_word_embeddings": True})))
    assert commands(export("run", BASE), SGLANG)
    finetune(Path("tuned").resolve(), BASE.resolve())
    for path in (BASE, export("tuned/run", OUT).path):
        tensors = tensors_of(path)
        assert torch.equal(tensors["lm_head.weight"], tensors["model.embed_tokens.weight"])
        loaded = load_plain(path)
        assert loaded.lm_head.weight is loaded.model.embed_tokens.weight
    assert not torch.equal(tensors["lm_head.weight"], tensors_of(BASE)["lm_head.weight"])


def test_no_command_that_would_leave_the_head_uninitialized() -> None:
    finetune(HOME, publish(BASE, tie_word_embeddings=True))
    serving = {entry.server: entry for entry in export("run", OUT).serving}
    assert serving[VLLM].commands
    assert not serving[SGLANG].commands
    assert "would not tie the head" in serving[SGLANG].note


def test_sglang_does_not_fuse_two_shared_experts() -> None:
    checkpoint_with_noise(load(recipe_for(Path.cwd(), config={"num_shared_experts": 2})))
    assert commands(export("run", OUT), SGLANG)[0][-1] == "--disable-shared-experts-fusion"


def test_commands_name_revision_rank_and_stop_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    revision = "a" * 40
    offline_hub(tmp_path, publish(BASE, norm_topk_prob=True), monkeypatch)(revision)
    finetune(HOME, "lab/tiny", lora={"r": 20}, config={"router_aux_loss_coef": 0.0})
    Path("run/ada/generation_config.json").write_text('{"eos_token_id": 33}')
    exported = export("run", OUT, adapter=True)
    assert " ".join(commands(exported, VLLM)[0]) == (
        f"vllm serve lab/tiny --revision {revision} --enable-lora --max-lora-rank 32 --lora-modules tuned=out/vllm "
        "--tokenizer out --generation-config out"
    )
    assert commands(exported, SGLANG)[0][-1] == '{"eos_token_id": [33]}'
    assert commands(exported, LLAMA_CPP)[0] == ["hf", "download", "lab/tiny", "--revision", revision]


@pytest.mark.parametrize(
    ("family", "model", "reason"),
    [
        ("qwen3_moe", {"lora": {"trainable_token_indices": [5]}}, "rows of the embedding"),
        ("qwen3_moe", {"lora": {}, "config": {"num_experts_per_tok": 1}}, "changes num_experts_per_tok"),
        ("flex_olmo", {"lora": {}}, "known to work for flex_olmo"),
    ],
)
def test_no_server_gets_a_partial_adapter(family: str, model: dict[str, Any], reason: str) -> None:
    finetune(HOME, publish(BASE, family, norm_topk_prob=True), **model)
    last = printed("--out", "out", "--adapter")[-3]
    assert last.startswith("not for vLLM, SGLang, llama.cpp: export the merged model")
    assert last.endswith(reason)
    assert list(OUT.rglob(WEIGHTS)) == [OUT / WEIGHTS]


def test_one_server_may_need_the_merged_model() -> None:
    finetune(HOME, publish(BASE, "deepseek_v3"), lora={})
    last = printed("--out", "out", "--adapter")[-3]
    assert last.startswith("not for llama.cpp:")
    assert "kv_b_proj" in last
    assert {path.parent.name for path in OUT.rglob(WEIGHTS)} == {"out", "vllm", "sglang"}


@pytest.mark.parametrize(
    ("lora", "servers"),
    [
        ({}, {VLLM, LLAMA_CPP}),
        ({"target_modules": ["q_proj"], "target_parameters": []}, {VLLM, SGLANG, LLAMA_CPP}),
    ],
    ids=["experts", "attention"],
)
def test_sglang_gets_no_adapter_for_mxfp4_experts(lora: dict[str, Any], servers: set[str]) -> None:
    base, _ = save_twins(HOME, "native")
    finetune(HOME, base, lora=lora)
    serving = {entry.server: entry for entry in export("run", OUT, adapter=True).serving}
    assert {name for name, entry in serving.items() if entry.commands} == servers
    assert (OUT / "sglang").exists() == (SGLANG in servers)
    assert serving[SGLANG].note.endswith("no LoRA for experts in the format mxfp4") == (SGLANG not in servers)


def compressed(*formats: str) -> dict[str, Any]:
    groups = {name: {"format": name, "weights": {"num_bits": 4}} for name in formats}
    return {"quant_method": "compressed-tensors", "config_groups": groups}


@pytest.mark.parametrize(
    ("quantization", "servers"),
    [
        ({"quant_method": "fp8"}, {VLLM, SGLANG, LLAMA_CPP}),
        (compressed("pack-quantized"), {VLLM, SGLANG, LLAMA_CPP}),
        (compressed("pack-quantized", "float-quantized"), {VLLM, SGLANG}),
        (compressed("nvfp4-pack-quantized"), {VLLM}),
        ({"quant_method": "modelopt", "quant_algo": "NVFP4"}, {VLLM}),
        ({"quant_method": "fbgemm_fp8"}, set()),
    ],
)
def test_servers_for_adapted_experts_of_a_quantized_base(
    quantization: dict[str, Any], servers: set[str]
) -> None:
    limits = {
        server: quantization_limit(server, quantization, {"experts"}) for server in (VLLM, SGLANG, LLAMA_CPP)
    }
    assert {server for server, limit in limits.items() if not limit} == servers


def test_file_system_without_hard_links(monkeypatch: pytest.MonkeyPatch) -> None:
    finetune(HOME, publish(BASE, norm_topk_prob=True), lora={})
    monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    export("run", OUT, adapter=True)
    assert (OUT / "sglang" / WEIGHTS).read_bytes() == (OUT / "vllm" / WEIGHTS).read_bytes()


def test_the_manual_lists_every_family_with_its_limits() -> None:
    page = (Path(__file__).parents[3] / "docs" / "how-to" / "serve.md").read_text()
    for family, servers in FAMILIES.items():
        (row,) = (line for line in page.splitlines() if line.startswith("|") and f"`{family}`" in line)
        for server, cell in zip((VLLM, SGLANG, LLAMA_CPP), row.split("|")[2:5], strict=True):
            assert tuple(cell.split("`")[1::2]) == servers[server].unsupported
