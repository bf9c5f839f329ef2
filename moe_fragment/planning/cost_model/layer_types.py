"""The activations and token-mixing FLOPs of a model's dense and MoE layers, per token.

A shape that was read from a model has a trace of each type of layer. Other shapes use the formulas in `activations`.
A trace in a narrower dtype than the job's is scaled by the ratio of their element sizes. That is an upper bound,
because some activations are fp32 in any case.
"""

from __future__ import annotations

import functools
from typing import NamedTuple

from moe_fragment.planning.cost_model import activations
from moe_fragment.planning.cost_model.parameters import attention_flops_per_token
from moe_fragment.planning.shape import ModelShape
from moe_fragment.planning.traces import LayerTrace, ModelTrace


class MeanLayer(NamedTuple):
    """Averages over a model's dense layers or over its MoE layers, without routed experts."""

    saved_bytes: float
    mixing_flops: float
    """Forward FLOPs that involve no weights: those of attention and recurrence."""
    recomputable_bytes: float
    """The part of `saved_bytes` that selective activation checkpointing recomputes instead."""


@functools.lru_cache(maxsize=256)
def mean_layer(shape: ModelShape, length: int, itemsize: int, *, has_experts: bool) -> MeanLayer:
    """Return the figures per token of an average dense or MoE layer, in sequences of `length` tokens."""
    if shape.traced is None:
        saved_bytes = activations.sparse_layer_bytes if has_experts else activations.dense_layer_bytes
        flops = attention_flops_per_token(shape, length) / 3 / shape.num_layers
        recomputable = activations.recomputable_bytes(shape, itemsize, sparse=has_experts)
        return MeanLayer(saved_bytes(shape, itemsize), flops, recomputable)
    traces = traces_of(shape, has_experts=has_experts)
    layers = sum(len(trace.layers) for trace in traces) or 1
    total_bytes = sum(len(trace.layers) * trace.saved_bytes.at(length) for trace in traces)
    total_flops = sum(len(trace.layers) * trace.token_mixing_flops(length) for trace in traces)
    recomputable = sum(len(trace.layers) * trace.recomputable_bytes for trace in traces)
    factor = dtype_factor(shape.traced, itemsize)
    return MeanLayer(factor * total_bytes / layers, total_flops / layers, factor * recomputable / layers)


def traces_of(shape: ModelShape, *, has_experts: bool) -> list[LayerTrace]:
    """Return the traces of a shape's MoE layers, or of its dense layers."""
    traces = shape.traced.layer_types if shape.traced else ()
    return [trace for trace in traces if (trace.layers[0] in shape.moe_layers) == has_experts]


def dtype_factor(trace: ModelTrace, itemsize: int) -> float:
    """Return the factor on traced bytes for a compute dtype with `itemsize` bytes per element."""
    return max(1.0, itemsize / trace.itemsize)
