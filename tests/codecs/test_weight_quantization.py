"""The quantized format of frozen replicas."""

import pytest
import torch

from moe_fragment.codecs.weight_quantization import dequantize, quantize
from moe_fragment.settings.replica_formats import BLOCK_FORMATS, replica_bytes_per_parameter

pytestmark = pytest.mark.parametrize("name", BLOCK_FORMATS)


@pytest.mark.parametrize("scale", [1e-20, 0.02, 1e20])
def test_error_is_about_half_a_step_of_each_block(name, scale):
    layout, generator = BLOCK_FORMATS[name], torch.Generator().manual_seed(0)
    weight = torch.randn(50, layout.block, generator=generator) * torch.logspace(-3, 0, 50)[:, None] * scale
    payload = quantize(weight, layout)
    step = (weight.amax(1) - weight.amin(1)) / (2**layout.bits - 1)
    assert ((dequantize(payload, layout, weight.shape) - weight).abs().amax(1) <= 0.6 * step).all()
    assert len(payload) == weight.numel() * replica_bytes_per_parameter(name)


@pytest.mark.parametrize("shape", [(1,), (7, 19), (4, 64)])
def test_stacked_payloads_decode_like_single_ones(name, shape):
    layout, shape = BLOCK_FORMATS[name], torch.Size(shape)
    payloads = torch.stack([quantize(weight, layout) for weight in (torch.randn(shape), torch.zeros(shape))])
    assert payloads.shape[1] == layout.payload_bytes(shape.numel())
    first, zero = dequantize(payloads, layout, shape)
    assert torch.equal(first, dequantize(payloads[0], layout, shape))
    assert not zero.any()


def test_payload_bytes_stay_as_released(name):
    """Stored replicas contain payloads, and an export repeats the rounding of its run."""
    header = [0x80, 0xBF, 0x00, 0x3F]  # a minimum of -1 and a step of 0.5
    if name == "int4":
        codes = [*range(16), *reversed(range(16))]
        packed = [low | (15 - low) << 4 for low in range(16)]
    else:
        codes = [*range(127), 255]
        packed = codes
    weight = torch.tensor(codes) * 0.5 - 1
    payload = torch.tensor(header + packed, dtype=torch.uint8)
    assert torch.equal(dequantize(payload, BLOCK_FORMATS[name], weight.shape), weight)
    assert torch.equal(quantize(weight.clamp_max(weight.max() - 0.01), BLOCK_FORMATS[name]), payload)
