"""Which experts the tokens of one text chose, as plain numbers that need no model to be looked at.

Legend: L MoE layers, T tokens, K experts per token.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


class RoutingError(ValueError):
    """A text that cannot be routed; the message is one sentence."""


@dataclass(frozen=True, kw_only=True)
class RoutedText:
    """What a model's routers made of a text."""

    tokens: tuple[str, ...]
    """[T] as text. One that is only a part of a character is that character with the number of the part: `é₁`, `é₂`."""
    layers: tuple[int, ...]
    """[L] decoder layers that have experts, ascending."""
    num_experts: int
    """Experts in each of these layers."""
    ids_LTK: npt.NDArray[np.int64]
    """Ids of the chosen experts, the one with the largest weight first."""
    weights_LTK: npt.NDArray[np.float64]
    """Their routing weights, as the model multiplies them into the experts' outputs."""
    left_out: int = 0
    """Tokens at the end of the text that the model's context has no room for."""

    def __post_init__(self) -> None:
        shape = (len(self.layers), len(self.tokens), self.ids_LTK.shape[-1])
        for name in ("ids_LTK", "weights_LTK"):
            if getattr(self, name).shape != shape:
                raise ValueError(f"{name}: expected shape {shape}, got {getattr(self, name).shape}")
