"""The grouped matmuls with which a rank's experts compute, and torch's kernel for them. None is differentiable.

Rows are sorted by expert, and `ends_E` holds the experts' cumulative row counts.

Shape suffixes: P rows, E experts, I input features, O output features, L and R features of a left and a right operand.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

GroupedMatmul = Callable[[Tensor, Tensor, Tensor], Tensor]
"""A function with the arguments and result of `grouped_mm`."""
WeightGradient = Callable[[Tensor, Tensor, Tensor, Tensor | None], Tensor]
"""A function with the arguments and result of `weight_gradient`."""
PieceMatmul = Callable[[Tensor, Tensor, Tensor, Tensor, int], None]
"""A function `(y_PO, x_PI, weight_EIO, ends_E, first)` that computes a part of `grouped_mm` in place.

`weight_EIO` holds the matrices of consecutive experts from `first` on, and `ends_E` covers all experts. The function
reads and writes only the rows of those experts, and does not wait for the device.
"""
_SMALLEST_LOOPED_MATRIX = 2**15
"""For fewer elements, a further pass over a gradient takes a CPU less time than an iteration in Python."""


def grouped_mm(x_PI: Tensor, weight_EIO: Tensor, ends_E: Tensor) -> Tensor:
    """Multiply each row by its expert's matrix, in the dtype of the matrices."""
    from transformers.integrations import moe

    if x_PI.dtype == torch.float64:  # torch's kernel has no fp64
        return torch.ops.transformers.grouped_mm_fallback(x_PI, weight_EIO, ends_E)
    return moe._grouped_mm(x_PI, weight_EIO, ends_E)


def weight_gradient(left_PL: Tensor, right_PR: Tensor, ends_E: Tensor, total_ELR: Tensor | None) -> Tensor:
    """Return `left.T @ right` over each expert's rows, [E, L, R]. If `total_ELR` is given, add to it in place."""
    if _has_kernel(left_PL) and not _prefers_loop(left_PL, total_ELR):
        gradient_ELR = torch._grouped_mm(left_PL.T, right_PR, offs=ends_E)
        return gradient_ELR if total_ELR is None else total_ELR.add_(gradient_ELR)
    if total_ELR is None:
        total_ELR = left_PL.new_zeros(len(ends_E), left_PL.shape[1], right_PR.shape[1])
    for expert, (start, end) in enumerate(pairwise([0, *ends_E.tolist()])):
        if start == end:
            continue
        if total_ELR.dtype == left_PL.dtype:
            total_ELR[expert].addmm_(left_PL[start:end].T, right_PR[start:end])
        else:
            total_ELR[expert].add_(left_PL[start:end].T @ right_PR[start:end])
    return total_ELR


def _prefers_loop(operand: Tensor, total_ELR: Tensor | None) -> bool:
    """On a CPU, torch's kernel also loops over the experts, but cannot add to its result."""
    if total_ELR is None or not total_ELR.is_cpu or total_ELR.dtype != operand.dtype:
        return False
    return total_ELR.shape[1:].numel() >= _SMALLEST_LOOPED_MATRIX


def _has_kernel(operand: Tensor) -> bool:
    is_before_ampere = operand.is_cuda and torch.cuda.get_device_capability(operand.device) < (8, 0)
    return operand.dtype != torch.float64 and not is_before_ampere


@dataclass(frozen=True)
class MatmulKernel:
    """One implementation of the grouped matmuls."""

    matmul: GroupedMatmul = grouped_mm
    weight_gradient: WeightGradient = weight_gradient
    matmul_into: PieceMatmul | None = None
    """Multiplies quantized experts that are dequantized in several pieces. torch has no such kernel."""
    source: str = __name__
    """The module whose `grouped_mm` is `matmul`. A graph names it, and thus stays valid in the compiler's cache."""

    @property
    def is_traceable(self) -> bool:
        """Whether a compiled graph can contain `apply`."""
        return sys.modules[self.source].grouped_mm is self.matmul

    def apply(self, x_PI: Tensor, weight_EIO: Tensor, ends_E: Tensor) -> Tensor:
        """Call `matmul`. To the compiler, this is one opaque operator."""
        if torch.compiler.is_dynamo_compiling():
            return torch.ops.moe_fragment.grouped_mm(x_PI, weight_EIO, ends_E, self.source)
        return self.matmul(x_PI, weight_EIO, ends_E)


# torch's own operator can be compiled only in bf16.
_LIBRARY = torch.library.Library("moe_fragment", "FRAGMENT")
_LIBRARY.define("grouped_mm(Tensor x, Tensor weight, Tensor ends, str source) -> Tensor")


def _run_operator(x_PI: Tensor, weight_EIO: Tensor, ends_E: Tensor, source: str) -> Tensor:
    y_PO: Tensor = sys.modules[source].grouped_mm(x_PI, weight_EIO, ends_E)
    return y_PO.contiguous()


def _describe_operator(x_PI: Tensor, weight_EIO: Tensor, _ends_E: Tensor, _source: str) -> Tensor:
    return weight_EIO.new_empty(x_PI.shape[0], weight_EIO.shape[2])


_LIBRARY.impl("grouped_mm", _run_operator, "CompositeExplicitAutograd")
torch.library.register_fake("moe_fragment::grouped_mm", _describe_operator, lib=_LIBRARY)
