"""Counts the model FLOPs of training on one token, from a model's configuration alone.

This follows PaLM (arXiv:2204.02311, appendix B), with attention limited to the keys that a query sees. A matrix element
costs 6 FLOPs, or 4 if it is frozen. Adapters, recomputation and the optimizer are not counted.
"""

from __future__ import annotations

from typing import Any


def flops_per_token(config: Any, sequence_length: int, *, is_frozen: bool) -> float:
    """Return the FLOPs of the forward and backward pass of FragmentMoe, Qwen3-MoE or gpt-oss."""
    layers = config.num_hidden_layers
    moe_layers = len(getattr(config, "moe_layers", range(layers)))
    projections = 2 * (config.num_attention_heads + config.num_key_value_heads) * config.head_dim
    elements = config.hidden_size * (layers * projections + config.vocab_size)
    elements += (layers - moe_layers) * 3 * config.hidden_size * config.intermediate_size
    elements += moe_layers * _moe_elements(config)
    kinds = getattr(config, "layer_types", None) or ["full_attention"] * layers
    windows = [config.sliding_window if kind == "sliding_attention" else sequence_length for kind in kinds]
    keys = sum(_mean_keys(min(window, sequence_length), sequence_length) for window in windows)
    return (4 if is_frozen else 6) * elements + 12 * config.num_attention_heads * config.head_dim * keys


def _moe_elements(config: Any) -> int:
    """Return the matrix elements that a token uses in the router and the experts of one layer."""
    width = config.hidden_size
    inner = getattr(config, "moe_intermediate_size", config.intermediate_size)
    latent = getattr(config, "moe_latent_size", None)
    routed = config.num_experts_per_tok * 3 * (latent or width) * inner
    shared = getattr(config, "num_shared_experts", 0) * 3 * width * inner
    return width * config.num_local_experts + routed + shared + 2 * width * (latent or 0)


def _mean_keys(window: int, sequence_length: int) -> float:
    return window - window**2 / (2 * sequence_length)
