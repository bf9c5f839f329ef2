"""Writes a LoRA adapter in each inference server's layout, unless that server would compute another model."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterable, Iterator
from pathlib import Path

import torch
from tokenizers import Tokenizer

from moe_fragment.checkpoint.safetensors_writer import SafetensorsWriter
from moe_fragment.export.finetuned import FineTunedModel
from moe_fragment.export.result import Serving
from moe_fragment.export.serving.commands import VLLM_RANKS, adapter_directory, serve_adapter
from moe_fragment.export.serving.factors import Factors, ServerFactors
from moe_fragment.export.serving.layouts import FAMILIES, LLAMA_CPP, SERVERS, SGLANG, VLLM, Layout
from moe_fragment.export.serving.quantized_bases import quantization_limit
from moe_fragment.export.serving.support import llama_cpp_obstacle, tokenizer_traits
from moe_fragment.models.pretrained.source import Source
from moe_fragment.models.training_settings import is_training_only


def write_server_adapters(model: FineTunedModel, out: Path, dtype: torch.dtype | None) -> list[Serving]:
    """Add a subdirectory for each server to the peft adapter in `out`, and return how to serve the adapter."""
    factors = ServerFactors(model)
    written: dict[Layout, Path] = {}
    serving = []
    obstacle = llama_cpp_obstacle(model.base.config_json, tokenizer_traits(model.base.source.directory))
    for server in SERVERS:
        if server == LLAMA_CPP and obstacle:
            serving.append(Serving(server, note=obstacle))
            continue
        if reason := _change_outside_factors(model) or _server_limit(server, model, factors.rank, out):
            serving.append(
                Serving(server, note=f"export the merged model (omit --adapter), because {reason}")
            )
            continue
        layout = FAMILIES[model.base.config_json["model_type"]][server].layout
        directory = adapter_directory(out, server)
        if layout in written:
            shutil.copytree(written[layout], directory, copy_function=_link_or_copy)
        else:
            _write(factors, layout, model, directory, dtype or torch.float32)
            written[layout] = directory
        serving.append(serve_adapter(server, out, model.base, factors.rank, model.weights.tensors))
    return serving


def _change_outside_factors(model: FineTunedModel) -> str:
    """Describe a difference from the base model that LoRA factors cannot hold, or return an empty string."""
    assert model.adapters is not None
    if model.token_rows or model.base.new_token_ids:
        return "the run added or trained rows of the embedding"
    if changed := sorted(filter(model.is_changed, model.saved.keys() - model.adapters.shapes.keys())):
        return f"training also changed {changed[0]}"
    if overrides := [name for name in model.base.overrides if not is_training_only(name)]:
        return f"model.config changes {', '.join(overrides)}"
    return ""


def _server_limit(server: str, model: FineTunedModel, rank: int, out: Path) -> str:
    """Say why a server cannot apply all of the adapter, or return an empty string."""
    assert model.adapters is not None
    family = model.base.config_json["model_type"]
    support = FAMILIES.get(family, {}).get(server)
    if support is None:
        return f"no adapter layout is known to work for {family}"
    # Only scripts can adapt the LM head and routers.
    unsupported = {*support.unsupported, "lm_head", "gate", "router"}
    linears = [name for name in model.adapters.by_weight if name.endswith(".weight")]
    adapted = {part for name in linears for part in name.split(".")}
    if modules := sorted(unsupported & adapted):
        return f"no adapter layout is known to work for {', '.join(modules)} in {family}"
    if server == SGLANG and "q_proj" in adapted and hasattr(model.base.config, "kv_lora_rank"):
        return "the server takes no adapter on q_proj of latent attention"
    targets = {part for name in model.adapters.by_weight for part in name.split(".")}
    if reason := quantization_limit(server, model.base.quantization, targets):
        return reason
    if server == VLLM and rank > VLLM_RANKS[-1]:
        return f"the rank {rank} is above the server's limit of {VLLM_RANKS[-1]}"
    uses_base_tokenizer = server == LLAMA_CPP or model.base.is_multimodal
    if uses_base_tokenizer and _has_other_vocabulary(model.base.source, out):
        return "training used another tokenizer than the base model's"
    return ""


def _has_other_vocabulary(base: Source, out: Path) -> bool:
    original = base.find("tokenizer.json")
    trained = out / "tokenizer.json"
    if original is None or not trained.exists():
        return False
    original_ids, trained_ids = (Tokenizer.from_file(str(path)).get_vocab() for path in (original, trained))
    # A saved tokenizer also has the tokens that the base lists only in `tokenizer_config.json`.
    return not original_ids.items() <= trained_ids.items()


def _write(
    factors: ServerFactors, layout: Layout, model: FineTunedModel, directory: Path, dtype: torch.dtype
) -> None:
    base = model.base.source
    directory.mkdir()
    outlines = list(factors.outlines(layout))
    path = directory / "adapter_model.safetensors"
    with SafetensorsWriter(path, dict(_entries(outlines, dtype)), model.adapter_metadata()) as file:
        for key, tensor in _entries(factors.read(layout), dtype):
            file.write(key, tensor)
    # SGLang accepts `w1` to `w3` in the names of tensors, but not as targets.
    aliases = dict(zip(layout.projections, Layout().projections, strict=True)) | {"base_layer": "experts"}
    leaves = {module.rpartition(".")[2] for module, _, _ in outlines}
    config = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM",
        "base_model_name_or_path": base.name,
        "revision": base.revision,
        "r": factors.rank,
        "lora_alpha": factors.rank,
        "target_modules": sorted({aliases.get(leaf, leaf) for leaf in leaves}),
    }
    (directory / "adapter_config.json").write_text(json.dumps(config, indent=2) + "\n", encoding="utf-8")


def _entries(factors: Iterable[Factors], dtype: torch.dtype) -> Iterator[tuple[str, torch.Tensor]]:
    for module, a, b in factors:
        yield f"base_model.model.{module}.lora_A.weight", a.to(dtype)
        yield f"base_model.model.{module}.lora_B.weight", b.to(dtype)


def _link_or_copy(source: str, target: str) -> None:
    try:
        os.link(source, target)
    except OSError:  # The file system has no hard links.
        shutil.copyfile(source, target)
