"""Checks the grouped matmul that `experts.kernel: auto` selects: its results, and that it never waits for the GPU.

Shape suffixes: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch

from moe_fragment.backends.gpu_kernel import choose_gpu_kernel, linear_products, load_triton_kernel
from moe_fragment.experts.grouped_matmul import MatmulKernel, grouped_mm
from moe_fragment.selftest.worker.comparison import (
    Errors,
    UnavailableError,
    relative_error,
    supported_precisions,
)

_COUNTS = (0, 300, 1, 0, 700, 151)
"""The rows of each expert."""
_SHAPES = {"weights": (720, 400), "LoRA factor A": (720, 8), "LoRA factor B": (8, 400)}


def selected_kernel(device: torch.device, dtype: torch.dtype) -> MatmulKernel:
    """Return the kernel that `experts.kernel: auto` selects for experts in `dtype`."""
    return choose_gpu_kernel([], device, dtype)[0] if device.type == "cuda" else MatmulKernel()


def selected_matmul_errors(device: torch.device) -> Errors:
    """Yield the errors of the matmul and its gradients. Their names say which kernel ran."""
    if device.type == "cuda" and (
        torch.version.hip is not None or torch.cuda.get_device_capability() < (8, 0)
    ):
        raise UnavailableError("needs an NVIDIA GPU of the Ampere generation or later")
    precisions = supported_precisions()
    dtype, tolerance = precisions.get("bf16", precisions["fp32"])
    kernel = selected_kernel(device, dtype)
    if device.type == "cuda" and kernel.matmul_into is None:  # every such GPU needs Triton for some experts
        raise RuntimeError(load_triton_kernel(device, dtype))
    name = "torch" if kernel.matmul is grouped_mm else "Triton"
    for case, shape in _SHAPES.items():
        yield f"{case} with {name}", _matmul_error(kernel, shape, device, dtype), tolerance


def _matmul_error(
    kernel: MatmulKernel, shape: tuple[int, int], device: torch.device, dtype: torch.dtype
) -> float:
    inputs, outputs = shape
    x_PI = torch.randn(sum(_COUNTS), inputs, requires_grad=True)
    weight_EOI = torch.randn(len(_COUNTS), outputs, inputs, requires_grad=True)
    grad_PO = torch.randn(sum(_COUNTS), outputs)
    parts = zip(x_PI.split(_COUNTS), weight_EOI, strict=True)
    expected_PO = torch.cat([rows @ matrix.T for rows, matrix in parts])
    expected = [expected_PO, *torch.autograd.grad(expected_PO, (x_PI, weight_EOI), grad_PO)]
    expected.append(expected[-1] + 1)

    operands = [tensor.detach().to(device, dtype) for tensor in (x_PI, weight_EOI, grad_PO)]
    ends_E = torch.tensor(_COUNTS).cumsum(0).to(device, torch.int32)
    with _forbid_waits(device):
        actual = linear_products(kernel, ends_E, *operands)
    errors = torch.tensor([relative_error(*pair) for pair in zip(actual, expected, strict=True)])
    return float(errors.max())  # unlike Python's max, this keeps a NaN


@contextmanager
def _forbid_waits(device: torch.device) -> Iterator[None]:
    """Make an operation raise if it waits for the GPU, as torch's grouped matmul does where it is not fused."""
    if device.type != "cuda":
        yield
        return
    torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode("default")
