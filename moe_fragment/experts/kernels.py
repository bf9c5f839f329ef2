"""Describes the kernel with which an experts module computes, and provides the default one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch

GroupedMatmul = Callable[[torch.Tensor, torch.Tensor, torch.Tensor], torch.Tensor]
"""A differentiable function with the arguments and result of `grouped_mm`."""


def grouped_mm(x_PI: torch.Tensor, weight_EIO: torch.Tensor, ends_E: torch.Tensor) -> torch.Tensor:
    """Multiply each token by its expert's weight matrix, using torch's kernel.

    `x_PI` is [tokens, input features], sorted by expert. `weight_EIO` is [experts, input features, output features].
    `ends_E` holds the cumulative token counts of the experts.
    """
    from transformers.integrations import moe

    if x_PI.dtype == torch.float64:  # torch's kernel has no fp64
        return torch.ops.transformers.grouped_mm_fallback(x_PI, weight_EIO, ends_E)
    return moe._grouped_mm(x_PI, weight_EIO, ends_E)


@dataclass(frozen=True)
class ExpertKernel:
    """The functions that compute a rank's experts. Assign an instance to an experts module's `expert_kernel`."""

    implementation: str | None = None
    """The transformers experts implementation for trainable experts. With None, they use `matmul`."""
    matmul: GroupedMatmul = grouped_mm
    """The grouped matmul for the experts and their LoRA adapters."""


def kernel_of(module: Any) -> ExpertKernel:
    """Return the kernel assigned to an experts module, or the default."""
    return getattr(module, "expert_kernel", None) or ExpertKernel()
