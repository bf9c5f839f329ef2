"""Says which inference servers run a whole model, as of vLLM 0.36.0, SGLang 1.0.1 and llama.cpp b9222."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.export.serving.layouts import FAMILIES, LLAMA_CPP, SGLANG, VLLM
from moe_fragment.models.configuration import FragmentMoeConfig

NEVER_TIED = {
    "glm4_moe": (VLLM, SGLANG),
    "mixtral": (SGLANG,),
    "qwen2_moe": (SGLANG,),
    "qwen3_moe": (SGLANG,),
}
"""The servers that ignore `tie_word_embeddings`. They leave the head uninitialized if the weight files lack it."""
UNKNOWN_TOKENIZER = "its converter knows only published tokenizers"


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
    config: Mapping[str, Any], architecture: str, *, has_head: bool, has_own_tokenizer: bool
) -> dict[str, Support]:
    """Return the support of each server for the model that a `config.json` describes.

    Args:
        has_head: whether the weight files hold the language-model head.
        has_own_tokenizer: whether the tokenizer is one that this package has built.
    """
    model_type = config["model_type"]
    if model_type == FragmentMoeConfig.model_type:
        missing = Support(obstacle="FragmentMoe is not implemented")
        return {VLLM: _plugin_support(config), SGLANG: missing, LLAMA_CPP: missing}
    default = Support(condition="" if model_type in FAMILIES else f"if it implements {architecture}")
    support = {VLLM: default, SGLANG: default, LLAMA_CPP: default}
    other_layers = Support(
        obstacle=f"its {architecture} does not support this pattern of dense and MoE layers"
    )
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
    if has_own_tokenizer:
        support[LLAMA_CPP] = Support(obstacle=UNKNOWN_TOKENIZER)
    return support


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
