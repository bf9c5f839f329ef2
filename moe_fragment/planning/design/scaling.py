"""The length, batch size and learning rate of pre-training, from published scaling laws."""

from __future__ import annotations

import math

from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.shape import ModelShape

TOKENS_PER_PARAMETER = 20
"""Compute-optimal tokens per parameter of a dense model (arXiv:2203.15556). An MoE needs as many per active one."""
MIN_TOKENS_SHARE = 0.5
"""A run with less than this share of those tokens is too short for its model."""
MAX_EPOCHS = 4
"""Up to this many epochs are nearly as good as new text (arXiv:2305.16264)."""
SOURCE = "arXiv:2401.02954"
"""DeepSeek LLM, whose equation 1 gives the best batch size and learning rate for a number of FLOPs."""
_LOSS_EXPONENT = 0.36
"""The reducible loss falls with the parameters and with the tokens to about this power (arXiv:2404.10102)."""
_MIN_STEPS = 2000
_MAX_WARMUP_STEPS = 2000
_WARMUP_FRACTION = 0.05
_PUBLISHED_TOKENS_PER_PARAMETER = 1000
"""The assumed length of a published model's pre-training."""
_FINAL_RATE = 0.1
"""The usual ratio of the last learning rate of that pre-training to its peak."""


def optimal_tokens(shape: ModelShape) -> float:
    """Return the training tokens that make the best use of compute for a model of this size."""
    return TOKENS_PER_PARAMETER * count(shape).active_without_embedding


def equivalent_flops(shape: ModelShape, tokens: float) -> float:
    """Return the FLOPs with which a model of the best size reaches the loss of this one after `tokens`."""
    imbalance = math.cosh(_LOSS_EXPONENT / 2 * math.log(tokens / optimal_tokens(shape)))
    return float(6 * count(shape).active_without_embedding * tokens * imbalance ** (-2 / _LOSS_EXPONENT))


def batch_tokens(shape: ModelShape, sequence_length: int, tokens: float) -> float:
    """Return the tokens per step of a run on `tokens`. A run far below the law's range keeps enough steps."""
    return min(_best_batch(_flops(shape, sequence_length, tokens)), tokens / _MIN_STEPS)


def learning_rate(shape: ModelShape, sequence_length: int, tokens: float, tokens_per_step: float) -> float:
    """Return the peak learning rate of a new model.

    For a batch below the best size, the rate falls with the square root of the batch size (arXiv:2205.10287).
    """
    flops = _flops(shape, sequence_length, tokens)
    return float(0.3118 * flops**-0.125 * math.sqrt(min(1.0, tokens_per_step / _best_batch(flops))))


def continued_learning_rate(shape: ModelShape, sequence_length: int, tokens_per_step: float) -> float:
    """Return the peak rate of continued pre-training: the likely last one of pre-training (arXiv:2407.07263)."""
    tokens = _PUBLISHED_TOKENS_PER_PARAMETER * count(shape).active_without_embedding
    return _FINAL_RATE * learning_rate(shape, sequence_length, tokens, tokens_per_step)


def warmup_steps(steps: float) -> int:
    """Return the length of the warm-up."""
    return math.ceil(min(_MAX_WARMUP_STEPS, _WARMUP_FRACTION * steps))


def _best_batch(flops: float) -> float:
    return float(0.2920 * flops**0.3271)


def _flops(shape: ModelShape, sequence_length: int, tokens: float) -> float:
    """Return the FLOPs of a run as the law counts them: with attention, but without the embedding and the head."""
    counts = count(shape)
    in_layers = counts.active - counts.embedding - counts.head
    return tokens * (6 * in_layers + 12 * shape.num_layers * shape.hidden_size * sequence_length)
