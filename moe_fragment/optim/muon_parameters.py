"""Which parameters of a model are matrices that Muon moves as such, and how their numbers lie.

They are the weights of linear layers inside decoder layers, and of experts. Not among them: embeddings and the head,
whose rows belong to tokens; routers, whose rows are experts that compete; what has only one row or column; kernels of
convolutions. Gate and up projection, which many families store as one, are two matrices: they are one for speed only,
and a family that stores them apart has to train the same.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from moe_fragment.models.fragment import Fragmented, is_router, layer_index

_GATED = ("gate_up_proj", "input_linear")
"""Names of projections that are two in one."""


@dataclass(frozen=True)
class Matrices:
    """How the numbers of one canonical parameter are one or two matrices of the same shape."""

    shape: tuple[int, int, int]
    """Of all numbers."""
    count_dim: int
    """Dimension that tells the matrices apart."""

    def view(self, numbers: torch.Tensor) -> torch.Tensor:
        """The matrices [N, R, C] in flat numbers, which they share."""
        return numbers.view(self.shape).movedim(self.count_dim, 0)

    @property
    def numel(self) -> int:
        """Numbers in all."""
        return self.shape[0] * self.shape[1] * self.shape[2]


def matrices_of(model: nn.Module, fragmented: Fragmented) -> dict[str, Matrices]:
    """By name of the parameter; of stacked experts, those of each expert."""
    found = {}
    for name, module, weight in _linear(model):
        rows, columns = weight.shape
        if _is_inside(name) and min(rows, columns) > 1 and not is_router(name, fragmented.layers):
            found[name] = _split(rows, columns, gated=module.rpartition(".")[2] in _GATED)
    for name, layer, stack in fragmented.stacked():
        _, *shape = stack.shape
        if len(shape) == 2 and min(shape) > 1:
            found[name] = _split(*shape, gated=name.rpartition(".")[2] in _GATED, experts=layer.module)
    return found


def _linear(model: nn.Module) -> Iterator[tuple[str, str, Any]]:
    for name, module in model.named_modules():
        if isinstance(module, nn.Linear):
            yield f"{name}.weight", name, module.weight


def _is_inside(name: str) -> bool:
    try:
        layer_index(name)
    except ValueError:
        return False
    return True


def _split(rows: int, columns: int, *, gated: bool, experts: Any = None) -> Matrices:
    """One matrix, or the two of a gated projection: halves of its outputs, or every other one of them."""
    if not gated:
        return Matrices((1, rows, columns), 0)
    apart = getattr(experts, "is_concatenated", True)
    if getattr(experts, "is_transposed", False):  # outputs are columns
        return Matrices((rows, 2, columns // 2), 1) if apart else Matrices((rows, columns // 2, 2), 2)
    return Matrices((2, rows // 2, columns), 0) if apart else Matrices((rows // 2, 2, columns), 1)
