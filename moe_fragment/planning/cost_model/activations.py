"""Bytes of activations that a layer keeps for its backward, per token and per expert row.

Counted as Korthikanti et al. do (arXiv:2205.05198, section 4.1: 34 s b h and 5 a s^2 b per layer), but for what these
models are: RMS norms that compute in fp32, grouped queries, gated feed-forward blocks, no dropout, and attention that
keeps no scores (FlashAttention, torch's SDPA), so that nothing grows with the square of the sequence.
"""

from __future__ import annotations

from typing import Literal

from moe_fragment.planning.shape import ModelShape

ITEM_BYTES: dict[Literal["bf16", "fp16", "fp32"], int] = {"bf16": 2, "fp16": 2, "fp32": 4}
"""Bytes of a number while computing."""


def _norm(width: int, item: int) -> float:
    """An RMS norm keeps its input in fp32, the normed vector, and what it hands to the next product."""
    return width * (4 + 2 * item)


def attention_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per token: queries, keys, values, the result, one fp32 number per head, and what norms in between keep."""
    if shape.attention == "mla":
        queries = shape.num_heads * (shape.qk_nope + shape.qk_rope)
        values = shape.num_heads * shape.v_head_dim
        norms = _norm(shape.kv_lora_rank, item) + (
            _norm(shape.q_lora_rank, item) if shape.q_lora_rank else 0.0
        )
        return item * (2 * queries + 2 * values) + 4 * shape.num_heads + norms
    queries, keys = shape.num_heads * shape.head_width, shape.num_kv_heads * shape.head_width
    norms = (4 + item) * (queries + keys) if shape.qk_norm != "none" else 0.0
    return item * (2 * queries + 2 * keys) + 4 * shape.num_heads + norms


def dense_layer_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per token of a layer without experts: norms, attention, and of the gated block gate, up, their activation
    and product.

    Args:
        item: bytes of a number.
    """
    return (
        shape.norms_per_layer * _norm(shape.hidden_size, item)
        + attention_bytes(shape, item)
        + item * 4 * (shape.intermediate_size or 0)
    )


def sparse_layer_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per token of a layer with experts, apart from rows: norms, attention, router (fp32 logits and scores;
    weight and id of each choice), shared experts."""
    router = 8 * shape.num_experts + 12 * shape.top_k
    return (
        shape.norms_per_layer * _norm(shape.hidden_size, item)
        + attention_bytes(shape, item)
        + router
        + item * 4 * shape.shared_intermediate_size
    )


def row_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per (token, expert) row: the gathered vector, gate, up, activation, product, and the answer before it is
    weighted."""
    return item * (2 * shape.hidden_size + 4 * (shape.moe_intermediate_size or 0))


def delayed_wgrad_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per row that its weights' gradients need: the gathered vector, the product, and the gradients of gate, up
    and answer."""
    return item * (2 * shape.hidden_size + 3 * (shape.moe_intermediate_size or 0))


def checkpointed_bytes(shape: ModelShape, item: int) -> float:
    """Bytes per token of a checkpointed layer: its input, and the choices that the recompute replays."""
    return item * shape.hidden_size + 8 * shape.top_k
