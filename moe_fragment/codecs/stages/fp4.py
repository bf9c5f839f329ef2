"""`fp4`: the E3M0 format of Streaming DiLoCo, with a sign bit and three exponent bits.

A block's scale is its largest magnitude. Each value is rounded to zero or to the scale times 2**-k, k = 0 to 6.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import absmax, by_block, inverse, look_up, read_floats, write_floats
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import SCALE_BYTES, Fp4Options, block_count

_EXPONENT_SHIFT, _EXPONENT_BIAS = 23, 127
_HALF_MANTISSA = 1 << _EXPONENT_SHIFT - 1
_MAGNITUDES = [0.0, *(2.0**-power for power in range(6, -1, -1))]


@stage("fp4")
class Fp4(ValueFormat, Fp4Options):
    """A codec stage that quantizes each value to a 4-bit float.

    Each block of values shares a scale. A magnitude is rounded to zero, or to the scale times one of 7 powers of two.
    The relative error on Gaussian data is 0.195, regardless of the block size.
    """

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Encode each value in four bits: the sign in the highest bit, and an exponent code e in the other three.

        The magnitude is zero if e is 0, and `block scale * 2**(e - 7)` otherwise.
        """
        size, device = len(values), values.device
        scaled = scratch.get("scaled", size, torch.float32, device)
        scales = values.new_empty(block_count(size, self.block), 1)
        for scale_B1, values_BW, scaled_BW in by_block(self.block, scales, values, scaled):
            scale_B1.copy_(absmax(values_BW))
            torch.mul(values_BW, inverse(scale_B1), out=scaled_BW)
        pattern = scaled.view(torch.int32)
        sign = torch.bitwise_right_shift(pattern, 28, out=scratch.get("sign", size, torch.int32, device))
        sign.bitwise_and_(8)
        pattern.bitwise_and_(0x7FFFFFFF)
        # Exponents round up from a mantissa of 1.5. Values of at least half the smallest level round up to that
        # level.
        smallest = _EXPONENT_BIAS - 6
        floor = torch.bitwise_right_shift(
            pattern, _EXPONENT_SHIFT, out=scratch.get("floor", size, torch.int32, device)
        )
        floor.sub_(smallest - 2).clamp_(0, 1)
        code = (
            pattern.add_(_HALF_MANTISSA).bitwise_right_shift_(_EXPONENT_SHIFT).sub_(smallest - 1).clamp_(0, 7)
        )
        torch.maximum(code, floor, out=code)
        codes = scratch.get("codes", size, torch.uint8, device).copy_(code.bitwise_or_(sign))
        split = scales.numel() * SCALE_BYTES
        write_floats(scales.view(-1), out[:split])
        pack(codes, 4, out[split:])

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        split = block_count(len(out), self.block) * SCALE_BYTES
        scales = read_floats(payload[:split], "scales").view(-1, 1)
        codes = scratch.get("codes", len(out), torch.uint8, out.device)
        unpack(payload[split:], 4, codes, scratch)
        numbers = torch.tensor([*_MAGNITUDES, *(-number for number in _MAGNITUDES)], device=out.device)
        look_up(numbers, codes, out, scratch)
        for scale_B1, out_BW in by_block(self.block, scales, out):
            out_BW.mul_(scale_B1)
