"""Convert a FragmentMoe model to a built-in transformers model, which loads without moe_fragment installed.

The table lists the supported settings. Other settings raise an error. In fp32, the logits are bit-identical if both
models use the same expert and attention kernels. The converted model does not reproduce the load-balancing loss,
z-loss or router bias update, which only affect training.

In bf16, rounding may differ. FragmentMoe's routers and the built-in sigmoid routers compute in fp32, but built-in
softmax routers compute logits in bf16, and Qwen's also round the routing weights to bf16.

No built-in class combines latent experts with rotary attention, or has FragmentMoe's shortcuts.

| router scoring | qk_norm | other conditions | built-in class |
|---|---|---|---|
| softmax | yes | no shared experts | Qwen3-MoE |
| softmax | no | no shared experts, no dense layers, `norm_topk_prob` set | Mixtral |
| softmax | no | Mixtral's conditions are not met | Qwen2-MoE |
| sigmoid | either | dense layers come first, no `attention_bias` | Glm4Moe |
| sigmoid | yes | dense layers come first, `attention_bias` set | Dots1 |
| sigmoid | yes | other dense layers, `norm_topk_prob` set, shared experts, no expert groups | HYV3 |
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from transformers import (
    Dots1Config,
    Glm4MoeConfig,
    HYV3Config,
    MixtralConfig,
    PreTrainedConfig,
    Qwen2MoeConfig,
    Qwen3MoeConfig,
)

from moe_fragment.models.configuration import FragmentMoeConfig

StateDict = dict[str, Tensor]

_SAME_NAME = (
    "vocab_size",
    "hidden_size",
    "num_hidden_layers",
    "max_position_embeddings",
    "num_attention_heads",
    "num_key_value_heads",
    "head_dim",
    "attention_dropout",
    "num_experts_per_tok",
    "hidden_act",
    "initializer_range",
    "rms_norm_eps",
    "tie_word_embeddings",
    "use_cache",
    "pad_token_id",
    "bos_token_id",
    "eos_token_id",
    "dtype",
)


def transformers_equivalent(
    config: FragmentMoeConfig,
) -> tuple[PreTrainedConfig, Callable[[StateDict], StateDict]]:
    """Return the equivalent built-in transformers configuration and a function that converts state dicts to it.

    The function also accepts the state dict of a subset of the layers, and copies only the tensors that it changes.

    Raises:
        ValueError: If no built-in class is equivalent. The message names the incompatible fields.
    """
    _refuse([name for name in ("moe_latent_size", "moe_shortcut") if getattr(config, name)])
    if config.scoring == "softmax":
        return _softmax(config)
    has_leading_dense_layers = all(index < config.moe_layers[0] for index in _dense_layers(config))
    return _sigmoid(config) if has_leading_dense_layers else _interleaved_sigmoid(config)


def _dense_layers(config: FragmentMoeConfig) -> list[int]:
    return sorted({*range(config.num_hidden_layers)} - {*config.moe_layers})


def _softmax(config: FragmentMoeConfig) -> tuple[PreTrainedConfig, Callable[[StateDict], StateDict]]:
    unsupported = []
    if config.router_bias:
        unsupported.append("router_bias with scoring softmax")
    if config.routed_scaling_factor != 1:
        unsupported.append("routed_scaling_factor other than 1 with scoring softmax")
    if config.n_group > 1:
        unsupported.append("n_group above 1 with scoring softmax")
    if config.num_shared_experts and config.qk_norm:
        unsupported.append("num_shared_experts with scoring softmax and qk_norm")
    if config.attention_bias and not config.qk_norm:
        unsupported.append("attention_bias with scoring softmax and no qk_norm")
    _refuse(unsupported)
    if config.qk_norm:
        return Qwen3MoeConfig(
            **_common(config),
            intermediate_size=config.intermediate_size,
            moe_intermediate_size=config.moe_intermediate_size,
            num_experts=config.num_experts,
            norm_topk_prob=config.norm_topk_prob,
            attention_bias=config.attention_bias,
            mlp_only_layers=_dense_layers(config),
            router_aux_loss_coef=float(config.router_aux_loss_coef),
        ), dict
    if config.norm_topk_prob and not _dense_layers(config) and not config.num_shared_experts:
        return MixtralConfig(
            **_common(config),
            intermediate_size=config.moe_intermediate_size,
            num_local_experts=config.num_experts,
            router_aux_loss_coef=float(config.router_aux_loss_coef),
        ), dict
    return Qwen2MoeConfig(
        **_common(config),
        intermediate_size=config.intermediate_size,
        moe_intermediate_size=config.moe_intermediate_size,
        shared_expert_intermediate_size=config.num_shared_experts * config.moe_intermediate_size,
        num_experts=config.num_experts,
        norm_topk_prob=config.norm_topk_prob,
        qkv_bias=False,
        mlp_only_layers=_dense_layers(config),
        router_aux_loss_coef=float(config.router_aux_loss_coef),
    ), partial(_to_qwen2_moe, config)


def _sigmoid(config: FragmentMoeConfig) -> tuple[PreTrainedConfig, Callable[[StateDict], StateDict]]:
    unsupported = []
    if config.attention_bias and not config.qk_norm:
        unsupported.append("attention_bias with scoring sigmoid and no qk_norm")
    if config.num_experts < 2:
        unsupported.append("num_experts below 2 with scoring sigmoid")
    _refuse(unsupported)
    sizes: dict[str, Any] = {
        "intermediate_size": config.intermediate_size,
        "moe_intermediate_size": config.moe_intermediate_size,
        "n_routed_experts": config.num_experts,
        "n_shared_experts": config.num_shared_experts,
        "first_k_dense_replace": config.moe_layers[0],
        "norm_topk_prob": config.norm_topk_prob,
        "routed_scaling_factor": float(config.routed_scaling_factor),
        "n_group": config.n_group,
        "topk_group": config.topk_group,
        "attention_bias": config.attention_bias,
    }
    # Glm4Moe is preferred because vLLM no longer runs Dots1, but its attention has no output bias.
    if config.attention_bias:
        builtin: PreTrainedConfig = Dots1Config(**_common(config), **sizes, sliding_window=None)
    else:
        builtin = Glm4MoeConfig(**_common(config), **sizes, use_qk_norm=config.qk_norm, num_mtp_layers=0)
        assert builtin.rope_parameters is not None
        builtin.rope_parameters["partial_rotary_factor"] = 1.0
    return builtin, partial(_to_grouped_sigmoid, config)


def _interleaved_sigmoid(
    config: FragmentMoeConfig,
) -> tuple[PreTrainedConfig, Callable[[StateDict], StateDict]]:
    obstacles = {
        "no qk_norm": not config.qk_norm,
        "no norm_topk_prob": not config.norm_topk_prob,
        "no shared experts": not config.num_shared_experts,
        "n_group above 1": config.n_group > 1,
    }
    context = "with scoring sigmoid and dense layers after an MoE layer"
    _refuse([f"{name} {context}" for name, applies in obstacles.items() if applies])
    dense = _dense_layers(config)
    return HYV3Config(
        **_common(config) | {"attention_dropout": float(config.attention_dropout)},
        intermediate_size=config.intermediate_size,
        moe_intermediate_size=config.moe_intermediate_size,
        num_experts=config.num_experts,
        num_shared_experts=config.num_shared_experts,
        router_scaling_factor=float(config.routed_scaling_factor),
        attention_bias=config.attention_bias,
        enable_moe_fp32_combine=False,
        mlp_layer_types=[
            "dense" if index in dense else "sparse" for index in range(config.num_hidden_layers)
        ],
    ), partial(_to_hy_v3, config)


def _common(config: FragmentMoeConfig) -> dict[str, Any]:
    fields = {name: getattr(config, name) for name in _SAME_NAME}
    fields["rope_parameters"] = dict(config.rope_parameters or {})
    return fields


def _refuse(unsupported: list[str]) -> None:
    if unsupported:
        raise ValueError(
            f"no built-in transformers class supports these model settings: {'; '.join(unsupported)}"
        )


def _to_qwen2_moe(config: FragmentMoeConfig, state: StateDict) -> StateDict:
    """Convert a state dict to Qwen2-MoE, which gates its shared expert as `sigmoid(w x) * shared(x)`.

    With w = 0 the gate is exactly 1/2, which doubling `down_proj` undoes. A missing shared expert gets width 0.
    """
    out: StateDict = {}
    for name, tensor in state.items():
        renamed = name.replace(".mlp.shared_experts.", ".mlp.shared_expert.")
        out[renamed] = 2 * tensor if name.endswith(".mlp.shared_experts.down_proj.weight") else tensor
    for layer in config.moe_layers:
        prefix = f"model.layers.{layer}.mlp."
        if (weight := state.get(prefix + "gate.weight")) is None:
            continue  # This layer is not in the partial state dict.
        out[prefix + "shared_expert_gate.weight"] = weight.new_zeros(1, config.hidden_size)
        if not config.num_shared_experts:
            out |= _empty_mlp(prefix + "shared_expert.", weight)
    return out


def _to_grouped_sigmoid(config: FragmentMoeConfig, state: StateDict) -> StateDict:
    """Convert a state dict to the layout of transformers' Dots1 and Glm4Moe models.

    Both require a router bias and shared experts. A missing bias is filled with zeros, and missing shared experts get
    width 0.
    """
    out = dict(state)
    for layer in config.moe_layers:
        prefix = f"model.layers.{layer}.mlp."
        if (weight := state.get(prefix + "gate.weight")) is None:
            continue  # This layer is not in the partial state dict.
        if not config.router_bias:
            bias = torch.zeros(config.num_experts, dtype=torch.float32, device=weight.device)
            out[prefix + "gate.e_score_correction_bias"] = bias
        if not config.num_shared_experts:
            out |= _empty_mlp(prefix + "shared_experts.", weight)
    return out


def _to_hy_v3(config: FragmentMoeConfig, state: StateDict) -> StateDict:
    """Convert a state dict to HYV3, whose router bias belongs to the MoE block."""
    return {
        name.replace(".gate.e_score_correction_bias", ".e_score_correction_bias"): tensor
        for name, tensor in _to_grouped_sigmoid(config, state).items()
    }


def _empty_mlp(prefix: str, like_ED: Tensor) -> StateDict:
    """Return the state dict of an MLP with intermediate size 0, which always outputs zeros.

    This is a placeholder for model classes that require a shared expert. `like_ED` supplies the dtype, device and
    hidden size.
    """
    width = like_ED.shape[-1]
    return {
        prefix + "gate_proj.weight": like_ED.new_empty(0, width),
        prefix + "up_proj.weight": like_ED.new_empty(0, width),
        prefix + "down_proj.weight": like_ED.new_empty(width, 0),
    }
