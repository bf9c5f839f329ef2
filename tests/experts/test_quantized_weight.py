"""Matmuls with quantized experts equal those with the dequantized weights, in bounded memory."""

import math
from dataclasses import replace

import pytest
import torch
from torch.testing import assert_close
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeExperts

from benchmarks.experts.families import small
from benchmarks.experts.quantized_weights import FORMATS, random_weight
from moe_fragment.codecs.weight_quantization import dequantize
from moe_fragment.experts.grouped_matmul import grouped_mm
from moe_fragment.experts.kernels import run_experts
from moe_fragment.experts.quantized_weight import QuantizedWeight
from moe_fragment.wire_formats import blocks
from tests.live_tensors import LiveTensors

SHAPE = torch.Size([256, 128])
LAYOUTS = FORMATS | {"zero points": replace(FORMATS["compressed-tensors INT4"], has_zero_points=True)}
LAYOUTS["NVFP4, gate and up"] = blocks.nvfp4((SHAPE[0] // 2, SHAPE[1]))

every_layout = pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """Make a piece hold three matrices in fp32, or six in bf16."""
    torch.manual_seed(0)
    monkeypatch.setattr(blocks, "PIECE_BYTES", 3 * 4 * SHAPE.numel())


def poisoning_kernel(x, weight, ends):
    """A grouped matmul whose undefined rows are NaN."""
    y = grouped_mm(x, weight, ends)
    y[ends[-1] :] = math.nan
    return y


@every_layout
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_decoding_rounds_once(layout, device):
    payloads = random_weight(layout, 2, SHAPE).payloads
    exact = dequantize(payloads, layout, SHAPE)
    for dtype in (torch.bfloat16, torch.float16, torch.float32, torch.float64):
        assert_close(
            dequantize(payloads.to(device), layout, SHAPE, dtype).cpu(), exact.to(dtype), atol=0, rtol=0
        )


@every_layout
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
@pytest.mark.parametrize("transpose", [False, True])
def test_matmul_matches_the_dequantized_weights(layout, transpose, device):
    weight = random_weight(layout, 7, SHAPE)
    values = dequantize(weight.payloads, layout, SHAPE)
    values = values.mT if transpose else values
    weight = replace(weight, payloads=weight.payloads.to(device))
    for counts in ([2, 1, 3, 1, 0, 2, 4], [0, 0, 0, 1, 2, 0, 0], [3, 0, 0, 0, 0, 0, 1], [0] * 7):
        x = torch.randn(sum(counts), values.shape[1])
        expected = torch.cat(
            [tokens @ matrix for tokens, matrix in zip(x.split(counts), values, strict=True)]
        )
        ends = torch.tensor(counts, device=device).cumsum(0).int()
        assert_close(weight.matmul(x.to(device), ends, grouped_mm, transpose=transpose).cpu(), expected)
        if len(x):
            assert_close(
                weight._matmul_in_pieces(x.to(device), ends, poisoning_kernel, transpose).cpu(), expected
            )


@every_layout
def test_accelerators_read_no_value_on_the_host(layout):
    weight = random_weight(layout, 16, SHAPE)
    weight = replace(weight, payloads=weight.payloads.to("meta"))  # reading a meta tensor raises
    pieces = []

    def matmul_into(y, x, piece, ends, first):
        pieces.append((first, len(piece)))

    x = torch.empty(5, SHAPE[0], dtype=torch.bfloat16, device="meta")
    weight.matmul(
        x, x.new_empty(16, dtype=torch.int32), pytest.fail, transpose=False, matmul_into=matmul_into
    )
    assert pieces == [(0, 6), (6, 6), (12, 4)]


class RowTraffic(TorchDispatchMode):
    """Counts the bytes of activations that operators read and write. They are the matrices with `SHAPE`'s widths."""

    def __init__(self):
        super().__init__()
        self.bytes = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if not function.is_view:
            tensors = [leaf for leaf in tree_leaves((args, result)) if isinstance(leaf, torch.Tensor)]
            rows = [tensor for tensor in tensors if tensor.is_floating_point() and tensor.ndim == 2]
            self.bytes += sum(tensor.nbytes for tensor in rows if tensor.shape[1] in SHAPE)
        return result


def test_the_traffic_of_activations_is_independent_of_the_number_of_pieces(monkeypatch):
    """Triton's kernel has the same test in `tests/fleet/accelerator/triton_interpreter.py`."""
    values = torch.randn(16, *SHAPE)
    weight = QuantizedWeight(torch.arange(16), blocks.MXFP4, SHAPE)
    # Only the activations count, so the payloads are indices of matrices that are already dequantized.
    monkeypatch.setattr(QuantizedWeight, "_decode", lambda _, indices, *__: values[indices])
    x = torch.randn(160, SHAPE[0])
    traffic = set()
    for pieces in (2, 4, 16):
        monkeypatch.setattr(blocks, "PIECE_BYTES", values.nbytes // pieces)
        with RowTraffic() as counter:
            weight._matmul_in_pieces(x, torch.arange(10, 161, 10).int(), grouped_mm, False)
        traffic.add(counter.bytes)
    assert len(traffic) == 1
    assert traffic.pop() > x.nbytes


@every_layout
def test_one_piece_is_dequantized_at_a_time_without_an_fp32_copy(layout):
    weight = random_weight(layout, 18, SHAPE)
    x = torch.randn(18, SHAPE[0], dtype=torch.bfloat16)
    with LiveTensors() as memory:
        weight._matmul_in_pieces(x, torch.arange(1, 19).int(), grouped_mm, False)
    # The scales are views of the payloads, which are therefore counted.
    assert blocks.PIECE_BYTES <= memory.peak_bytes - weight.payloads.nbytes < 1.2 * blocks.PIECE_BYTES


@every_layout
def test_gradients_match_and_autograd_keeps_no_dequantized_weight(layout):
    config = small("qwen3_moe", hidden_size=128, moe_intermediate_size=128, experts_implementation="eager")
    plain = Qwen3MoeExperts(config).requires_grad_(False)
    quantized = Qwen3MoeExperts(config)
    stored_bytes = 0
    for name, parameter in plain.named_parameters():
        weight = random_weight(layout, len(parameter), parameter.shape[1:])
        parameter.copy_(dequantize(weight.payloads, layout, weight.shape))
        vars(quantized)[name] = weight
        stored_bytes += weight.payloads.nbytes
    hidden = torch.randn(4, 128, requires_grad=True)
    routing = (torch.arange(8).view(4, 2), torch.rand(4, 2))

    with LiveTensors() as memory:
        output = run_experts(quantized, hidden, *routing)
        kept_bytes = memory.live_bytes - stored_bytes
        gradient = torch.autograd.grad(output.square().sum(), hidden)
    assert kept_bytes < plain.down_proj[0].nbytes
    assert memory.peak_bytes - stored_bytes < 2 * plain.gate_up_proj[0].nbytes
    expected = plain(hidden, *routing)
    assert_close(output, expected)
    assert_close(gradient, torch.autograd.grad(expected.square().sum(), hidden))
