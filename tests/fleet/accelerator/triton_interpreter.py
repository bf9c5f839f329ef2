"""The checks of `test_triton.py`. They need a new process, because Triton reads `TRITON_INTERPRET` on import.

They use fp16, because the interpreter computes with NumPy, which has no bf16.
"""

import importlib
from unittest import mock

import torch

from moe_fragment.backends.deepspeed.triton_gemm import triton_grouped_mm
from moe_fragment.codecs.weight_quantization import dequantize, quantize_rows
from moe_fragment.experts.kernels import grouped_mm
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from tests.backends.test_expert_kernel import assert_parity, experts_module

TOLERANCE = 3e-3


def define_kernels() -> None:
    """DeepSpeed defines its kernels only if it finds a GPU, and tunes their tile sizes by timing them on it."""
    importlib.import_module("deepspeed.ops.triton_ops._triton")._TRITON_AVAILABLE = True
    source = importlib.reload(importlib.import_module("deepspeed.ops.triton_ops.group_gemm_triton"))
    for kernel in vars(source).values():
        if isinstance(kernel, source.triton.runtime.Autotuner):
            del kernel.configs[1:]


def check_quantized_pieces() -> None:
    """The groups of a piece end before the last row, which DeepSpeed's own callers never do."""
    layout = BLOCK_FORMATS["int4"]
    shape = torch.Size((32, 64))
    weight = QuantizedWeight(quantize_rows(torch.randn(6, shape.numel()), layout), layout, shape)
    rows = torch.randn(90, 64)
    ends = torch.tensor([5, 45, 45, 45, 83, 90], dtype=torch.int32)
    with mock.patch("moe_fragment.experts.quantized_weight.experts_per_piece", return_value=2):
        actual = weight._matmul_in_pieces(rows.half(), ends, triton_grouped_mm, transpose=True)
    expected = grouped_mm(rows, dequantize(weight.payloads, layout, shape).mT, ends)
    assert (actual - expected).norm() <= TOLERANCE * expected.norm()


if __name__ == "__main__":
    define_kernels()
    for family, is_trainable in (("qwen3_moe", True), ("gpt_oss", True), ("qwen3_moe", False)):
        assert_parity(experts_module(family).half().requires_grad_(is_trainable), "triton", TOLERANCE)
    check_quantized_pieces()
