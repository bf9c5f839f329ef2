"""Block-wise integer quantization of weights, the storage and wire format of frozen expert replicas.

Each weight is rounded to the nearest of 2^bits levels between its block's minimum and maximum. A payload holds the bf16
minimum and the level spacing of every block, followed by the codes. With 4 bits, a block's first half is in the low
nibbles.

Legend: B blocks, W weights per block.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F

from moe_fragment.settings.replica_formats import HEADER_BYTES, BlockFormat

_ROUND_UP = 1 + 2**-8
"""A positive number times this factor is not rounded below the number in bf16."""


def payload_bytes(elements: int, layout: BlockFormat) -> int:
    """Return the size of the payload that `quantize` produces for a tensor with this many elements."""
    return math.ceil(elements / layout.block) * layout.block_bytes


def quantize(weight: torch.Tensor, layout: BlockFormat) -> torch.Tensor:
    """Quantize a tensor into a 1-D uint8 payload on the same device."""
    flat, levels = weight.detach().flatten().float(), 2**layout.bits - 1
    values_BW = F.pad(flat, (0, -len(flat) % layout.block)).view(-1, layout.block)
    low_B1 = values_BW.amin(dim=1, keepdim=True).bfloat16()
    values_BW = values_BW - low_B1
    step_B1 = (values_BW.amax(dim=1, keepdim=True).clamp_min(0) * (_ROUND_UP / levels)).bfloat16()
    codes_BW = values_BW.div_(step_B1.where(step_B1 > 0, 1.0)).round_().clamp_(0, levels).to(torch.uint8)
    if layout.bits == 4:
        first, second = codes_BW.chunk(2, dim=1)
        codes_BW = first | second << 4
    return torch.cat([torch.cat([low_B1, step_B1], dim=1).view(torch.uint8).flatten(), codes_BW.flatten()])


def dequantize(payloads: torch.Tensor, layout: BlockFormat, shape: torch.Size) -> torch.Tensor:
    """Decode uint8 payloads [..., bytes] into fp32 weights [..., *shape]."""
    blocks = payloads.shape[-1] // layout.block_bytes
    headers, codes = payloads.tensor_split([blocks * HEADER_BYTES], dim=-1)
    low_B1, step_B1 = headers.view(torch.bfloat16).float().unflatten(-1, (blocks, 2)).chunk(2, dim=-1)
    codes_BW = codes.unflatten(-1, (blocks, -1))
    if layout.bits == 4:
        codes_BW = torch.cat([codes_BW & 15, codes_BW >> 4], dim=-1)
    values_BW = codes_BW.float().mul_(step_B1).add_(low_B1)
    return values_BW.flatten(-2)[..., : shape.numel()].unflatten(-1, shape)
