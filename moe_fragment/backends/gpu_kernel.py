"""Chooses between torch's and Triton's grouped matmul on a GPU.

torch's kernel is fused only for bf16 on NVIDIA GPUs of compute capability 9 and 10. Elsewhere it copies the experts'
token counts to the host and launches one matmul per expert (`_grouped_mm_cuda` in PyTorch's `GroupedBlas.cpp`).

Shape suffixes: P token-expert pairs, E experts, I input features, O output features.
"""

from __future__ import annotations

import importlib
from collections.abc import Sequence
from typing import Any

import torch

from moe_fragment.experts.grouped_matmul import MatmulKernel
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.models.fsdp_support import compute_dtype

_FUSED_MAJORS = (9, 10)
_FUSED_EXPERTS_LIMIT = 1024
"""torch's fused kernel refuses this many groups."""
_UNFUSED = "experts run one matmul per expert and wait for the GPU before each grouped matmul, which is slow"


def choose_gpu_kernel(
    modules: Sequence[Any], device: torch.device, dtype: torch.dtype, *, allows_triton: bool = True
) -> tuple[MatmulKernel, str | None]:
    """Return the kernel for the experts `modules`, and a message for the run log if there is something to say."""
    is_fused = _is_fused_in_torch(modules, device, dtype)
    triton: MatmulKernel | str | None = _find_triton_obstacle(device, dtype)
    if triton is None:
        triton = (
            load_triton_kernel(device, dtype)
            if allows_triton
            else "experts.kernel is grouped_mm; set it to auto"
        )
    if isinstance(triton, MatmulKernel):
        if is_fused:  # frozen replicas may be quantized even if these modules are not
            return MatmulKernel(matmul_into=triton.matmul_into), None
        return triton, "experts use the triton kernel"
    if not is_fused:
        return MatmulKernel(), f"{_UNFUSED}: {triton}"
    if any(isinstance(module.down_proj, QuantizedWeight) for module in modules):
        return (
            MatmulKernel(),
            f"large layers of quantized experts wait for the GPU before each matmul: {triton}",
        )
    return MatmulKernel(), None


def load_triton_kernel(device: torch.device, dtype: torch.dtype) -> MatmulKernel | str:
    """Return the Triton kernel if it passes a trial on `device`, and otherwise the reason."""
    try:
        kernel: MatmulKernel = importlib.import_module("moe_fragment.experts.triton_matmul").KERNEL
        is_correct = _passes_trial(kernel, device, dtype)
    except Exception as error:  # the type depends on what is missing: Triton, a C compiler or a driver
        reason = str(error).strip().partition("\n")[0] or type(error).__name__
        return f"Triton failed: {reason}"
    return (
        kernel if is_correct else "Triton's kernel computed a wrong result; install another version of torch"
    )


def _is_fused_in_torch(modules: Sequence[Any], device: torch.device, dtype: torch.dtype) -> bool:
    if torch.version.hip is not None or torch.cuda.get_device_capability(device)[0] not in _FUSED_MAJORS:
        return False
    # LoRA factors may have another dtype than their experts.
    dtypes = {dtype}
    for module in modules:
        dtypes.update(compute_dtype(value) for name, value in module.named_parameters() if "_lora_" in name)
    return dtypes == {torch.bfloat16} and all(module.num_experts < _FUSED_EXPERTS_LIMIT for module in modules)


def _find_triton_obstacle(device: torch.device, dtype: torch.dtype) -> str | None:
    """Return why Triton is not the default for this GPU and precision, or None."""
    if torch.version.hip is not None:
        return "torch has no fused kernel on ROCm; try experts.kernel: triton"
    if torch.cuda.get_device_capability(device) < (8, 0):
        return "fused kernels need an NVIDIA GPU of the Ampere generation or later"
    if dtype.itemsize > 2:
        return f"fused kernels need 16-bit weights, got {dtype}; train in bf16"
    return None


def _passes_trial(kernel: MatmulKernel, device: torch.device, dtype: torch.dtype) -> bool:
    """Compare a matmul and both its gradients with torch's on the host. Small integers make all results exact."""
    generator = torch.Generator().manual_seed(0)
    on_host = [
        torch.randint(-1, 2, shape, generator=generator, dtype=torch.float32, device="cpu")
        for shape in ((384, 192), (3, 192, 192), (384, 192))
    ]
    ends_E = torch.tensor([150, 150, 384], dtype=torch.int32, device="cpu")
    expected = linear_products(MatmulKernel(), ends_E, *on_host)
    actual = linear_products(kernel, ends_E.to(device), *(tensor.to(device, dtype) for tensor in on_host))
    return all(torch.equal(one.float().cpu(), other) for one, other in zip(actual, expected, strict=True))


def linear_products(
    kernel: MatmulKernel, ends_E: torch.Tensor, *operands: torch.Tensor
) -> tuple[torch.Tensor, ...]:
    """Return a linear layer's output, its input's gradient, and its weight's gradient alone and added to ones.

    The operands are the input [P, I], the weight [E, O, I] and the output's gradient [P, O].
    """
    x_PI, weight_EOI, grad_PO = operands
    total_EOI = torch.ones_like(weight_EOI, dtype=torch.float32, memory_format=torch.contiguous_format)
    return (
        kernel.matmul(x_PI, weight_EOI.mT, ends_E),
        kernel.matmul(grad_PO, weight_EOI, ends_E),
        kernel.weight_gradient(grad_PO, x_PI, ends_E, None),
        kernel.weight_gradient(grad_PO, x_PI, ends_E, total_EOI),
    )
