"""Block-wise integer quantization, used to store and send frozen experts. `dequantize` also decodes published formats.

Each weight is rounded to one of 2^bits evenly spaced levels between its block's minimum and maximum.

An encoded tensor starts with the minimum and the level spacing of every block, in bf16. The quantized weights follow.
With 4 bits, the first half of a block fills the low nibbles and the second half fills the high nibbles.

Tensor name suffixes give the shape: B is the number of blocks, and W is the number of weights per block.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F

from moe_fragment.codecs.scaled_weights import decode_scaled, unpack_scaled
from moe_fragment.wire_formats.blocks import HEADER_BYTES, BlockFormat, ScaledFormat, WeightFormat

_LOW_NIBBLES = 0x0F0F0F0F
_ROUND_UP = 1 + 2**-8
"""A positive number times this factor is not rounded below the number in bf16."""


def quantize(weight: torch.Tensor, layout: BlockFormat) -> torch.Tensor:
    """Quantize a tensor into a 1-D uint8 payload on the same device."""
    flat = weight.detach().flatten().float()
    levels = 2**layout.bits - 1
    if padding := -len(flat) % layout.block:
        flat = F.pad(flat, (0, padding))
    values_BW = flat.view(-1, layout.block)
    low_B1 = values_BW.amin(dim=1, keepdim=True).bfloat16()
    values_BW = values_BW - low_B1
    step_B1 = (values_BW.amax(dim=1, keepdim=True).clamp_min(0) * (_ROUND_UP / levels)).bfloat16()
    codes_BW = values_BW.div_(step_B1.where(step_B1 > 0, 1.0)).round_().clamp_(0, levels)
    if layout.bits == 4:
        first, second = codes_BW.chunk(2, dim=1)
        codes_BW = first.add(second, alpha=16)
    codes_BW = codes_BW.to(torch.uint8)
    return torch.cat([torch.cat([low_B1, step_B1], dim=1).view(torch.uint8).flatten(), codes_BW.flatten()])


def quantize_rows(weights: torch.Tensor, layout: BlockFormat) -> torch.Tensor:
    """Return the payload of each row of a matrix, [rows, bytes], with the kernels of a single `quantize`."""
    if padding := -weights.shape[1] % layout.block:
        weights = F.pad(weights, (0, padding))
    header_bytes = weights.numel() // layout.block * HEADER_BYTES
    headers, codes = quantize(weights, layout).tensor_split([header_bytes])
    return torch.cat([headers.view(len(weights), -1), codes.view(len(weights), -1)], dim=1)


def dequantize(
    payloads: torch.Tensor,
    layout: WeightFormat,
    shape: torch.Size,
    dtype: torch.dtype = torch.float32,
    *,
    buffer: torch.Tensor | None = None,
) -> torch.Tensor:
    """Decode uint8 payloads [..., bytes] into weights [..., *shape].

    The result equals the fp32 weights rounded to `dtype`, but an accelerator allocates no fp32 copy for 16-bit weights.

    Args:
        buffer: a tensor of 16 or 32 bits to resize and decode into. The result may share its memory. Reusing one
            avoids page faults, which cost a CPU more than the decoding.
    """
    if buffer is None:
        buffer = payloads.new_empty(0, dtype=dtype if dtype.itemsize == 2 else torch.float32)
    if isinstance(layout, ScaledFormat):
        return decode_scaled(unpack_scaled(payloads, layout, shape), layout, buffer).to(dtype)
    values_BW = _decode_blocks(payloads, layout, buffer)
    return values_BW.flatten(-2)[..., : shape.numel()].unflatten(-1, shape).to(dtype)


def _decode_blocks(payloads: torch.Tensor, layout: BlockFormat, buffer: torch.Tensor) -> torch.Tensor:
    blocks = payloads.shape[-1] // layout.block_bytes
    headers, codes = payloads.tensor_split([blocks * HEADER_BYTES], dim=-1)
    low_B1, step_B1 = headers.view(torch.bfloat16).unflatten(-1, (blocks, 2)).chunk(2, dim=-1)
    codes_BW = codes.unflatten(-1, (blocks, -1))
    if layout.bits == 4:
        codes_BW = _unpack_nibbles(codes_BW)
    values_BW = buffer.resize_(codes_BW.shape)
    if buffer.dtype == torch.float32:  # on CPU, `addcmul` is not vectorized with two broadcast operands
        return values_BW.copy_(codes_BW).mul_(step_B1).add_(low_B1)
    if buffer.dtype == torch.float16:  # with bf16 operands, the result would be rounded to bf16 first
        low_B1 = low_B1.float()
    return torch.addcmul(low_B1, codes_BW, step_B1, out=values_BW)


def _unpack_nibbles(packed: torch.Tensor) -> torch.Tensor:
    """Expand uint8 [..., B, W / 2] to [..., B, W]. Wide elements make the copy several times faster."""
    words = packed.view(torch.int32)
    first = words & _LOW_NIBBLES
    second = (words >> 4).bitwise_and_(_LOW_NIBBLES)
    wide = torch.complex128 if packed.is_cpu else torch.int64  # only its size matters
    return torch.cat([first.view(wide), second.view(wide)], dim=-1).view(torch.uint8)
