"""Builds a FragmentMoe model from the modules of torchtitan 0.5, with the regions compiled that torchtitan compiles.

Two changes make it train on any device, in the same precision as the other sides:

* Attention uses SDPA. torchtitan offers FlexAttention and variable-length FlashAttention, which cannot train on a CPU.
* Experts in fp32 stay so. torchtitan casts them to bf16, which is slower on a CPU without bf16 instructions.

Shape suffixes: B rows, S tokens per row, T all tokens (B * S), H heads, G key/value heads, K head size, D model width.
"""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any
from unittest import mock

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torchtitan.components.loss import cross_entropy_loss
from torchtitan.models.common import CosSinRoPE, Linear, RMSNorm, Sigmoid, VocabParallelEmbedding
from torchtitan.models.common import config_utils as configs
from torchtitan.models.common.attention import InnerAttention
from torchtitan.models.qwen3.model import Qwen3Model, Qwen3TransformerBlock

from benchmarks.train.peer_loop import Peer
from benchmarks.train.peer_optimizer import MatrixViews, stacked_matrices
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.transformers_equivalent import StateDict

_INIT = {"weight": nn.init.zeros_}  # The weights are loaded afterwards.
_LAYER_NAMES = {
    "attention_norm.weight": ["input_layernorm.weight"],
    "attention.q_norm.weight": ["self_attn.q_norm.weight"],
    "attention.k_norm.weight": ["self_attn.k_norm.weight"],
    "attention.wo.weight": ["self_attn.o_proj.weight"],
    "ffn_norm.weight": ["post_attention_layernorm.weight"],
    "feed_forward.router.gate.weight": ["mlp.gate.weight"],
    "feed_forward.routed_experts.w13.weight": ["mlp.experts.gate_up_proj"],
    "feed_forward.routed_experts.w2.weight": ["mlp.experts.down_proj"],
    "feed_forward.shared_experts.w13.weight": [
        "mlp.shared_experts.gate_proj.weight",
        "mlp.shared_experts.up_proj.weight",
    ],
    "feed_forward.shared_experts.w2.weight": ["mlp.shared_experts.down_proj.weight"],
}
"""The FragmentMoe parameters that each parameter of a torchtitan layer concatenates, except for the fused QKV."""


class CausalSdpa(InnerAttention):
    """Causal attention within rows of equal length."""

    @dataclass(kw_only=True, slots=True)
    class Config(InnerAttention.Config):
        length: int

    def __init__(self, config: Config) -> None:
        super().__init__()
        self.length = config.length

    def forward(self, *inputs_THK: Tensor, attention_metadata: None, **options: Any) -> Tensor:
        inputs_BHSK = (tensor.unflatten(0, (-1, self.length)).transpose(1, 2) for tensor in inputs_THK)
        out_BHSK = F.scaled_dot_product_attention(*inputs_BHSK, is_causal=True, **options)
        return out_BHSK.transpose(1, 2).flatten(0, 1)


def check_config(config: FragmentMoeConfig) -> None:
    """Raise `ValueError` if the model has a feature that `build_peer` does not translate."""
    has_only_moe_layers = len(config.moe_layers) == config.num_hidden_layers
    if not (has_only_moe_layers and config.scoring == "sigmoid" and config.num_shared_experts):
        raise ValueError("the torchtitan side needs a sigmoid router and shared experts in every layer")
    if config.moe_latent_size is not None or config.moe_shortcut:
        raise ValueError("the torchtitan side has no latent experts and no shortcuts")


def build_peer(config: FragmentMoeConfig, state: StateDict, *, is_compiled: bool) -> Peer:
    """Return the model of `config`, with a copy of the weights `state`. Rows must have the maximum length."""
    check_config(config)
    dtype = state["lm_head.weight"].dtype
    model_config = Qwen3Model.Config(
        max_context_length=config.max_position_embeddings,
        vocab_size=config.vocab_size,
        dim=config.hidden_size,
        enable_weight_tying=config.tie_word_embeddings,
        tok_embeddings=VocabParallelEmbedding.Config(
            num_embeddings=config.vocab_size, embedding_dim=config.hidden_size
        ),
        layers=[_layer_config(config) for _ in config.moe_layers],
        norm=RMSNorm.Config(normalized_shape=config.hidden_size, eps=config.rms_norm_eps),
        lm_head=Linear.Config(in_features=config.hidden_size, out_features=config.vocab_size),
    )
    model = model_config.build()
    _load_weights(model, config, state)
    for weight in model.parameters():  # Like FSDP's mixed precision, this leaves the buffers in fp32.
        weight.data = weight.data.to(dtype)
    if is_compiled:
        model_config.local_compile.apply()

    def loss(ids_BS: Tensor, labels_BS: Tensor) -> Tensor:
        positions_T = torch.arange(ids_BS.shape[1], device=ids_BS.device).repeat(len(ids_BS))
        keep_fp32 = mock.patch.object(Tensor, "bfloat16", lambda tensor: tensor)
        with keep_fp32 if dtype == torch.float32 else nullcontext():
            logits = model(ids_BS.flatten(), positions_T)
        return cross_entropy_loss(logits, labels_BS.flatten()) / labels_BS.numel()

    return Peer(model=model, embedding=model.tok_embeddings, loss=loss, muon=_muon_matrices(model, config))


def _layer_config(config: FragmentMoeConfig) -> Qwen3TransformerBlock.Config:
    width = config.hidden_size
    length = config.max_position_embeddings
    norm = partial(RMSNorm.Config, eps=config.rms_norm_eps)
    routing = {"dim": width, "num_experts": config.num_experts, "top_k": config.num_experts_per_tok}
    attention = configs.make_gqa_config(
        dim=width,
        n_heads=config.num_attention_heads,
        n_kv_heads=config.num_key_value_heads,
        head_dim=config.head_dim,
        wqkv_param_init=_INIT,
        wo_param_init=_INIT,
        inner_attention=CausalSdpa.Config(length=length),
        rope=CosSinRoPE.Config(
            dim=config.head_dim, max_context_length=length, theta=config.rope_parameters["rope_theta"]
        ),
        qk_norm=norm(normalized_shape=config.head_dim) if config.qk_norm else None,
        enable_sp=False,
    )
    moe = configs.make_moe_config(
        num_experts=config.num_experts,
        router=configs.make_router_config(
            **routing,
            gate_param_init=_INIT,
            score_func=Sigmoid.Config(),
            route_norm=config.norm_topk_prob,
            route_scale=config.routed_scaling_factor,
        ),
        routed_experts=configs.make_routed_experts_config(
            **routing, hidden_dim=config.moe_intermediate_size, param_init={}, enable_ep=False
        ),
        shared_experts=configs.make_shared_expert_ffn_config(
            dim=width,
            hidden_dim=config.num_shared_experts * config.moe_intermediate_size,
            w13_param_init=_INIT,
            w2_param_init=_INIT,
            enable_sp=False,
        ),
        enable_sp=False,
    )
    return Qwen3TransformerBlock.Config(
        attention_norm=norm(normalized_shape=width),
        attention=attention,
        ffn_norm=norm(normalized_shape=width),
        feed_forward=moe,
    )


@torch.no_grad()
def _load_weights(model: Qwen3Model, config: FragmentMoeConfig, state: StateDict) -> None:
    model.tok_embeddings.weight.copy_(state["model.embed_tokens.weight"])
    model.norm.weight.copy_(state["model.norm.weight"])
    model.lm_head.weight.copy_(state["lm_head.weight"])
    for index, layer in model.layers.items():
        prefix = f"model.layers.{index}."
        for name, weight in layer.named_parameters():
            if name.endswith("wqkv.weight"):
                for letter, view in zip("qkv", _split_qkv(config, weight), strict=True):
                    view.copy_(state[f"{prefix}self_attn.{letter}_proj.weight"].view(view.shape))
            else:
                weight.copy_(torch.cat([state[prefix + part] for part in _LAYER_NAMES[name]]).view_as(weight))


def _split_qkv(config: FragmentMoeConfig, fused: Tensor) -> list[Tensor]:
    """Return views [1, G, rows, D] of the query, key and value matrices, which torchtitan interleaves by group."""
    groups = config.num_key_value_heads
    rows = [config.num_attention_heads // groups * config.head_dim, config.head_dim, config.head_dim]
    return list(fused.view(1, groups, -1, config.hidden_size).split(rows, dim=2))


def _muon_matrices(model: Qwen3Model, config: FragmentMoeConfig) -> dict[nn.Parameter, MatrixViews]:
    return {
        weight: partial(_split_qkv, config) if "wqkv" in name else stacked_matrices(weight.shape[-2])
        for name, weight in model.layers.named_parameters()
        if weight.dim() > 1 and "router" not in name
    }
