"""The decoder layer of FragmentMoe, and the blocks in which it is compiled.

A dense layer is one graph. An MoE layer has one graph before the dispatch, and one for its shared experts after it;
the routed experts have their own (`experts/grouped_mlp.py`). With a shortcut, attention and the shared experts form a
dense layer, and the router has its own graph. The graphs trace the layer's ordinary modules.

A graph runs no hooks, and its attention is only causal. A layer under ZeRO-3, tensor parallelism or LoRA, or with
packed examples, therefore calls its modules one by one, and only the regions inside them are compiled.

Shape suffixes: B batch, S sequence, T tokens (B * S), D model width, L latent width, K experts per token.
"""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers.cache_utils import Cache
from transformers.modeling_layers import GradientCheckpointingLayer

from moe_fragment.compilation.region import has_hooks, is_compiling_regions, region
from moe_fragment.models.attention.interface import DocumentMask
from moe_fragment.models.attention.sdpa_backends import is_avoiding_cudnn
from moe_fragment.models.configuration import FragmentMoeConfig
from moe_fragment.models.layers import (
    CausalRows,
    FragmentMoeAttention,
    FragmentMoeBlock,
    FragmentMoeMLP,
    FragmentMoeRMSNorm,
    Routing,
)
from moe_fragment.models.router import FragmentMoeRouter, Preferences

_TRACEABLE = (
    nn.Linear,
    nn.Identity,
    FragmentMoeAttention,
    FragmentMoeBlock,
    FragmentMoeMLP,
    FragmentMoeRMSNorm,
    FragmentMoeRouter,
)


class FragmentMoeDecoderLayer(GradientCheckpointingLayer):
    """Attention, then experts (a dense MLP outside `config.moe_layers`), each with a residual."""

    allows_blocks = True

    def __init__(self, config: FragmentMoeConfig, layer_idx: int) -> None:
        super().__init__()
        self.self_attn = FragmentMoeAttention(config, layer_idx)
        self.mlp: FragmentMoeBlock | FragmentMoeMLP
        if layer_idx in config.moe_layers:
            self.mlp = FragmentMoeBlock(config)
        else:
            self.mlp = FragmentMoeMLP(config, intermediate_size=config.intermediate_size)
        self.input_layernorm = FragmentMoeRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.post_attention_layernorm = FragmentMoeRMSNorm(config.hidden_size, config.rms_norm_eps)
        self.shortcut = config.moe_shortcut if layer_idx in config.moe_layers else 0
        """The number of layers that the routed experts bypass, including this one."""

    def forward(
        self,
        hidden_BSD: Tensor,
        early_BSD: Tensor | None = None,
        *,
        attention_mask: Any,
        position_embeddings: tuple[Tensor, Tensor],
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

        `early_BSD` is the residual stream at the start of the layer's shortcut. If a layer with a shortcut gets None,
        the caller must add the result of `run_shortcut`.
        """
        attention = _Attention(self.input_layernorm, self.self_attn, self.post_attention_layernorm)
        mlp = self.mlp.shared_experts if self.shortcut else self.mlp
        if cache is None and self._is_causal(attention_mask, len(hidden_BSD)) and self._runs_in_blocks():
            rows = CausalRows(allows_cudnn=token_mask is None and is_avoiding_cudnn())
            if isinstance(mlp, FragmentMoeBlock):
                return _run_moe_blocks(
                    attention, mlp, hidden_BSD, position_embeddings, rows, token_mask, with_aux, count_load
                )
            hidden_BSD = _dense_layer(attention, mlp, hidden_BSD, position_embeddings, rows)
        else:
            hidden_BSD, normed_BSD = attention.run(
                hidden_BSD, position_embeddings, attention_mask, cache=cache, **kwargs
            )
            if isinstance(mlp, FragmentMoeBlock):
                mixed_BSD, aux_loss = mlp(normed_BSD, token_mask, with_aux, count_load)
                return hidden_BSD + mixed_BSD, aux_loss
            assert isinstance(mlp, nn.Module)
            hidden_BSD = hidden_BSD + mlp(normed_BSD)
        if early_BSD is None:
            return hidden_BSD, None
        routed_TL, aux_loss = self.run_shortcut(early_BSD, token_mask, with_aux, count_load)
        return self.add_shortcut(hidden_BSD, routed_TL), aux_loss

    def run_shortcut(
        self, early_BSD: Tensor, token_mask: Tensor | None, with_aux: bool, count_load: bool
    ) -> tuple[Tensor, Tensor | None]:
        """Return the routed experts' output for `add_shortcut`, and the auxiliary losses or None."""
        block = self.mlp
        assert isinstance(block, FragmentMoeBlock)
        if self._runs_in_blocks():
            preferences = block.gate.preferences(early_BSD.device)
            replayed_TK = block.gate.replayed_choice(early_BSD)
            normed_BSD, routing = _shortcut_router(
                block, early_BSD, token_mask, preferences, replayed_TK, with_aux
            )
        else:
            normed_BSD = block.shortcut_norm(early_BSD)
            routing = block.route(normed_BSD, token_mask, with_aux)
        if count_load:
            block.gate.count(routing.index_TK, token_mask)
        return block.run_experts(normed_BSD.flatten(0, 1), routing), routing.aux_loss

    def add_shortcut(self, hidden_BSD: Tensor, routed_TL: Tensor) -> Tensor:
        """Add the routed experts' output to the residual stream."""
        assert isinstance(self.mlp, FragmentMoeBlock)
        return hidden_BSD + self.mlp.widen(routed_TL).view_as(hidden_BSD)

    def _runs_in_blocks(self) -> bool:
        if not (is_compiling_regions() and self.allows_blocks and self.training and torch.is_grad_enabled()):
            return False
        reroutes = isinstance(self.mlp, FragmentMoeBlock) and self.mlp.gate.reroute is not None
        return not reroutes and _is_traceable(self)

    def _is_causal(self, attention_mask: Any, rows: int) -> bool:
        """Return whether attention needs neither a mask nor dropout."""
        has_whole_rows = isinstance(attention_mask, DocumentMask) and attention_mask.documents.are_rows(rows)
        return has_whole_rows and not self.self_attn.attention_dropout


def _run_moe_blocks(
    attention: _Attention,
    block: FragmentMoeBlock,
    hidden_BSD: Tensor,
    angles: tuple[Tensor, Tensor],
    rows: CausalRows,
    token_mask: Tensor | None,
    with_aux: bool,
    count_load: bool,
) -> tuple[Tensor, Tensor | None]:
    preferences = block.gate.preferences(hidden_BSD.device)
    replayed_TK = block.gate.replayed_choice(hidden_BSD)
    hidden_BSD, normed_BSD, routing = _before_dispatch(
        attention, block, hidden_BSD, angles, rows, token_mask, preferences, replayed_TK, with_aux
    )
    if count_load:
        block.gate.count(routing.index_TK, token_mask)
    shared = None if block.shared_experts is None else partial(_after_dispatch, block.shared_experts)
    return hidden_BSD + block.mix(normed_BSD, routing, shared), routing.aux_loss


def disable_blocks(model: nn.Module) -> None:
    """Make the layers of `model` produce their gradients in the order of eager mode. A block returns all at once."""
    for layer in model.modules():
        if isinstance(layer, FragmentMoeDecoderLayer):
            layer.allows_blocks = False


class _Attention(NamedTuple):
    """The modules that precede a layer's MLP or experts."""

    input_norm: FragmentMoeRMSNorm
    attention: FragmentMoeAttention
    output_norm: FragmentMoeRMSNorm

    def run(
        self, hidden_BSD: Tensor, angles: tuple[Tensor, Tensor], attention_mask: Any, **kwargs: Any
    ) -> tuple[Tensor, Tensor]:
        """Return the residual stream after attention, and the input of the MLP or the experts."""
        attended_BSD, _ = self.attention(
            hidden_states=self.input_norm(hidden_BSD),
            position_embeddings=angles,
            attention_mask=attention_mask,
            **kwargs,
        )
        hidden_BSD = hidden_BSD + attended_BSD
        return hidden_BSD, self.output_norm(hidden_BSD)


def _is_traceable(parent: nn.Module) -> bool:
    """Return whether nothing has replaced or hooked the modules inside `parent`, apart from the routed experts."""
    for name, child in parent._modules.items():
        if child is None or name == "experts":
            continue
        is_original = type(child) in _TRACEABLE or name == "act_fn"
        if not is_original or has_hooks(child) or not _is_traceable(child):
            return False
    return True


@region("dense layer", hidden_BSD=[0, 1], angles=[0, 1])
def _dense_layer(
    attention: _Attention,
    mlp: FragmentMoeMLP,
    hidden_BSD: Tensor,
    angles: tuple[Tensor, Tensor],
    rows: CausalRows,
) -> Tensor:
    hidden_BSD, normed_BSD = attention.run(hidden_BSD, angles, rows)
    output_BSD: Tensor = hidden_BSD + mlp(normed_BSD)
    return output_BSD


@region("attention and router", hidden_BSD=[0, 1], angles=[0, 1], token_mask=[0, 1], replayed_TK=[0])
def _before_dispatch(
    attention: _Attention,
    block: FragmentMoeBlock,
    hidden_BSD: Tensor,
    angles: tuple[Tensor, Tensor],
    rows: CausalRows,
    token_mask: Tensor | None,
    preferences: Preferences,
    replayed_TK: Tensor | None,
    with_aux: bool,
) -> tuple[Tensor, Tensor, Routing]:
    hidden_BSD, normed_BSD = attention.run(hidden_BSD, angles, rows)
    choice = block.gate.route(normed_BSD, preferences, replayed_TK)
    routing = block.prepare(normed_BSD, choice, token_mask, preferences.excluded_E, with_aux)
    return hidden_BSD, normed_BSD, routing


@region("shortcut router", early_BSD=[0, 1], token_mask=[0, 1], replayed_TK=[0])
def _shortcut_router(
    block: FragmentMoeBlock,
    early_BSD: Tensor,
    token_mask: Tensor | None,
    preferences: Preferences,
    replayed_TK: Tensor | None,
    with_aux: bool,
) -> tuple[Tensor, Routing]:
    normed_BSD = block.shortcut_norm(early_BSD)
    choice = block.gate.route(normed_BSD, preferences, replayed_TK)
    return normed_BSD, block.prepare(normed_BSD, choice, token_mask, preferences.excluded_E, with_aux)


@region("shared experts", normed_TD=[0])
def _after_dispatch(shared_experts: FragmentMoeMLP, normed_TD: Tensor) -> Tensor:
    output_TD: Tensor = shared_experts(normed_TD)
    return output_TD
