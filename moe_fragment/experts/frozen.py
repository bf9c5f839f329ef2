"""The weights of frozen routed experts, which may be quantized or stored in a narrower dtype than the tokens.

Shape symbols in this module: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import pairwise
from typing import Any

import torch

from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.quantized_weight import QuantizedWeight

PROJECTIONS = ("gate_up_proj", "up_proj", "down_proj")
"""Attribute names of the fused weights of a transformers experts module."""
_ROW_PADDING = 16
"""Unused elements after each row of an upcast weight. Rows that are a power of two apart compete for a CPU's cache."""


def factor_names(projection: str) -> tuple[str, str]:
    """Return the parameter names of a projection's LoRA factors, A [experts, r, in] and B [experts, out, r]."""
    return f"{projection}_lora_A", f"{projection}_lora_B"


def has_frozen_weights(module: Any) -> bool:
    """Return whether an experts module has a frozen projection or LoRA adapters."""
    up = module.gate_up_proj if module.has_gate else module.up_proj
    return hasattr(module, "lora_scaling") or not (up.requires_grad and module.down_proj.requires_grad)


def select_experts[Stack: (torch.Tensor, QuantizedWeight)](stack: Stack, experts: slice | None) -> Stack:
    """Return a view of some experts' weights. None selects all experts."""
    if experts is None:
        return stack
    if isinstance(stack, QuantizedWeight):
        return replace(stack, payloads=stack.payloads[experts])
    return stack[experts]


def frozen_mm(
    x_PI: torch.Tensor,
    weight: torch.Tensor | QuantizedWeight,
    ends_E: torch.Tensor,
    kernel: MatmulKernel,
    *,
    transpose: bool,
) -> torch.Tensor:
    """Multiply each token by its expert's frozen weight matrix, outside of autograd.

    `x_PI` is [tokens, input features], sorted by expert. `ends_E` holds the cumulative token counts of the experts. If
    `transpose` is true, each weight matrix is transposed first. The computation uses the dtype of `x_PI`.
    """
    if isinstance(weight, QuantizedWeight):
        return weight.matmul(x_PI, ends_E, kernel.matmul, transpose=transpose, matmul_into=kernel.matmul_into)
    weight_EIO = weight.mT if transpose else weight
    if weight_EIO.dtype == x_PI.dtype or not x_PI.is_cpu:
        return kernel.apply(x_PI, weight_EIO.to(x_PI.dtype), ends_E)
    # One expert at a time, so that the upcast weight is still in the cache when it is multiplied.
    y_PO = x_PI.new_empty(len(x_PI), weight_EIO.shape[2])
    _, rows, columns = weight.shape
    scratch = x_PI.new_empty(rows, columns + _ROW_PADDING)[:, :columns]
    scratch_IO = scratch.mT if transpose else scratch
    for weight_IO, (start, end) in zip(weight_EIO, pairwise([0, *ends_E.tolist()]), strict=True):
        if start < end:
            torch.mm(x_PI[start:end], scratch_IO.copy_(weight_IO), out=y_PO[start:end])
    return y_PO
