"""FragmentMoe for transformers 5, without the moe_fragment package.

Exports include this file if transformers has no equivalent architecture. The model is a Qwen3-MoE with another MoE
block, and computes the same logits as in training. It does not balance the load of its experts.

Shapes: `T` tokens, `E` experts, `K` experts per token, `G` groups of experts, `X` experts per group.
"""

from __future__ import annotations

import copy
import functools
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers.conversion_mapping import (
    get_checkpoint_conversion_mapping,
    register_checkpoint_conversion_mapping,
)
from transformers.models.qwen3_moe import modeling_qwen3_moe as qwen3

from .configuration_fragment_moe import FragmentMoeConfig


class FragmentMoeRouter(qwen3.Qwen3MoeTopKRouter):
    """Chooses the experts of each token, in fp32."""

    def __init__(self, config: FragmentMoeConfig) -> None:
        super().__init__(config)
        self.config = config
        bias = torch.zeros(config.num_experts, dtype=torch.float32) if config.router_bias else None
        self.register_buffer("e_score_correction_bias", bias)

    def forward(self, hidden_states: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the logits [T, E], the routing weights [T, K] and the expert ids [T, K]."""
        config = self.config
        is_softmax = config.scoring == "softmax"
        logits_TE = F.linear(hidden_states.float(), self.weight.float())
        scores_TE = logits_TE.softmax(dim=-1) if is_softmax else logits_TE.sigmoid()
        choice_TE = scores_TE + self.e_score_correction_bias if config.router_bias else scores_TE
        if config.n_group > 1:
            choice_TGX = choice_TE.unflatten(-1, (config.n_group, -1))
            sums_TG = choice_TGX.topk(2, dim=-1).values.sum(dim=-1)
            best = sums_TG.topk(config.topk_group, dim=-1, sorted=False).indices
            excluded_TG = torch.ones_like(sums_TG, dtype=torch.bool).scatter(1, best, False)
            choice_TE = choice_TGX.masked_fill(excluded_TG[..., None], -torch.inf).flatten(1)
        index_TK = choice_TE.topk(self.top_k, dim=-1, sorted=is_softmax).indices
        weights_TK = scores_TE.gather(-1, index_TK)
        if config.norm_topk_prob:
            weights_TK = weights_TK / (weights_TK.sum(dim=-1, keepdim=True) + 1e-20)
        return logits_TE, weights_TK * config.routed_scaling_factor, index_TK


class FragmentMoeBlock(nn.Module):
    """Routed experts, optionally between two latent projections, and optional shared experts."""

    def __init__(self, config: FragmentMoeConfig) -> None:
        super().__init__()
        self.config = config
        self.gate = FragmentMoeRouter(config)
        narrow = copy.copy(config)
        narrow.hidden_size = config.moe_latent_size or config.hidden_size
        self.experts = qwen3.Qwen3MoeExperts(narrow)
        self.experts.config = config  # selects the experts implementation
        if config.num_shared_experts:
            width = config.num_shared_experts * config.moe_intermediate_size
            self.shared_experts = qwen3.Qwen3MoeMLP(config, intermediate_size=width)
        if config.moe_latent_size:
            self.fc1_latent_proj = nn.Linear(config.hidden_size, config.moe_latent_size, bias=False)
            self.latent_norm = qwen3.Qwen3MoeRMSNorm(config.moe_latent_size, config.rms_norm_eps)
            self.fc2_latent_proj = nn.Linear(config.moe_latent_size, config.hidden_size, bias=False)

    def forward(self, hidden_states: Tensor) -> Tensor:
        """Return the sum of the routed and the shared experts' outputs. With a shortcut, return only the latter."""
        if self.config.moe_shortcut:
            shared: Tensor = self.shared_experts(hidden_states)
            return shared
        output = self.routed(hidden_states)
        return output + self.shared_experts(hidden_states) if self.config.num_shared_experts else output

    def routed(self, hidden_states: Tensor) -> Tensor:
        """Return the routed experts' output."""
        tokens = hidden_states.reshape(-1, hidden_states.shape[-1])
        _, weights_TK, index_TK = self.gate(tokens)
        if self.config.moe_latent_size:
            latent = self.latent_norm(self.fc1_latent_proj(tokens))
            routed = self.fc2_latent_proj(self.experts(latent, index_TK, weights_TK))
        else:
            routed = self.experts(tokens, index_TK, weights_TK)
        output: Tensor = routed.view_as(hidden_states)
        return output


class FragmentMoeDecoderLayer(qwen3.Qwen3MoeDecoderLayer):
    """A Qwen3-MoE layer whose routed experts may read the input of an earlier layer."""

    def __init__(self, config: FragmentMoeConfig, layer_idx: int) -> None:
        dense = copy.copy(config)
        dense.mlp_only_layers = list(range(config.num_hidden_layers))
        super().__init__(dense, layer_idx)
        self.self_attn.config = config  # selects the attention implementation
        if not config.qk_norm:
            self.self_attn.q_norm = nn.Identity()
            self.self_attn.k_norm = nn.Identity()
        if layer_idx in config.moe_layers:
            self.mlp = FragmentMoeBlock(config)
        self.eps = config.rms_norm_eps
        self.starts_shortcut = any(layer_idx == layers[0] for layers in config.shortcuts)
        self.ends_shortcut = any(layer_idx == layers[-1] for layers in config.shortcuts)

    def __call__(self, hidden_states: Tensor, *, shortcut_inputs: list[Tensor], **kwargs: Any) -> Any:
        """Pass a shortcut's input from its first layer to its last, outside of activation checkpointing."""
        if self.starts_shortcut:
            shortcut_inputs.append(hidden_states)
        early = (shortcut_inputs.pop(),) if self.ends_shortcut else ()
        return super().__call__(hidden_states, *early, **kwargs)

    def forward(self, hidden_states: Tensor, early_states: Tensor | None = None, **kwargs: Any) -> Tensor:
        """Return the layer's output. `early_states` is the residual stream at the start of its shortcut."""
        output: Tensor = super().forward(hidden_states, **kwargs)
        if early_states is None:
            return output
        exact = early_states.float()
        normed = exact * torch.rsqrt(exact.pow(2).mean(-1, keepdim=True) + self.eps)
        return output + self.mlp.routed(normed.to(early_states.dtype))


class FragmentMoePreTrainedModel(qwen3.Qwen3MoePreTrainedModel):
    """The settings that both model classes share."""

    config_class = FragmentMoeConfig
    _no_split_modules: ClassVar = ["FragmentMoeDecoderLayer"]
    _keep_in_fp32_modules_strict: ClassVar = ["e_score_correction_bias"]

    @classmethod
    def _can_set_experts_implementation(cls) -> bool:
        return True


class FragmentMoeModel(FragmentMoePreTrainedModel, qwen3.Qwen3MoeModel):
    """The decoder without a language-model head."""

    def __init__(self, config: FragmentMoeConfig) -> None:
        qwen3.Qwen3MoePreTrainedModel.__init__(self, config)
        config.sliding_window = None
        self.embed_tokens = nn.Embedding(config.vocab_size, config.hidden_size, config.pad_token_id)
        self.layers = nn.ModuleList(
            FragmentMoeDecoderLayer(config, index) for index in range(config.num_hidden_layers)
        )
        self.norm = qwen3.Qwen3MoeRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.rotary_emb = qwen3.Qwen3MoeRotaryEmbedding(config)
        self.gradient_checkpointing = False
        self.post_init()

    @functools.wraps(qwen3.Qwen3MoeModel.forward)
    def forward(self, *args: Any, **kwargs: Any) -> Any:
        """Run Qwen3-MoE's forward pass, which hands unknown keywords to every layer."""
        return super().forward(*args, shortcut_inputs=[], **kwargs)


class FragmentMoeForCausalLM(FragmentMoePreTrainedModel, qwen3.Qwen3MoeForCausalLM):
    """The decoder with a language-model head."""

    def __init__(self, config: FragmentMoeConfig) -> None:
        qwen3.Qwen3MoePreTrainedModel.__init__(self, config)
        self.model = FragmentMoeModel(config)
        self.vocab_size = config.vocab_size
        self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        self.router_aux_loss_coef = config.router_aux_loss_coef
        self.num_experts = config.num_experts
        self.num_experts_per_tok = config.num_experts_per_tok
        self.post_init()


# The weight files hold one tensor per expert, which loading stacks.
register_checkpoint_conversion_mapping(
    FragmentMoeConfig.model_type, get_checkpoint_conversion_mapping("qwen2_moe"), overwrite=True
)
