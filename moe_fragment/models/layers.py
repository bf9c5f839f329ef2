"""The layers of the FragmentMoe model: normalization, attention, experts, the MoE block and the decoder layer.

The attention, MLP and rotary embedding come from transformers. `config._experts_implementation` selects the function
that runs the experts: "eager", "grouped_mm", "batched_mm" or a custom registered function. Expert parallelism is
implemented as such a custom function, so the layers themselves contain no distributed code.

Shape suffixes: `B` batch, `S` sequence, `T` tokens (B * S), `D` model width, `E` experts, `K` experts per token, `I`
expert width, `L` latent width.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers.activations import ACT2FN
from transformers.cache_utils import Cache
from transformers.integrations import use_experts_implementation
from transformers.modeling_layers import GradientCheckpointingLayer
from transformers.models.qwen3_moe.modeling_qwen3_moe import (
    Qwen3MoeAttention,
    Qwen3MoeMLP,
    Qwen3MoeRotaryEmbedding,
)

from moe_fragment.compilation.region import region
from moe_fragment.experts.shared_overlap import overlap_with_exchange
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.regions import gated_mlp
from moe_fragment.models.router import ExactBuffers, FragmentMoeRouter, balance_loss, z_loss


class FragmentMoeRMSNorm(nn.Module):
    """RMS normalisation over the last dimension, as Qwen3 computes it, but in fp64 for an fp64 model."""

    def __init__(self, width: int, eps: float) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width))
        self.eps = eps

    def forward(self, x: Tensor) -> Tensor:
        exact = x.to(torch.promote_types(x.dtype, torch.float32))
        normed = exact * torch.rsqrt(exact.pow(2).mean(-1, keepdim=True) + self.eps)
        return self.weight * normed.to(x.dtype)


class FragmentMoeRotaryEmbedding(ExactBuffers, Qwen3MoeRotaryEmbedding):
    """Rotary position embedding (RoPE), configured by `config.rope_parameters`.

    The frequencies stay in fp32 when the model is cast to another dtype.
    """


class FragmentMoeAttention(Qwen3MoeAttention):
    """Grouped-query attention; `qk_norm` decides whether query and key heads are normalised."""

    def __init__(self, config: FragmentMoeConfig, layer_idx: int) -> None:
        super().__init__(config, layer_idx)
        assert config.head_dim is not None
        for name in ("q_norm", "k_norm"):
            norm = (
                FragmentMoeRMSNorm(config.head_dim, config.rms_norm_eps) if config.qk_norm else nn.Identity()
            )
            setattr(self, name, norm)


@use_experts_implementation
class FragmentMoeExperts(nn.Module):
    """All routed experts of a layer, stored as stacked weights.

    `gate_up_proj` has shape [experts, 2 * expert width, hidden size], with the gate rows first. `down_proj` has shape
    [experts, hidden size, expert width]. The latent width, if there is one, takes the place of the hidden size.
    `forward` is the "eager" reference implementation; the model config can select another implementation.
    """

    def __init__(self, config: FragmentMoeConfig) -> None:
        super().__init__()
        self.num_experts = config.num_experts
        self.hidden_dim = config.moe_latent_size or config.hidden_size
        self.intermediate_dim = config.moe_intermediate_size
        self.gate_up_proj = nn.Parameter(
            torch.empty(self.num_experts, 2 * self.intermediate_dim, self.hidden_dim)
        )
        self.down_proj = nn.Parameter(torch.empty(self.num_experts, self.hidden_dim, self.intermediate_dim))
        self.act_fn = ACT2FN[config.hidden_act]

    def forward(self, hidden_states: Tensor, top_k_index: Tensor, top_k_weights: Tensor) -> Tensor:
        """Run each token through its selected experts, and return the weighted sum of the outputs.

        The result has shape [tokens, hidden size]. Entries of `top_k_index` that are >= `num_experts` are ignored.

        An expert without tokens runs on an empty input. This keeps the result in the autograd graph, and gives the
        expert zero gradients instead of None.

        The stacked weights are split with `unbind`, because indexing would allocate a full-size gradient per expert.
        """
        out_TD = torch.zeros_like(hidden_states)
        for expert, (gate_up, down) in enumerate(
            zip(self.gate_up_proj.unbind(), self.down_proj.unbind(), strict=True)
        ):
            slot, token = torch.where(top_k_index.t() == expert)
            gate, up = F.linear(hidden_states[token], gate_up).chunk(2, dim=-1)
            rows = F.linear(self.act_fn(gate) * up, down) * top_k_weights[token, slot, None]
            out_TD.index_add_(0, token, rows.to(out_TD.dtype))
        return out_TD


class FragmentMoeBlock(nn.Module):
    """An MoE block: the router, the routed experts and the optional shared experts.

    With `config.moe_latent_size`, two projections surround the routed experts. They belong to the trunk, so only
    latent vectors are sent to other clusters.
    """

    def __init__(self, config: FragmentMoeConfig) -> None:
        super().__init__()
        self.balance_coef = config.router_aux_loss_coef
        self.z_coef = config.router_z_loss_coef
        self.gate = FragmentMoeRouter(config)
        self.experts = FragmentMoeExperts(config)
        self.shared_experts: Qwen3MoeMLP | None = None
        if config.num_shared_experts:
            width = config.num_shared_experts * config.moe_intermediate_size
            self.shared_experts = Qwen3MoeMLP(config, intermediate_size=width)
        self.latent_size = config.moe_latent_size
        if self.latent_size is not None:
            self.fc1_latent_proj = nn.Linear(config.hidden_size, self.latent_size, bias=False)
            self.latent_norm = FragmentMoeRMSNorm(self.latent_size, config.rms_norm_eps)
            self.fc2_latent_proj = nn.Linear(self.latent_size, config.hidden_size, bias=False)

    def forward(
        self,
        hidden_BSD: Tensor,
        token_mask: Tensor | None = None,
        with_aux: bool = False,
        count_load: bool = False,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the block's output [B, S, D] and the result of `aux_loss`.

        Args:
            token_mask: [B, S] bool, False for padding, which is computed but excluded from losses and load.
            with_aux: Whether to compute the auxiliary loss.
            count_load: Whether to update the router's `tokens_per_expert`.
        """
        mask_T = None if token_mask is None else token_mask.reshape(-1)
        logits_TE, weights_TK, index_TK = self.gate(hidden_BSD)
        if count_load:
            self.gate.count(index_TK, mask_T)
        aux_loss = self.aux_loss(logits_TE, index_TK, hidden_BSD.shape[:2], mask_T) if with_aux else None
        if self.shared_experts is None:
            return self._routed(hidden_BSD, index_TK, weights_TK), aux_loss
        # The shared experts may run early, to overlap with communication. Autograd accumulates gradients in the order
        # in which nodes were created, so creating the views here keeps gradients reproducible.
        inputs = hidden_BSD.view_as(hidden_BSD), hidden_BSD.view_as(hidden_BSD)
        with overlap_with_exchange(partial(gated_mlp, self.shared_experts, *inputs)) as shared:
            return self._routed(hidden_BSD, index_TK, weights_TK) + shared(), aux_loss

    def _routed(self, hidden_BSD: Tensor, index_TK: Tensor, weights_TK: Tensor) -> Tensor:
        hidden_TD = hidden_BSD.reshape(-1, hidden_BSD.shape[-1])
        routed_TD: Tensor
        if self.latent_size is None:
            routed_TD = self.experts(hidden_TD, index_TK, weights_TK)
        else:
            latent_TL = self.latent_norm(self.fc1_latent_proj(hidden_TD))
            routed_TD = self.fc2_latent_proj(self.experts(latent_TL, index_TK, weights_TK))
        return routed_TD.view_as(hidden_BSD)

    def aux_loss(
        self, logits_TE: Tensor, index_TK: Tensor, shape_BS: torch.Size, mask_T: Tensor | None
    ) -> Tensor | None:
        """Return a vector of the weighted load-balancing loss and z-loss, without those whose coefficient is 0."""
        if not (self.balance_coef > 0 or self.z_coef > 0):
            return None
        held = None if self.gate.held is None else self.gate.held_on(logits_TE.device)
        mask_BS = None if mask_T is None else mask_T.view(shape_BS)
        index_BSK = index_TK.view(*shape_BS, -1)
        return _router_losses(
            logits_TE, index_BSK, mask_BS, held, self.gate.scores, self.balance_coef, self.z_coef
        )


@region("router losses", needs_grad=True, logits_TE=[0], index_BSK=[0, 1], mask_BS=[0, 1])
def _router_losses(
    logits_TE: Tensor,
    index_BSK: Tensor,
    mask_BS: Tensor | None,
    held: Tensor | None,
    to_scores: Callable[[Tensor], Tensor],
    balance_coef: float,
    z_coef: float,
) -> Tensor:
    terms = []
    if balance_coef > 0:
        scores_TE = to_scores(logits_TE)
        if held is not None:  # Balance only the selectable experts.
            scores_TE = scores_TE[:, held]
            index_BSK = torch.searchsorted(held, index_BSK)
        scores_BSE = scores_TE.view(*index_BSK.shape[:2], -1)
        terms.append(balance_coef * balance_loss(scores_BSE, index_BSK, mask_BS))
    if z_coef > 0:
        terms.append(z_coef * z_loss(logits_TE, None if mask_BS is None else mask_BS.flatten()))
    return torch.stack(terms)


class FragmentMoeDecoderLayer(GradientCheckpointingLayer):
    """Attention, then experts (a dense MLP outside `config.moe_layers`), each with a residual."""

    def __init__(self, config: FragmentMoeConfig, layer_idx: int) -> None:
        super().__init__()
        self.self_attn = FragmentMoeAttention(config, layer_idx)
        self.mlp: FragmentMoeBlock | Qwen3MoeMLP
        if layer_idx in config.moe_layers:
            self.mlp = FragmentMoeBlock(config)
        else:
            self.mlp = Qwen3MoeMLP(config, intermediate_size=config.intermediate_size)
        self.input_layernorm = FragmentMoeRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = FragmentMoeRMSNorm(config.hidden_size, config.rms_norm_eps)

    def forward(
        self,
        hidden_BSD: Tensor,
        attention_mask: Any = None,
        position_embeddings: tuple[Tensor, Tensor] | None = None,
        cache: Cache | None = None,
        token_mask: Tensor | None = None,
        with_aux: bool = False,
        count_load: bool = False,
        **kwargs: Any,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the layer's output [B, S, D] and its auxiliary losses or None.

        Reentrant activation checkpointing tracks only positional inputs and returned outputs. `hidden_BSD` must
        therefore be positional, and the auxiliary loss is returned instead of captured by a hook. `token_mask`,
        `with_aux` and `count_load` are passed to `FragmentMoeBlock.forward`.
        """
        attended_BSD, _ = self.self_attn(
            hidden_states=self.input_layernorm(hidden_BSD),
            attention_mask=attention_mask,
            position_embeddings=position_embeddings,
            cache=cache,
            **kwargs,
        )
        hidden_BSD = hidden_BSD + attended_BSD
        normed_BSD = self.post_attention_layernorm(hidden_BSD)
        if isinstance(self.mlp, FragmentMoeBlock):
            mixed_BSD, aux_loss = self.mlp(normed_BSD, token_mask, with_aux, count_load)
            return hidden_BSD + mixed_BSD, aux_loss
        return hidden_BSD + self.mlp(normed_BSD), None
