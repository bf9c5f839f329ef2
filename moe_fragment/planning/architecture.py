"""Converts a model shape to a transformers configuration for generated recipes.

Settings that a shape lacks (rotary scaling, router scoring, special tokens) take the model type's defaults, so
pretrained weights need their own configuration.
"""

from __future__ import annotations

from typing import Any

from moe_fragment.planning.shape import ModelShape, from_transformers
from moe_fragment.schema import ConfigError

NATIVE_MODEL_TYPE = "moe_fragment"
"""This package's model type, used for shapes without family-specific features."""
_EXPERT_COUNT_FIELDS = {
    "deepseek_v2": "n_routed_experts",
    "deepseek_v3": "n_routed_experts",
    "gpt_oss": "num_local_experts",
    "phimoe": "num_local_experts",
}
"""Configuration field for the number of experts, in families that do not use `num_experts`."""
_ALL_MOE_FAMILIES = ("gpt_oss", "phimoe", "olmoe")
"""Families without dense layers, in which `intermediate_size` is the width of an expert."""


def to_transformers(shape: ModelShape) -> tuple[str, dict[str, Any]]:
    """Return the model type and the configuration fields of a transformers model with this shape.

    A dense shape becomes an equivalent MoE with a single expert, so that `launch` can train it.

    Raises:
        ConfigError: no supported model family has this shape.
    """
    if not shape.num_experts:
        single_expert = {"num_experts": 1, "top_k": 1, "moe_intermediate_size": shape.intermediate_size}
        shape = shape.model_copy(update=single_expert)
    family = _family(shape)
    fields: dict[str, Any] = {
        "vocab_size": shape.vocab_size,
        "hidden_size": shape.hidden_size,
        "num_hidden_layers": shape.num_layers,
        "num_attention_heads": shape.num_heads,
        "num_key_value_heads": shape.num_kv_heads,
        "tie_word_embeddings": shape.tie_word_embeddings,
        _EXPERT_COUNT_FIELDS.get(family, "num_experts"): shape.num_experts,
        "num_experts_per_tok": shape.top_k,
    }
    if family in _ALL_MOE_FAMILIES:
        fields["intermediate_size"] = shape.moe_intermediate_size
    else:
        fields["moe_intermediate_size"] = shape.moe_intermediate_size
        if shape.intermediate_size is not None:
            fields["intermediate_size"] = shape.intermediate_size
    fields |= _family_fields(family, shape)
    if not _is_same_model(from_transformers({"model_type": family, **fields}), shape):
        raise ConfigError(
            "model: cannot generate a recipe, because no supported transformers model type has this "
            "architecture. Define the model in your own recipe and pass that file to `moe-fragment plan`."
        )
    return family, fields


def _family(shape: ModelShape) -> str:
    if shape.attention == "mla":
        return "deepseek_v3" if shape.router_bias else "deepseek_v2"
    if shape.sinks:
        return "gpt_oss"
    if shape.ln_bias:
        return "phimoe"
    if shape.shared_gate:
        return "qwen2_moe"
    return "olmoe" if shape.qk_norm == "full" else NATIVE_MODEL_TYPE


def _family_fields(family: str, shape: ModelShape) -> dict[str, Any]:
    """Return the configuration fields that are specific to `family`."""
    width = shape.moe_intermediate_size or 1
    if family.startswith("deepseek"):
        return {
            "q_lora_rank": shape.q_lora_rank or None,
            "kv_lora_rank": shape.kv_lora_rank,
            "qk_nope_head_dim": shape.qk_nope,
            "qk_rope_head_dim": shape.qk_rope,
            "v_head_dim": shape.v_head_dim,
            "n_shared_experts": shape.shared_intermediate_size // width,
            "first_k_dense_replace": shape.first_k_dense,
        }
    fields: dict[str, Any] = {} if shape.head_dim is None else {"head_dim": shape.head_dim}
    if family == NATIVE_MODEL_TYPE:
        fields |= {
            "num_shared_experts": shape.shared_intermediate_size // width,
            **_layer_fields(shape),
            "qk_norm": shape.qk_norm == "per_head",
            "attention_bias": shape.attn_bias == "qkvo",
        }
        if shape.moe_latent_size is not None:
            fields["moe_latent_size"] = shape.moe_latent_size
        if shape.moe_shortcut:
            fields["moe_shortcut"] = shape.moe_shortcut
    elif family == "qwen2_moe":
        if shape.first_k_dense:
            fields["mlp_only_layers"] = _dense_layers(shape)
        fields["shared_expert_intermediate_size"] = shape.shared_intermediate_size
    elif family == "phimoe":
        fields |= {"attention_bias": shape.attn_bias == "qkvo", "lm_head_bias": shape.lm_head_bias}
    return fields


def _layer_fields(shape: ModelShape) -> dict[str, Any]:
    """Return the fields of FragmentMoe that select its MoE layers."""
    indices = shape.moe_layer_indices
    if indices is None:
        return {"first_k_dense": shape.first_k_dense}
    step = indices[0] + 1
    if indices == tuple(range(indices[0], shape.num_layers, step)):
        return {"decoder_sparse_step": step}
    return {"mlp_only_layers": _dense_layers(shape)}


def _dense_layers(shape: ModelShape) -> list[int]:
    return [index for index in range(shape.num_layers) if index not in shape.moe_layers]


def _is_same_model(actual: ModelShape, wanted: ModelShape) -> bool:
    """Return whether two model architectures are the same.

    The width of the dense feed-forward layers is ignored for a model that has no such layers.
    """

    def normalized(shape: ModelShape) -> dict[str, Any]:
        values = shape.model_dump()
        if not shape.dense_layers:
            del values["intermediate_size"]
        return values | {"head_dim": shape.head_width}

    return normalized(actual) == normalized(wanted)
