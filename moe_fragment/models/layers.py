"""The parts of a FragmentMoe decoder layer: normalization, attention, experts and the MoE block.

The attention, MLP and rotary embedding follow transformers' Qwen3-MoE. `config._experts_implementation` selects the
function that runs the experts: "eager", "grouped_mm", "batched_mm" or a custom registered function. Expert parallelism
is implemented as such a custom function, so the layers themselves contain no distributed code.

Shape suffixes: `B` batch, `S` sequence, `T` tokens (B * S), `D` model width, `E` experts, `K` experts per token, `I`
expert width, `L` latent width.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.nn.attention import sdpa_kernel
from transformers.activations import ACT2FN
from transformers.cache_utils import Cache
from transformers.integrations import use_experts_implementation
from transformers.modeling_utils import ALL_ATTENTION_FUNCTIONS
from transformers.models.qwen3_moe.modeling_qwen3_moe import (
    Qwen3MoeAttention,
    Qwen3MoeMLP,
    Qwen3MoeRotaryEmbedding,
    eager_attention_forward,
    rotate_half,
)

from moe_fragment.compilation.region import region
from moe_fragment.experts.counts import replay_choice
from moe_fragment.experts.shared_overlap import overlap_with_exchange
from moe_fragment.models.attention.scores import ScoreOptions
from moe_fragment.models.attention.sdpa import causal_sdpa
from moe_fragment.models.attention.sdpa_backends import ALL_BACKENDS
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.regions import gated_mlp, rotate
from moe_fragment.models.router import ExactBuffers, FragmentMoeRouter, balance_loss, z_loss


class FragmentMoeRMSNorm(nn.Module):
    """RMS normalisation over the last dimension, as Qwen3 computes it, but in fp64 for an fp64 model."""

    recomputes_cheap_operations = False

    def __init__(self, width: int, eps: float, *, has_weight: bool = True) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(width)) if has_weight else None
        self.eps = eps

    def forward(self, x: Tensor) -> Tensor:
        x_TD = x.reshape(-1, x.shape[-1])
        return _rms_norm(x_TD, self.weight, self.eps, recompute=self.recomputes_cheap_operations).view(
            x.shape
        )


@region("RMSNorm", needs_grad=True, x_TD=[0])
def _rms_norm(x_TD: Tensor, weight_D: Tensor | None, eps: float) -> Tensor:
    exact_TD = x_TD.to(torch.promote_types(x_TD.dtype, torch.float32))
    normed_TD = exact_TD * torch.rsqrt(exact_TD.pow(2).mean(-1, keepdim=True) + eps)
    return normed_TD.to(x_TD.dtype) if weight_D is None else weight_D * normed_TD.to(x_TD.dtype)


class FragmentMoeRotaryEmbedding(ExactBuffers, Qwen3MoeRotaryEmbedding):
    """Rotary position embedding (RoPE), configured by `config.rope_parameters`.

    The frequencies stay in fp32 when the model is cast to another dtype.
    """


class CausalRows(NamedTuple):
    """Stands in for the attention mask of a batch in which each row is one document."""

    allows_cudnn: bool
    """Whether a compiled graph may use the cuDNN backend, which needs a plan for each shape."""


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

    def forward(
        self,
        hidden_states: Tensor,
        position_embeddings: tuple[Tensor, Tensor],
        attention_mask: Any,
        cache: Cache | None = None,
        **kwargs: Any,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the output [B, S, D], and the attention probabilities if the implementation computes them."""
        heads = (-1, self.head_dim)
        query = self.q_norm(self.q_proj(hidden_states).unflatten(-1, heads)).transpose(1, 2)
        key = self.k_norm(self.k_proj(hidden_states).unflatten(-1, heads)).transpose(1, 2)
        value = self.v_proj(hidden_states).unflatten(-1, heads).transpose(1, 2)
        query, key = rotate(_rotate_heads, query, key, *position_embeddings)
        if cache is not None:
            key, value = cache.update(key, value, self.layer_idx, kwargs=kwargs)
        if isinstance(attention_mask, CausalRows):
            allows_cudnn = attention_mask.allows_cudnn and torch.compiler.is_dynamo_compiling()
            with sdpa_kernel(ALL_BACKENDS) if allows_cudnn else nullcontext():
                attended = causal_sdpa(query, key, value, ScoreOptions(self.scaling))
            return self.o_proj(attended.flatten(2)), None
        attend = ALL_ATTENTION_FUNCTIONS.get_interface(
            self.config._attn_implementation, eager_attention_forward
        )
        dropout = self.attention_dropout if self.training else 0.0
        attended, probabilities = attend(
            self, query, key, value, attention_mask, dropout=dropout, scaling=self.scaling, **kwargs
        )
        return self.o_proj(attended.flatten(2)), probabilities


def _rotate_heads(query: Tensor, key: Tensor, cos: Tensor, sin: Tensor) -> tuple[Tensor, ...]:
    """Apply the rotary embedding to tensors of shape [B, heads, S, head size]."""
    return tuple(x * cos.unsqueeze(1) + rotate_half(x) * sin.unsqueeze(1) for x in (query, key))


class FragmentMoeMLP(Qwen3MoeMLP):
    """A gated MLP: a layer's dense MLP, or its shared experts."""

    recomputes_cheap_operations = False

    def forward(self, x: Tensor) -> Tensor:
        return gated_mlp(self, x)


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


class Routing(NamedTuple):
    """What an MoE block computes before it dispatches its tokens."""

    index_TK: Tensor
    weights_TK: Tensor
    latent_TL: Tensor | None
    """The input of the routed experts, if that is not the input of the block."""
    aux_loss: Tensor | None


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
        self.shared_experts: FragmentMoeMLP | None = None
        if config.num_shared_experts:
            width = config.num_shared_experts * config.moe_intermediate_size
            self.shared_experts = FragmentMoeMLP(config, intermediate_size=width)
        self.latent_size = config.moe_latent_size
        if self.latent_size is not None:
            self.fc1_latent_proj = nn.Linear(config.hidden_size, self.latent_size, bias=False)
            self.latent_norm = FragmentMoeRMSNorm(self.latent_size, config.rms_norm_eps)
            self.fc2_latent_proj = nn.Linear(self.latent_size, config.hidden_size, bias=False)
        if config.moe_shortcut:  # Only linear maps follow this norm, so it needs no weight.
            self.shortcut_norm = FragmentMoeRMSNorm(config.hidden_size, config.rms_norm_eps, has_weight=False)

    def forward(
        self,
        hidden_BSD: Tensor,
        token_mask: Tensor | None = None,
        with_aux: bool = False,
        count_load: bool = False,
    ) -> tuple[Tensor, Tensor | None]:
        """Return the block's output [B, S, D] and its auxiliary losses or None.

        Args:
            token_mask: [B, S] bool, False for padding, which is computed but excluded from losses and load.
            with_aux: Whether to compute the auxiliary loss.
            count_load: Whether to update the router's `tokens_per_expert`.
        """
        routing = self.route(hidden_BSD, token_mask, with_aux)
        if count_load:
            self.gate.count(routing.index_TK, token_mask)
        return self.mix(hidden_BSD, routing, self.shared_experts), routing.aux_loss

    def route(self, hidden_BSD: Tensor, token_mask: Tensor | None, with_aux: bool) -> Routing:
        """Call the router and `prepare`."""
        excluded_E = self.gate.preferences(hidden_BSD.device).excluded_E
        return self.prepare(hidden_BSD, self.gate(hidden_BSD), token_mask, excluded_E, with_aux)

    def prepare(
        self,
        hidden_BSD: Tensor,
        choice: tuple[Tensor, Tensor, Tensor],
        token_mask: Tensor | None,
        excluded_E: Tensor | None,
        with_aux: bool,
    ) -> Routing:
        """Compute the auxiliary losses and the experts' input. `choice` is the result of the router."""
        logits_TE, weights_TK, index_TK = choice
        aux_loss = None
        if with_aux and (self.balance_coef > 0 or self.z_coef > 0):
            index_BSK = index_TK.view(*hidden_BSD.shape[:2], -1)
            aux_loss = _router_losses(
                logits_TE, index_BSK, token_mask, excluded_E, self.gate.scores, self.balance_coef, self.z_coef
            )
        latent_TL = None
        if self.latent_size is not None:
            latent_TL = self.latent_norm(self.fc1_latent_proj(hidden_BSD.flatten(0, 1)))
        return Routing(index_TK, weights_TK, latent_TL, aux_loss)

    def mix(self, hidden_BSD: Tensor, routing: Routing, shared: Callable[[Tensor], Tensor] | None) -> Tensor:
        """Return the sum of the routed experts and of `shared`, which computes while tokens are in transit."""
        hidden_TD = hidden_BSD.flatten(0, 1)
        if shared is None:
            return self._routed(hidden_TD, routing).view_as(hidden_BSD)
        # Autograd accumulates gradients in the order in which nodes were created. Creating the view here keeps that
        # order, whenever the shared experts run.
        with overlap_with_exchange(partial(shared, hidden_TD.view_as(hidden_TD))) as shared_output:
            return (self._routed(hidden_TD, routing) + shared_output()).view_as(hidden_BSD)

    def _routed(self, hidden_TD: Tensor, routing: Routing) -> Tensor:
        return self.widen(self.run_experts(hidden_TD, routing))

    def run_experts(self, hidden_TD: Tensor, routing: Routing) -> Tensor:
        """Return the weighted sum of the routed experts' outputs, at the latent width if there is one."""
        index_TK = replay_choice(routing.index_TK)  # The router reads this record in a recomputation.
        input_TL = hidden_TD if routing.latent_TL is None else routing.latent_TL
        output_TL: Tensor = self.experts(input_TL, index_TK, routing.weights_TK)
        return output_TL

    def widen(self, output_TL: Tensor) -> Tensor:
        """Project the result of `run_experts` to the model's width."""
        output_TD: Tensor = output_TL if self.latent_size is None else self.fc2_latent_proj(output_TL)
        return output_TD


@region("router losses", needs_grad=True, logits_TE=[0], index_BSK=[0, 1], mask_BS=[0, 1])
def _router_losses(
    logits_TE: Tensor,
    index_BSK: Tensor,
    mask_BS: Tensor | None,
    excluded_E: Tensor | None,
    to_scores: Callable[[Tensor], Tensor],
    balance_coef: float,
    z_coef: float,
) -> Tensor:
    """Return a vector of the weighted load-balancing loss and z-loss, without those whose coefficient is 0."""
    terms = []
    if balance_coef > 0:
        scores_BSE = to_scores(logits_TE).view(*index_BSK.shape[:2], -1)
        terms.append(balance_coef * balance_loss(scores_BSE, index_BSK, mask_BS, excluded_E))
    if z_coef > 0:
        terms.append(z_coef * z_loss(logits_TE, None if mask_BS is None else mask_BS.flatten()))
    return torch.stack(terms)
