"""Tiny fine-tunes with shapes that inference servers accept, exported both merged and as an adapter."""

from __future__ import annotations

import inspect
import shlex
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import CONFIG_MAPPING, AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText

from benchmarks.experts.families import small
from moe_fragment.data.tokenizer import byte_tokenizer
from moe_fragment.export import Exported, export
from moe_fragment.export.serving.layouts import FAMILIES
from moe_fragment.export.serving.support import TokenizerTraits
from tests.train.published import MULTIMODAL, edit_tensors, finetune

VOCABULARY_SIZE = 320
GLM_TOKENS = ["[gMASK]", "<|user|>", "<|endoftext|>", "<|observation|>"]
_SIZES = {
    "vocab_size": VOCABULARY_SIZE,
    "initializer_range": 0.1,
    "hidden_size": 128,
    "head_dim": 32,
    "intermediate_size": 96,
    "moe_intermediate_size": 32,
    "shared_expert_intermediate_size": 64,
    "first_k_dense_replace": 1,
    "max_position_embeddings": 1024,
    "linear_key_head_dim": 32,
    "linear_value_head_dim": 32,
    "linear_num_key_heads": 2,
    "linear_num_value_heads": 4,
}
_HYBRID = {"layer_types": ["linear_attention"] * 3 + ["full_attention"], "num_hidden_layers": 4}
_ROPE = {"rope_type": "default", "rope_theta": 5e5, "mrope_interleaved": True}
_YARN = {
    "rope_type": "yarn",
    "rope_theta": 1e4,
    "factor": 4.0,
    "original_max_position_embeddings": 256,
    "mscale": 1.0,
    "mscale_all_dim": 1.0,
}
_SIGMOID = {"scoring_func": "sigmoid", "topk_method": "noaux_tc"}
_SPECIAL: dict[str, dict[str, Any]] = {
    "deepseek_v2": {"scoring_func": "softmax", "moe_layer_freq": 1, "rope_parameters": _YARN},
    "deepseek_v3": {"moe_layer_freq": 1, "rope_parameters": _YARN, **_SIGMOID},
    "ernie4_5_moe": {"intermediate_size": 128},
    "glm4_moe": {"head_dim": 32, "num_nextn_predict_layers": 0},
    "glm4_moe_lite": {"first_k_dense_replace": 1, **_SIGMOID},
    "minimax_m2": {"rotary_dim": 32, "use_routing_bias": True, **_SIGMOID},
    "olmoe": {"num_key_value_heads": 4},
    "qwen3_moe": {"norm_topk_prob": True},
    "qwen3_next": _HYBRID,
    "qwen3_5_moe": _HYBRID
    | {"rope_parameters": _ROPE | {"mrope_section": [2, 1, 1], "partial_rotary_factor": 0.25}},
    "qwen3_vl_moe": {"norm_topk_prob": True, "rope_parameters": _ROPE | {"mrope_section": [6, 5, 5]}},
}
"""Fields that servers expect because the published configurations have them."""
_VISION = {
    "depth": 1,
    "hidden_size": 64,
    "intermediate_size": 16,
    "num_heads": 2,
    "out_hidden_size": 128,
    "deepstack_visual_indexes": [],
}
TARGETS: dict[str, dict[str, Any]] = {
    "all": {},
    "experts": {"target_modules": []},
    "parts of fused layers": {"target_modules": ["v_proj"], "target_parameters": ["experts.down_proj"]},
    "two ranks": {"target_modules": ["q_proj", "gate_proj", "up_proj", "down_proj"]},
}


@dataclass(frozen=True)
class Exports:
    base: Path
    merged: Exported
    adapter: Exported


def cases(server: str) -> list[tuple[str, str]]:
    """Return every family that is listed for a server, and some unusual `TARGETS`."""
    listed = [(family, "all") for family, servers in FAMILIES.items() if server in servers]
    unusual = [("qwen3_moe", targets) for targets in TARGETS if targets != "all"]
    return [*listed, *unusual, ("gpt_oss", "parts of fused layers")]


def publish_base(path: Path, family: str) -> Any:
    """Save a random model with a tokenizer, and return the model."""
    text_family = f"{family}_text" if family in MULTIMODAL else family
    known = inspect.signature(CONFIG_MAPPING[text_family]).parameters
    sizes = {name: value for name, value in _SIZES.items() if name in known}
    config = small(text_family, **sizes | _SPECIAL.get(family, {}))
    torch.manual_seed(0)
    if family in MULTIMODAL:
        config = AutoConfig.for_model(family, text_config=config.to_dict(), vision_config=_VISION)
        model = AutoModelForImageTextToText.from_config(config)
    else:
        model = AutoModelForCausalLM.from_config(config)
    if family in ("qwen3_next", "qwen3_5_moe"):  # transformers drops this published field
        model.config.get_text_config().full_attention_interval = 4
    model.save_pretrained(path)
    byte_tokenizer().save_pretrained(path)
    if family == "qwen3_vl_moe":  # published with transposed experts
        stacks = {name: value for name, value in model.state_dict().items() if ".experts." in name}
        edit_tensors(path, {name: value.mT.contiguous() for name, value in stacks.items()})
    return model


def export_both(home: Path, server: str, family: str, targets: str) -> Exports:
    """Export a random adapter. With the targets `all`, it covers every module that the server is said to support."""
    model = publish_base(home / "base", family)
    lora = {"r": 4, "lora_alpha": 12, **TARGETS[targets]}
    if unsupported := FAMILIES[family][server].unsupported:
        linears = {
            name.partition(".")[2]
            for name, module in model.get_decoder().layers.named_modules()
            if type(module) is torch.nn.Linear and set(name.split(".")).isdisjoint(unsupported)
        }
        lora["target_modules"] = sorted(linears)
        lora["target_parameters"] = ["experts.gate_up_proj", "experts.down_proj"]
    finetune(home, home / "base", lora=lora)
    merged = export(home / "run", home / "merged")
    adapter = export(home / "run", home / "adapter", adapter=True)
    return Exports(home / "base", merged, adapter)


def commands(exported: Exported, server: str) -> list[list[str]]:
    """Return the words of each command that an export prints for a server."""
    (serving,) = (entry for entry in exported.serving if entry.server == server)
    assert serving.commands, serving.note
    return [shlex.split(command) for command in serving.commands]


def treat_tokenizer_as_published(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the byte tokenizer stand for that of a published model, for which llama.cpp's commands are printed."""
    traits = TokenizerTraits(is_own=False, added_tokens=GLM_TOKENS)
    for module in ("commands", "adapters"):
        monkeypatch.setattr(f"moe_fragment.export.serving.{module}.tokenizer_traits", lambda _: traits)
