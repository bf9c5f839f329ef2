"""What a model's layers save and compute, as plain data. `moe_fragment.models.tracing` produces it.

Figures are per token. The types are named tuples because the planner hashes a model's shape in its inner loops.
"""

from __future__ import annotations

from typing import NamedTuple


class PerToken(NamedTuple):
    """A figure per token that may grow with the sequence length, as attention scores do."""

    base: float
    per_position: float = 0.0

    def at(self, length: int) -> float:
        """Return the figure for one token in a sequence of `length` tokens."""
        return max(0.0, self.base + self.per_position * length)


class LayerTrace(NamedTuple):
    """One forward and backward pass through a type of decoder layer, excluding its routed experts.

    The three peaks include `saved_bytes`. They are kept apart because the number of token-expert pairs on a rank
    depends on the expert placement.
    """

    layers: tuple[int, ...]
    """Indices of the decoder layers of this type."""
    input_bytes: float
    """Size of the hidden states that enter the layer, which activation checkpointing keeps."""
    saved_bytes: PerToken
    """Memory held between the forward and the backward pass."""
    peak_bytes: PerToken
    """Peak memory while the routed experts hold nothing."""
    peak_between_experts_bytes: PerToken
    """Peak memory between the experts' forward and backward pass."""
    peak_during_experts_bytes: PerToken
    """Memory held while the experts compute."""
    mixing_flops: PerToken
    """Forward FLOPs of matmuls between activations, as in recurrent layers and eager attention."""
    attention_width: int
    """Query size plus value size, summed over the heads of fused attention; 0 if the layer has none."""
    window: int | None
    """Keys that a query of fused attention sees at most; None: all earlier ones."""
    recomputable_bytes: float = 0.0
    """The part of `saved_bytes` that selective activation checkpointing recomputes instead."""

    def token_mixing_flops(self, length: int) -> float:
        """Return the forward FLOPs per token that involve no weights, in a sequence of `length` tokens."""
        if not length:
            return 0.0
        window = min(self.window or length, length)
        mean_keys = window - window**2 / (2 * length)
        return 2 * self.attention_width * mean_keys + self.mixing_flops.at(length)


class ExpertTrace(NamedTuple):
    """One forward and backward pass through the routed experts, per token-expert pair."""

    saved_bytes: float
    peak_bytes: float
    """Includes `saved_bytes`."""


class ModelTrace(NamedTuple):
    """The traces of all types of decoder layer in a model."""

    layer_types: tuple[LayerTrace, ...]
    experts: ExpertTrace | None
    """None for a dense model."""
    itemsize: int
    """Bytes per element of the compute dtype that was traced."""
    is_eager: bool
    """Whether the traced attention stores its score matrices."""
