"""Estimates the activation memory that a layer saves for its backward pass.

The formulas are adapted from Korthikanti et al. (arXiv:2205.05198, section 4.1). They assume fp32 RMSNorm,
grouped-query attention, gated feed-forward blocks and no dropout. Only eager attention saves a score matrix. They
describe models from the catalogue; a model that transformers can build is traced instead (see `layer_types`).

In all functions, `itemsize` is the number of bytes per element.
"""

from __future__ import annotations

from typing import Literal

from moe_fragment.planning.shape import ModelShape

ITEM_BYTES: dict[Literal["bf16", "fp16", "fp32"], int] = {"bf16": 2, "fp16": 2, "fp32": 4}
"""Bytes per element of each compute dtype."""


def _norm(width: int, itemsize: int) -> float:
    """Return the bytes per token that RMSNorm saves: its fp32 input, the normalized vector and its output."""
    return width * (4 + 2 * itemsize)


def attention_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the bytes per token that attention saves for backward.

    These are Q, K, V, the output, one fp32 softmax statistic per head, and the activations of norms inside attention.
    """
    if shape.attention == "mla":
        queries = shape.num_heads * (shape.qk_nope + shape.qk_rope)
        values = shape.num_heads * shape.v_head_dim
        norms = _norm(shape.kv_lora_rank, itemsize) + (
            _norm(shape.q_lora_rank, itemsize) if shape.q_lora_rank else 0.0
        )
        # The kernel pads V and its output to the head size of Q. The output projection then saves an unpadded copy.
        unpadded = values if values < queries else 0
        return itemsize * (4 * max(queries, values) + unpadded) + 4 * shape.num_heads + norms
    queries, keys = shape.num_heads * shape.head_width, shape.num_kv_heads * shape.head_width
    norms = (4 + itemsize) * (queries + keys) if shape.qk_norm != "none" else 0.0
    return itemsize * (2 * queries + 2 * keys) + 4 * shape.num_heads + norms


def score_bytes(shape: ModelShape, sequence_length: int, itemsize: int) -> float:
    """Return the bytes per token of the probabilities that eager attention saves, in fp32 and the compute dtype."""
    return shape.num_heads * sequence_length * (4 if itemsize == 4 else 4 + itemsize)


def _common_bytes(shape: ModelShape, itemsize: int) -> float:
    return shape.norms_per_layer * _norm(shape.hidden_size, itemsize) + attention_bytes(shape, itemsize)


def dense_layer_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the activation bytes per token of a dense layer.

    The total covers the norms, attention and the feed-forward block. Each norm saves `4 + 2 * itemsize` bytes per
    hidden channel. The feed-forward block saves four vectors of its intermediate size: the gate projection, the up
    projection, the activation and the gated product.
    """
    return _common_bytes(shape, itemsize) + itemsize * 4 * (shape.intermediate_size or 0)


def sparse_layer_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the activation bytes per token of an MoE layer, excluding routed experts.

    The sum covers norms, attention, shared experts and the router (8 bytes per expert and 12 per selected expert).
    """
    return (
        _common_bytes(shape, itemsize) + _router_bytes(shape) + itemsize * 4 * shape.shared_intermediate_size
    )


def recomputable_bytes(shape: ModelShape, itemsize: int, *, sparse: bool) -> float:
    """Return a layer's activation bytes per token that selective checkpointing recomputes instead of saving them.

    These are the fp32 vector of every norm, and the activation of the dense MLP or of the shared experts.
    """
    in_attention = 0
    if shape.attention == "mla":
        in_attention = shape.kv_lora_rank + (shape.q_lora_rank or 0)
    elif shape.qk_norm != "none":
        in_attention = (shape.num_heads + shape.num_kv_heads) * shape.head_width
    inner = shape.shared_intermediate_size if sparse else shape.intermediate_size or 0
    return unsplit_recomputable_bytes(shape) + 4 * in_attention + itemsize * inner


def unsplit_recomputable_bytes(shape: ModelShape) -> float:
    """Return the part of `recomputable_bytes` that tensor parallelism does not split."""
    return 4 * shape.norms_per_layer * shape.hidden_size


def unsplit_bytes(shape: ModelShape, itemsize: int, *, sparse: bool) -> float:
    """Return a layer's activation bytes per token that tensor parallelism does not split: norms and the router."""
    return shape.norms_per_layer * _norm(shape.hidden_size, itemsize) + sparse * _router_bytes(shape)


def _router_bytes(shape: ModelShape) -> int:
    return 8 * shape.num_experts + 12 * shape.top_k


def row_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the activation bytes that one expert saves for one token.

    These are the outputs of the gate and up projections, and three int64 indices. Backward recomputes the rest.
    """
    return itemsize * shape.expert_up_width + 3 * 8


def row_traffic_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the activation bytes that one expert writes for one token, saved or not. They determine compute time.

    The input and the output have the expert's width. Four more vectors have its intermediate size: the gate projection,
    the up projection, the activation and the gated product. An expert without a gate has two of them.
    """
    return itemsize * 2 * (shape.expert_width + shape.expert_up_width)


def row_workspace_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the peak temporary bytes of one expert's backward pass for one token, with or without LoRA.

    The down projection holds its output gradient and five vectors of the intermediate size. The gate and up projections
    hold their output gradients and two vectors of the expert's width.
    """
    inner = shape.moe_intermediate_size or 0
    return itemsize * max(shape.expert_width + 5 * inner, 2 * shape.expert_width + shape.expert_up_width)


def delayed_wgrad_bytes(shape: ModelShape, itemsize: int) -> float:
    """Return the bytes per token that an expert must keep to compute its weight gradients later.

    The backward pass can postpone the experts' weight gradients. The inputs and output gradients of the expert's
    projections then stay in memory. These are two vectors of the expert's width and three of the intermediate size.
    """
    return itemsize * (2 * shape.expert_width + shape.expert_up_width + (shape.moe_intermediate_size or 0))
