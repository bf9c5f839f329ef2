"""FragmentMoe for vLLM, without the moe_fragment package.

Exports include this file in a plugin. The model is vLLM's Qwen3-MoE with another MoE block, which runs on vLLM's fused
MoE layer. It was written for vLLM 0.36.

Shapes: `T` tokens, `D` model width, `E` experts.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from vllm.config import VllmConfig
from vllm.distributed import get_pp_group
from vllm.model_executor.layers.fused_moe import FusedMoEFactory, GateLinear, RoutedScaleMode
from vllm.model_executor.layers.layernorm import RMSNorm
from vllm.model_executor.layers.linear import ReplicatedLinear
from vllm.model_executor.layers.logits_processor import LogitsProcessor
from vllm.model_executor.layers.vocab_parallel_embedding import ParallelLMHead
from vllm.model_executor.models import qwen3_moe as qwen3
from vllm.model_executor.models.interfaces import SupportsPP
from vllm.model_executor.models.utils import (
    AutoWeightsLoader,
    PPMissingLayer,
    WeightsMapper,
    extract_layer_index,
    maybe_prefix,
)

_SHARED_EXPERTS = WeightsMapper(
    orig_to_new_stacked={
        ".shared_experts.gate_proj": (".shared_experts.gate_up_proj", 0),
        ".shared_experts.up_proj": (".shared_experts.gate_up_proj", 1),
    }
)


class FragmentMoeBlock(nn.Module):
    """Routed experts, optionally between two latent projections, and optional shared experts."""

    def __init__(self, vllm_config: VllmConfig, prefix: str) -> None:
        super().__init__()
        config = vllm_config.model_config.hf_text_config
        quant_config = vllm_config.quant_config
        width = config.hidden_size
        latent_size = config.moe_latent_size
        self.gate = GateLinear(
            width,
            config.num_experts,
            out_dtype=torch.float32,
            params_dtype=torch.float32,
            prefix=f"{prefix}.gate",
        )
        bias = (
            nn.Parameter(torch.empty(config.num_experts, dtype=torch.float32)) if config.router_bias else None
        )
        self.gate.e_score_correction_bias = bias
        self.has_shortcut = config.moe_shortcut > 0
        self.shared_experts = None
        if config.num_shared_experts:
            self.shared_experts = qwen3.Qwen3MoeMLP(
                hidden_size=width,
                intermediate_size=config.num_shared_experts * config.moe_intermediate_size,
                hidden_act=config.hidden_act,
                quant_config=quant_config,
                reduce_results=self.has_shortcut,
                prefix=f"{prefix}.shared_experts",
            )
        self.is_latent = latent_size is not None
        if self.is_latent:
            options = {"bias": False, "quant_config": quant_config, "return_bias": False}
            self.fc1_latent_proj = ReplicatedLinear(
                width, latent_size, prefix=f"{prefix}.fc1_latent_proj", **options
            )
            self.latent_norm = RMSNorm(latent_size, eps=config.rms_norm_eps)
            self.fc2_latent_proj = ReplicatedLinear(
                latent_size, width, prefix=f"{prefix}.fc2_latent_proj", **options
            )
        self.experts = FusedMoEFactory(
            num_experts=config.num_experts,
            top_k=config.num_experts_per_tok,
            hidden_size=latent_size or width,
            intermediate_size=config.moe_intermediate_size,
            shared_experts=None if self.has_shortcut else self.shared_experts,
            scoring_func=config.scoring,
            renormalize=config.norm_topk_prob,
            e_score_correction_bias=bias,
            use_grouped_topk=True,
            num_expert_group=config.n_group,
            topk_group=config.topk_group,
            routed_scaling_factor=float(config.routed_scaling_factor),
            routed_scale_mode=RoutedScaleMode.OUTPUT,
            router_logits_dtype=torch.float32,
            routed_input_transform=nn.Sequential(self.fc1_latent_proj, self.latent_norm)
            if self.is_latent
            else None,
            routed_output_transform=self.fc2_latent_proj if self.is_latent else None,
            quant_config=quant_config,
            prefix=f"{prefix}.experts",
        )

    def forward(self, hidden_TD: Tensor) -> Tensor:
        """Return the sum of the routed and the shared experts' outputs. With a shortcut, return only the latter."""
        if self.has_shortcut:
            assert self.shared_experts is not None
            shared_TD: Tensor = self.shared_experts(hidden_TD)
            return shared_TD
        return self.run_experts(hidden_TD)

    def run_experts(self, hidden_TD: Tensor) -> Tensor:
        """Run the router and the fused MoE layer, which includes the shared experts unless there is a shortcut."""
        logits_TE, _ = self.gate(hidden_TD)
        output_TD: Tensor = self.experts(hidden_states=hidden_TD, router_logits=logits_TE)
        return output_TD


class FragmentMoeDecoderLayer(qwen3.Qwen3MoeDecoderLayer):
    """Attention, followed by an MoE block or a dense MLP."""

    def __init__(self, vllm_config: VllmConfig, prefix: str) -> None:
        nn.Module.__init__(self)
        config = vllm_config.model_config.hf_text_config
        self.self_attn = qwen3.Qwen3MoeAttention(
            hidden_size=config.hidden_size,
            num_heads=config.num_attention_heads,
            num_kv_heads=config.num_key_value_heads,
            head_dim=config.head_dim,
            rope_parameters=config.rope_parameters,
            max_position_embeddings=config.max_position_embeddings,
            rms_norm_eps=config.rms_norm_eps,
            cache_config=vllm_config.cache_config,
            quant_config=vllm_config.quant_config,
            prefix=f"{prefix}.self_attn",
        )
        index = extract_layer_index(prefix)
        if index in config.moe_layers:
            self.mlp = FragmentMoeBlock(vllm_config, f"{prefix}.mlp")
        else:
            self.mlp = qwen3.Qwen3MoeMLP(
                hidden_size=config.hidden_size,
                intermediate_size=config.intermediate_size,
                hidden_act=config.hidden_act,
                quant_config=vllm_config.quant_config,
                prefix=f"{prefix}.mlp",
            )
        self.input_layernorm = RMSNorm(config.hidden_size, eps=config.rms_norm_eps)
        self.post_attention_layernorm = RMSNorm(config.hidden_size, eps=config.rms_norm_eps)
        self.is_bypassed = any(index in layers for layers in config.shortcuts)
        self.starts_shortcut = any(index == layers[0] for layers in config.shortcuts)
        self.ends_shortcut = any(index == layers[-1] for layers in config.shortcuts)
        if self.starts_shortcut:
            self.shortcut_norm = RMSNorm(config.hidden_size, eps=config.rms_norm_eps, has_weight=False)

    def forward(self, positions: Tensor, hidden_TD: Tensor, residual: Any) -> Any:
        """Return two summands of the residual stream. A shortcut pairs the second with the experts' input."""
        if not self.is_bypassed:
            return super().forward(positions, hidden_TD, residual)
        if self.starts_shortcut:
            early_TD = self.shortcut_norm(hidden_TD if residual is None else hidden_TD + residual)
        else:
            residual, early_TD = residual
        hidden_TD, residual = super().forward(positions, hidden_TD, residual)
        if self.ends_shortcut:
            return hidden_TD + self.mlp.run_experts(early_TD), residual
        return hidden_TD, (residual, early_TD)


class FragmentMoeForCausalLM(nn.Module, SupportsPP):
    """The decoder with a language-model head."""

    packed_modules_mapping: ClassVar = {
        "qkv_proj": ["q_proj", "k_proj", "v_proj"],
        "gate_up_proj": ["gate_proj", "up_proj"],
    }

    def __init__(self, *, vllm_config: VllmConfig, prefix: str = "") -> None:
        super().__init__()
        config = vllm_config.model_config.hf_text_config
        if not config.qk_norm or config.attention_bias or (config.n_group > 1 and not config.router_bias):
            raise ValueError(
                "this plugin needs qk_norm, no attention_bias, and router_bias if n_group is above 1"
            )
        self.config = config
        self.model = qwen3.Qwen3MoeModel(
            vllm_config=vllm_config,
            prefix=maybe_prefix(prefix, "model"),
            decoder_layer_type=FragmentMoeDecoderLayer,
        )
        for bound in (self.model.start_layer, self.model.end_layer):
            if any(bound in layers[1:] for layers in config.shortcuts):
                raise ValueError(
                    f"a pipeline stage starts at layer {bound}, inside the shortcut of an MoE layer; set "
                    "VLLM_PP_LAYER_PARTITION so that stages end after MoE layers"
                )
        self.model.hf_to_vllm_mapper = self.model.hf_to_vllm_mapper | _SHARED_EXPERTS
        self.lm_head = PPMissingLayer()
        if get_pp_group().is_last_rank:
            self.lm_head = ParallelLMHead(
                config.vocab_size,
                config.hidden_size,
                quant_config=vllm_config.quant_config,
                prefix=maybe_prefix(prefix, "lm_head"),
            )
            if config.tie_word_embeddings:
                self.lm_head = self.lm_head.tie_weights(self.model.embed_tokens)
        self.logits_processor = LogitsProcessor(config.vocab_size)
        self.make_empty_intermediate_tensors = self.model.make_empty_intermediate_tensors

    def embed_input_ids(self, input_ids: Tensor) -> Any:
        """Return the embeddings of the tokens."""
        return self.model.embed_input_ids(input_ids)

    def forward(
        self,
        input_ids: Tensor | None,
        positions: Tensor,
        intermediate_tensors: Any = None,
        inputs_embeds: Tensor | None = None,
    ) -> Any:
        """Return the final hidden states, or the input of the next pipeline stage."""
        return self.model(input_ids, positions, intermediate_tensors, inputs_embeds)

    def compute_logits(self, hidden_states: Tensor) -> Any:
        """Apply the language-model head."""
        return self.logits_processor(self.lm_head, hidden_states)

    def load_weights(self, weights: Iterable[tuple[str, Tensor]]) -> set[str]:
        """Load the tensors of an export, and return the names of the loaded parameters."""
        return set(AutoWeightsLoader(self).load_weights(weights))
