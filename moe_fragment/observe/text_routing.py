"""The routing decisions for one text, stored as arrays so that they can be displayed without the model.

Shape symbols in this module: L MoE layers, T tokens, K experts per token.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt


class RoutingError(ValueError):
    """Raised when a text cannot be passed through the model to record its routing."""


@dataclass(frozen=True, kw_only=True)
class RoutedText:
    """The experts and routing weights that a model selected for each token of a text."""

    tokens: tuple[str, ...]
    """[T] display strings. Tokens that are parts of one character carry a subscript index: `é₁`, `é₂`."""
    layers: tuple[int, ...]
    """[L] decoder layers that have experts, ascending."""
    num_experts: int
    """Number of experts per MoE layer."""
    ids_LTK: npt.NDArray[np.int64]
    """Ids of the chosen experts, the one with the largest weight first."""
    weights_LTK: npt.NDArray[np.float64]
    """Routing weights by which the model multiplies the outputs of the selected experts."""
    left_out: int = 0
    """Number of trailing tokens that were truncated to fit the model's context."""

    def __post_init__(self) -> None:
        shape = (len(self.layers), len(self.tokens), self.ids_LTK.shape[-1])
        for name in ("ids_LTK", "weights_LTK"):
            if getattr(self, name).shape != shape:
                raise ValueError(f"{name}: expected shape {shape}, got {getattr(self, name).shape}")
