"""DeepSpeed's Triton grouped GEMM. It is for GPUs before Hopper, where torch runs one matmul per expert."""

from __future__ import annotations

import torch
from deepspeed.accelerator import get_accelerator
from deepspeed.ops import triton_ops

from moe_fragment.experts.kernels import grouped_mm

_MAX_ELEMENTS = 2**31 - 1
"""The Triton kernels compute most of their memory offsets in int32."""


def is_preferred() -> bool:
    """Return whether DeepSpeed recommends its Triton grouped GEMM over torch's on the current device."""
    return bool(get_accelerator().prefer_triton_grouped_mm())


def trial_error(device: torch.device, dtype: torch.dtype) -> str | None:
    """Run the Triton kernel on a small input. Return the error message if it fails, or None."""
    weight_EIO = torch.ones(1, 64, 64, device=device, dtype=dtype)
    try:
        triton_grouped_mm(weight_EIO[0], weight_EIO, torch.tensor([64], dtype=torch.int32, device=device))
    except Exception as error:  # the type depends on what is missing: Triton, a C compiler or a driver
        return str(error).strip().partition("\n")[0] or type(error).__name__
    return None


def triton_grouped_mm(x_PI: torch.Tensor, weight_EIO: torch.Tensor, ends_E: torch.Tensor) -> torch.Tensor:
    """Compute `grouped_mm` with the Triton kernel. Tensors that are too large for it use torch's kernel."""
    if max(weight_EIO.numel(), len(x_PI) * max(weight_EIO.shape[1:])) > _MAX_ELEMENTS:
        return grouped_mm(x_PI, weight_EIO, ends_E)
    transposed = not weight_EIO.is_contiguous()
    stored = weight_EIO.mT.contiguous() if transposed else weight_EIO
    return triton_ops.group_gemm_triton(x_PI.to(stored.dtype), stored, ends_E, trans_b=transposed)
