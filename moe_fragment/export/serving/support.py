"""Says which inference servers run a whole model, as of vLLM 0.36.0, SGLang 1.0.1 and llama.cpp b9222."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from moe_fragment.data.tokenizer import is_own_tokenizer
from moe_fragment.export.serving.layouts import FAMILIES, LLAMA_CPP, SGLANG, VLLM
from moe_fragment.models.configuration import FragmentMoeConfig

NEVER_TIED = {
    "glm4_moe": (VLLM, SGLANG),
    "mixtral": (SGLANG,),
    "qwen2_moe": (SGLANG,),
    "qwen3_moe": (SGLANG,),
}
"""The servers that ignore `tie_word_embeddings`. They leave the head uninitialized if the weight files lack it."""
_GLM_TOKENS = frozenset(("[gMASK]", "<|user|>", "<|endoftext|>", "<|observation|>"))
"""The added tokens that llama.cpp's converter looks up for a GLM-4 MoE."""
_LLAMA_CPP_NORM_TOPK_PROB = {"qwen2_moe": False, "qwen3_moe": True}
"""The values that llama.cpp uses, whatever the configuration says."""
_OTHER_LAYERS = "does not support this pattern of dense and MoE layers"


@dataclass(frozen=True, kw_only=True)
class TokenizerTraits:
    """The properties of a tokenizer that decide whether llama.cpp can convert it."""

    is_own: bool
    """Whether this package has built it."""
    added_tokens: Collection[str] | None
    """None if they are unknown, as for a base model of which only the weights are in the cache."""


def tokenizer_traits(directory: Path) -> TokenizerTraits:
    """Describe the tokenizer in a model's directory."""
    try:
        entries = json.loads((directory / "tokenizer.json").read_bytes()).get("added_tokens", ())
        added_tokens = {entry["content"] for entry in entries}
    except OSError, ValueError:
        added_tokens = None
    return TokenizerTraits(is_own=is_own_tokenizer(directory), added_tokens=added_tokens)


@dataclass(frozen=True, kw_only=True)
class Support:
    """Whether and how one server runs a model."""

    obstacle: str = ""
    """Why the server cannot run the model; empty if it can."""
    condition: str = ""
    """What the server must provide, if that was not checked."""
    options: tuple[str, ...] = ()
    needs_plugin: bool = False


def server_support(
    config: Mapping[str, Any], architecture: str, *, has_head: bool, tokenizer: TokenizerTraits
) -> dict[str, Support]:
    """Return the support of each server for the model that a `config.json` describes.

    Args:
        has_head: whether the weight files hold the language-model head.
    """
    model_type = config["model_type"]
    if model_type == FragmentMoeConfig.model_type:
        missing = Support(obstacle="FragmentMoe is not implemented")
        return {VLLM: _plugin_support(config), SGLANG: missing, LLAMA_CPP: missing}
    default = Support(condition="" if model_type in FAMILIES else f"if it implements {architecture}")
    support = {VLLM: default, SGLANG: default, LLAMA_CPP: default}
    other_layers = Support(obstacle=f"its {architecture} {_OTHER_LAYERS}")
    if model_type in ("qwen2_moe", "qwen3_moe") and _has_dense_layers(config):
        support[SGLANG] = other_layers
    if model_type == "hy_v3" and "first_k_dense_replace" not in config:
        support[VLLM] = Support(options=("--model-impl", "transformers"))
        support[SGLANG] = other_layers
    if model_type == "glm4_moe" and config.get("n_shared_experts", 1) > 1:
        support[SGLANG] = Support(options=("--disable-shared-experts-fusion",))
    if config.get("tie_word_embeddings") and not has_head:
        for server in NEVER_TIED.get(model_type, ()):
            support[server] = Support(obstacle=f"its {architecture} would not tie the head to the embedding")
    if obstacle := llama_cpp_obstacle(config, tokenizer):
        support[LLAMA_CPP] = Support(obstacle=obstacle)
    return support


def llama_cpp_obstacle(config: Mapping[str, Any], tokenizer: TokenizerTraits) -> str:
    """Say why llama.cpp would refuse a model or compute another one, or return an empty string."""
    model_type = config["model_type"]
    if tokenizer.is_own:
        return "its converter knows only published tokenizers"
    lacks_glm_tokens = tokenizer.added_tokens is not None and not _GLM_TOKENS.issubset(tokenizer.added_tokens)
    if model_type == "glm4_moe" and lacks_glm_tokens:
        return "its converter needs GLM-4's tokenizer for this architecture"
    if model_type not in _LLAMA_CPP_NORM_TOPK_PROB:
        return ""
    if _has_dense_layers(config):
        return f"its {model_type} {_OTHER_LAYERS}"
    normalizes = _LLAMA_CPP_NORM_TOPK_PROB[model_type]
    if config.get("norm_topk_prob", False) != normalizes:
        return f"its {model_type} always computes with norm_topk_prob: {str(normalizes).lower()}"
    if model_type == "qwen2_moe" and not config.get("qkv_bias", True):
        # Only a converted FragmentMoe lacks this bias. llama.cpp computes the gate's sigmoid as silu(x) / x.
        return "its qwen2_moe computes NaN for a shared expert whose gate is zero"
    return ""


def _has_dense_layers(config: Mapping[str, Any]) -> bool:
    return bool(config.get("mlp_only_layers")) or config.get("decoder_sparse_step", 1) > 1


def _plugin_support(content: Mapping[str, Any]) -> Support:
    config = FragmentMoeConfig.from_dict(dict(content))
    obstacles = {
        "no qk_norm": not config.qk_norm,
        "attention_bias": config.attention_bias,
        f"hidden_act {config.hidden_act}": config.hidden_act != "silu",
        "n_group above 1 without router_bias": config.n_group > 1 and not config.router_bias,
    }
    if found := [name for name, applies in obstacles.items() if applies]:
        return Support(
            obstacle=f"the plugin for FragmentMoe does not support these settings: {'; '.join(found)}"
        )
    return Support(options=("--trust-remote-code",), needs_plugin=True)
