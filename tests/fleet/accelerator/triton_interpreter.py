"""Runs the Triton grouped matmul in Triton's interpreter. See `test_triton.py`.

The checks need a new process, because Triton reads `TRITON_INTERPRET` on import. They use fp16, because the interpreter
computes with NumPy, which has no bf16.
"""

import math
from unittest import mock

import torch
from triton.runtime.interpreter import interpreter_builder

from moe_fragment.backends.gpu_kernel import linear_products
from moe_fragment.codecs.weight_quantization import dequantize, quantize_rows
from moe_fragment.experts import grouped_matmul
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.experts.triton_matmul import KERNEL
from moe_fragment.settings.replica_formats import BLOCK_FORMATS
from tests.backends.test_expert_kernel import assert_parity, experts_module

TOLERANCE = 3e-3


def assert_close(actual: torch.Tensor, expected: torch.Tensor) -> None:
    assert actual.shape == expected.shape
    assert (actual - expected).norm() <= TOLERANCE * expected.norm()


def check_gradients(counts: list[int], inputs: int, outputs: int) -> None:
    """Rows after the last expert's are undefined in training, so they are NaN here."""
    ends = torch.tensor(counts).cumsum(0).int()
    pairs = sum(counts)
    x, grad = (torch.randn(pairs + 5, width) for width in (inputs, outputs))
    x[pairs:] = math.nan
    grad[pairs:] = math.nan
    stored = torch.randn(len(counts), outputs, inputs)
    for weight in (stored, stored.mT.contiguous().mT):
        results = []
        for kernel, dtype in ((KERNEL, torch.float16), (grouped_matmul.MatmulKernel(), torch.float32)):
            y, grad_x, *grad_weights = linear_products(
                kernel, ends, x.to(dtype), weight.to(dtype), grad.to(dtype)
            )
            results.append((y[:pairs], grad_x[:pairs], *grad_weights))
        for actual, expected in zip(*results, strict=True):
            assert_close(actual, expected)


def accessed_bytes(spy: mock.Mock, mask_position: int, tensor: torch.Tensor) -> int:
    """Return how many bytes of `tensor` the loads or stores that `spy` has recorded touch, counting repeats."""
    total = 0
    for call in spy.call_args_list:
        addresses = call.args[0].data[call.args[mask_position].data.astype(bool)]
        total += ((addresses >= tensor.data_ptr()) & (addresses < tensor.data_ptr() + tensor.nbytes)).sum()
    return int(total) * tensor.itemsize


def check_quantized_pieces() -> None:
    """However many pieces there are, each input is read once and each output is written once."""
    layout = BLOCK_FORMATS["int4"]
    shape = torch.Size((32, 64))
    weight = QuantizedWeight(quantize_rows(torch.randn(6, shape.numel()), layout), layout, shape)
    x = torch.randn(190, 64).half()
    ends = torch.tensor([5, 145, 145, 145, 183, 190], dtype=torch.int32)
    expected = grouped_matmul.grouped_mm(x.float(), dequantize(weight.payloads, layout, shape).mT, ends)
    for size in (6, 4, 2, 1):
        with (
            mock.patch("moe_fragment.experts.quantized_weight.experts_per_piece", return_value=size),
            mock.patch.object(
                interpreter_builder, "create_masked_load", wraps=interpreter_builder.create_masked_load
            ) as load,
            mock.patch.object(
                interpreter_builder, "create_masked_store", wraps=interpreter_builder.create_masked_store
            ) as store,
        ):
            y = weight._matmul_in_pieces(x, ends, KERNEL.matmul, True, KERNEL.matmul_into)
        assert_close(y, expected)
        assert accessed_bytes(load, 1, x) == x.nbytes
        assert accessed_bytes(store, 2, y) == y.nbytes


if __name__ == "__main__":
    for family, is_trainable in (("qwen3_moe", True), ("gpt_oss", True), ("qwen3_moe", False)):
        assert_parity(experts_module(family).half().requires_grad_(is_trainable), "triton", TOLERANCE)
    check_gradients(
        [0, 129, 256, 0, 300], inputs=136, outputs=72
    )  # large tiles, and several in each dimension
    check_gradients([64, 0, 1, 65], inputs=8, outputs=136)  # a LoRA factor
    check_quantized_pieces()
