"""Forward pass of frozen routed experts, with or without LoRA adapters.

peft's `target_parameters` computes `W + B @ A` for every expert in each forward, and a full weight gradient in each
backward. Here an adapter is applied to the tokens instead, `x @ W.T + (x @ A.T) @ B.T`, so no tensor of the size of `W`
is allocated. Frozen weights may be stored in a narrower dtype than the tokens. Trainable experts also take this path if
their kernel is not one of transformers.

Shape symbols in this module: P token-expert pairs, E experts, D model width, I input features, O output features, R
adapter rank.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any

import torch
import torch.nn.functional as F

from moe_fragment.experts.kernels import GroupedMatmul, kernel_of
from moe_fragment.experts.quantized_weight import QuantizedWeight

PROJECTIONS = ("gate_up_proj", "up_proj", "down_proj")
"""Attribute names of the fused weights of a transformers experts module."""
_RANK_ALIGNMENT = 8
"""The LoRA rank is padded to a multiple of this, because grouped matmul needs 16-byte-aligned strides."""


def factor_names(projection: str) -> tuple[str, str]:
    """Return the parameter names of a projection's LoRA factors, A [experts, r, in] and B [experts, out, r]."""
    return f"{projection}_lora_A", f"{projection}_lora_B"


def has_frozen_weights(module: Any) -> bool:
    """Return whether an experts module has a frozen projection or LoRA adapters."""
    up = module.gate_up_proj if module.has_gate else module.up_proj
    return hasattr(module, "lora_scaling") or not (up.requires_grad and module.down_proj.requires_grad)


def frozen_experts_forward(module: Any, hidden_PD: torch.Tensor, slots_P: torch.Tensor) -> torch.Tensor:
    """Apply one expert to each token in `hidden_PD`, without multiplying by the router weights.

    `slots_P` gives the index of each token's expert in `module` and must be sorted. The output has the same shape as
    `hidden_PD`: [tokens, hidden size].
    """
    slots_E = torch.arange(module.num_experts, device=slots_P.device)
    ends_E = torch.searchsorted(slots_P, slots_E, right=True, out_int32=True)
    kernel = kernel_of(module).matmul

    def project(x_PI: torch.Tensor, name: str) -> torch.Tensor:
        weight = getattr(module, name)
        if weight.requires_grad:
            y_PO = kernel(x_PI, weight if module.is_transposed else weight.mT, ends_E)
        else:
            y_PO = _FrozenLinear.apply(x_PI, weight, ends_E, module.is_transposed, kernel)
        if (scaling := getattr(module, "lora_scaling", {}).get(name)) is not None:
            a_ERI, b_EOR = (getattr(module, factor) for factor in factor_names(name))
            if padding := -a_ERI.shape[1] % _RANK_ALIGNMENT:
                a_ERI, b_EOR = F.pad(a_ERI, (0, 0, 0, padding)), F.pad(b_EOR, (0, padding))
            y_PO = y_PO + kernel(kernel(x_PI, a_ERI.mT, ends_E) * scaling, b_EOR.mT, ends_E)
        return y_PO + getattr(module, f"{name}_bias")[slots_P] if module.has_bias else y_PO

    if module.has_gate:
        return project(module._apply_gate(project(hidden_PD, "gate_up_proj")), "down_proj")
    return project(module.act_fn(project(hidden_PD, "up_proj")), "down_proj")


def _frozen_mm(
    x_PI: torch.Tensor,
    weight: torch.Tensor | QuantizedWeight,
    ends_E: torch.Tensor,
    kernel: GroupedMatmul,
    *,
    transpose: bool,
) -> torch.Tensor:
    """Multiply each token by its expert's frozen weight matrix, outside of autograd.

    `x_PI` is [tokens, input features], sorted by expert. `ends_E` holds the cumulative token counts of the experts. If
    `transpose` is true, each weight matrix is transposed first. The computation uses the dtype of `x_PI`.
    """
    if isinstance(weight, QuantizedWeight):
        return weight.matmul(x_PI, ends_E, kernel, transpose=transpose)
    weight_EIO = weight.mT if transpose else weight
    if weight_EIO.dtype == x_PI.dtype or not x_PI.is_cpu:
        return kernel(x_PI, weight_EIO.to(x_PI.dtype), ends_E)
    # One expert at a time, so that the upcast weight is still in the cache when it is multiplied.
    y_PO = x_PI.new_empty(len(x_PI), weight_EIO.shape[2])
    scratch_IO = torch.empty_like(weight_EIO[0], dtype=x_PI.dtype)
    for weight_IO, (start, end) in zip(weight_EIO, pairwise([0, *ends_E.tolist()]), strict=True):
        if start < end:
            torch.mm(x_PI[start:end], scratch_IO.copy_(weight_IO), out=y_PO[start:end])
    return y_PO


class _FrozenLinear(torch.autograd.Function):
    """Grouped matmul with a frozen weight.

    The parameter itself is saved for backward, because a copy or view would keep ZeRO-3 from freeing the full weight.
    """

    @staticmethod
    def forward(
        ctx: Any,
        x_PI: torch.Tensor,
        weight: torch.Tensor | QuantizedWeight,
        ends_E: torch.Tensor,
        is_transposed: bool,
        kernel: GroupedMatmul,
    ) -> torch.Tensor:
        ctx.weight, ctx.ends_E, ctx.is_transposed, ctx.kernel = weight, ends_E, is_transposed, kernel
        return _frozen_mm(x_PI, weight, ends_E, kernel, transpose=not is_transposed)

    @staticmethod
    def backward(ctx: Any, grad_PO: torch.Tensor) -> Any:
        return (
            _frozen_mm(grad_PO.contiguous(), ctx.weight, ctx.ends_E, ctx.kernel, transpose=ctx.is_transposed),
            None,
            None,
            None,
            None,
        )
