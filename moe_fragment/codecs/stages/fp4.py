"""`fp4`: the E3M0 format of Streaming DiLoCo, with a sign bit and three exponent bits.

A block's scale is its largest magnitude. Each value is rounded to zero or to the scale times 2**-k, k = 0 to 6.
"""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import (
    block_absmax,
    inverse,
    scale_blocks,
)
from moe_fragment.codecs.chunks import scalar
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import stage
from moe_fragment.wire_formats.codec_stages import Fp4Options

_LAST_ZERO = 2 * (127 - 7) - 1
"""Bits 22 to 29 of the largest fp32 number that rounds to zero, which is just below 2**-7."""
_SIGN_AND_EXPONENT = -0x8000 | 0x1C00
"""An int16 mask for the sign and the three lowest exponent bits of an fp16 number."""


@stage("fp4")
class Fp4(BlockFormat, Fp4Options):
    """A codec stage that quantizes each value to a 4-bit float.

    Each block of values shares a scale. A magnitude is rounded to zero, or to the scale times one of 7 powers of two.
    The relative error on Gaussian data is 0.195, regardless of the block size.
    """

    rejects_non_finite: ClassVar[bool] = True

    def table(self, values: torch.Tensor) -> torch.Tensor:
        return block_absmax(values, self.block)

    def quantize(
        self,
        values: torch.Tensor,
        table: torch.Tensor,
        codes: torch.Tensor,
        scratch: Scratch,
        rng: torch.Generator,
    ) -> None:
        """Encode each value in four bits: the sign in the highest bit, and an exponent code e in the other three.

        The magnitude is zero if e is 0, and `block scale * 2**(e - 7)` otherwise.
        """
        size, device = len(values), values.device
        scaled = scratch.get("scaled", size, torch.float32, device)
        scale_blocks(values, self.block, inverse(table), scaled)
        # Below 2, bits 22 to 29 hold the whole exponent and the first mantissa bit, so the rest works on bytes.
        top = scratch.get("top", size, torch.int16, device)
        top.copy_(scaled.view(torch.int32).bitwise_right_shift_(scalar(22, torch.int32)))
        codes.copy_(top).clamp_(min=_LAST_ZERO).sub_(scalar(_LAST_ZERO, torch.uint8))
        # Exponents round up from a mantissa of 1.5, but the smallest level takes all values from half its size.
        work = torch.clamp(codes, max=1, out=scratch.get("work", size, torch.uint8, device))
        torch.maximum(codes.bitwise_right_shift_(scalar(1, torch.uint8)), work, out=codes)
        sign = work.copy_(top.bitwise_right_shift_(scalar(6, torch.int16)))
        codes.bitwise_or_(sign.bitwise_and_(scalar(8, torch.uint8)))

    def dequantize(
        self, packed: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch
    ) -> None:
        # The product moves a byte's two codes to the top of two int16s. Shifted and masked, each is the fp16 number
        # 2**(e - 15) with its sign, or zero if e is 0. Unlike a table lookup, this is vectorized on a CPU.
        pairs = scratch.get("pairs", packed.numel(), torch.int32, out.device).copy_(packed)
        halves = pairs.mul_(scalar(1 << 24 | 1 << 12, torch.int32)).view(torch.int16)
        halves.bitwise_right_shift_(scalar(2, torch.int16))
        halves.bitwise_and_(scalar(_SIGN_AND_EXPONENT, torch.int16))
        out.copy_(halves.view(torch.float16)[: out.numel()])
        scale_blocks(out.mul_(scalar(256)), self.block, table, out)
