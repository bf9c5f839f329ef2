"""Select the parameters that Muon updates, and describe how to view them as matrices.

Muon updates the experts and the linear weights inside decoder layers. It skips embeddings and the head (whose rows are
tokens), routers (whose rows are competing experts), weights with a single row or column, and convolutions. A fused gate
and up projection counts as two matrices, so that fused and unfused models train identically.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from moe_fragment.models.fragmented import Fragmented
from moe_fragment.models.moe_layers import is_router, layer_index

_GATED = ("gate_up_proj", "input_linear")
"""Names of the parameters and modules that fuse a gate and an up projection."""


@dataclass(frozen=True)
class MatrixLayout:
    """Describes how to view a flattened parameter as one matrix, or as two for a fused gate and up projection."""

    shape: tuple[int, int, int]
    """The 3-D shape in which the parameter's elements are stored."""
    count_dim: int
    """The dimension of `shape` that indexes the matrices."""

    def view(self, values: torch.Tensor) -> torch.Tensor:
        """View the values of one or more such parameters as [parameters, matrices, rows, columns]."""
        return values.view(-1, *self.shape).movedim(1 + self.count_dim, 1)

    @property
    def numel(self) -> int:
        """The total number of elements in the matrices."""
        return self.shape[0] * self.shape[1] * self.shape[2]


def find_muon_matrices(model: nn.Module, fragmented: Fragmented) -> dict[str, MatrixLayout]:
    """Find the parameters that Muon updates, and return their matrix layouts by parameter name.

    A layout says how to reshape the parameter into the matrices that Muon orthogonalizes. If a parameter stacks several
    experts, its layout describes one expert. Call this before ZeRO-3 partitions the parameters.
    """
    layouts = {}
    for name, module, weight in _linear_weights(model):
        rows, columns = weight.shape
        if _is_in_decoder_layer(name) and min(rows, columns) > 1 and not is_router(name, fragmented.layers):
            layouts[name] = _split(rows, columns, gated=module.rpartition(".")[2] in _GATED)
    for name, layer, stack in fragmented.stacked():
        _, *shape = stack.shape
        if len(shape) == 2 and min(shape) > 1:
            layouts[name] = _split(*shape, gated=name.rpartition(".")[2] in _GATED, experts=layer.module)
    return layouts


def _linear_weights(model: nn.Module) -> Iterator[tuple[str, str, Any]]:
    for name, module in model.named_modules():
        if isinstance(module, nn.Linear):
            yield f"{name}.weight", name, module.weight


def _is_in_decoder_layer(name: str) -> bool:
    try:
        layer_index(name)
    except ValueError:
        return False
    return True


def _split(rows: int, columns: int, *, gated: bool, experts: Any = None) -> MatrixLayout:
    """Describe a weight as one matrix or, if it fuses the gate and up projections (`gated`), as two.

    The `experts` module tells whether the outputs of the two projections are concatenated or interleaved.
    """
    if not gated:
        return MatrixLayout((1, rows, columns), 0)
    concatenated = getattr(experts, "is_concatenated", True)
    if getattr(experts, "is_transposed", False):  # outputs are columns
        return (
            MatrixLayout((rows, 2, columns // 2), 1)
            if concatenated
            else MatrixLayout((rows, columns // 2, 2), 2)
        )
    return (
        MatrixLayout((2, rows // 2, columns), 0) if concatenated else MatrixLayout((rows // 2, 2, columns), 1)
    )
