"""`int8`, `int4` and `int2`: symmetric blockwise quantization with one fp32 scale per block.

With b bits, a block's largest magnitude maps to the integer 2**(b-1) - 1, so zero and the largest value are
exact. `stochastic` rounding is unbiased: a value rounds up with a probability equal to its fractional part.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import absmax, by_block, inverse, read_floats, step_for, write_floats
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import (
    SCALE_BYTES,
    Int2Options,
    Int4Options,
    Int8Options,
    IntegerOptions,
    block_count,
)


class _Integer(ValueFormat, IntegerOptions):
    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Quantize each block to integers in [-levels, levels], and add `self.levels` to store them unsigned."""
        size, device, levels = len(values), values.device, self.levels
        scaled = scratch.get("scaled", size, torch.float32, device)
        codes = scratch.get("codes", size, torch.uint8, device)
        scales = values.new_empty(block_count(size, self.block), 1)
        for scale_B1, values_BW, scaled_BW in by_block(self.block, scales, values, scaled):
            scale_B1.copy_(step_for(absmax(values_BW), levels))
            torch.mul(values_BW, inverse(scale_B1), out=scaled_BW)
        if self.rounding == "nearest":
            scaled.round_().add_(levels)
        else:
            noise = scratch.get("noise", size, torch.float32, device)
            noise.uniform_(generator=torch.Generator(device).manual_seed(seed))
            # Clamp because floating-point error in the scaling or the noise can push a level out of range.
            scaled.add_(noise).floor_().add_(levels).clamp_(0, 2 * levels)
        codes.copy_(scaled)
        split = scales.numel() * SCALE_BYTES
        write_floats(scales.view(-1), out[:split])
        pack(codes, self.width, out[split:])

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        split = block_count(len(out), self.block) * SCALE_BYTES
        scales = read_floats(payload[:split], "scales").view(-1, 1)
        codes = scratch.get("codes", len(out), torch.uint8, out.device)
        unpack(payload[split:], self.width, codes, scratch)
        if len(codes) and codes.amax() > 2 * self.levels:
            raise ValueError(
                f"corrupt payload: found an int{self.width} code above {2 * self.levels}, the largest valid code"
            )
        out.copy_(codes).sub_(self.levels)
        for scale_B1, out_BW in by_block(self.block, scales, out):
            out_BW.mul_(scale_B1)


@stage("int8")
class Int8(_Integer, Int8Options):
    """8-bit quantization to the levels -127 to 127."""


@stage("int4")
class Int4(_Integer, Int4Options):
    """4-bit quantization to the levels -7 to 7."""


@stage("int2")
class Int2(_Integer, Int2Options):
    """2-bit quantization to the levels -1, 0 and 1."""
