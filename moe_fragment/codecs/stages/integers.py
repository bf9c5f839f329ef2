"""`int8`, `int4` and `int2`: symmetric blockwise quantization with one fp32 scale per block.

With b bits, a block's largest magnitude maps to the integer 2**(b-1) - 1, so zero and the largest value are
exact. `stochastic` rounding is unbiased: a value rounds up with a probability equal to its fractional part.
"""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import (
    block_absmax,
    by_block,
    inverse,
    scale_blocks,
    step_for,
)
from moe_fragment.codecs.chunks import scalar
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import stage
from moe_fragment.compilation.region import is_compiling_regions, region
from moe_fragment.wire_formats.codec_stages import (
    Int2Options,
    Int4Options,
    Int8Options,
    IntegerOptions,
)

_ROUNDING_OFFSET = 1.5 * 2**23
"""In fp32, adding this to a small number rounds it like `round`, and leaves that integer in the lowest bits."""


class _Integer(BlockFormat, IntegerOptions):
    rejects_non_finite: ClassVar[bool] = True

    @property
    def max_level(self) -> float:
        return self.levels

    def table(self, values: torch.Tensor) -> torch.Tensor:
        return step_for(block_absmax(values, self.block), self.levels)

    def quantize(
        self,
        values: torch.Tensor,
        table: torch.Tensor,
        codes: torch.Tensor,
        scratch: Scratch,
        rng: torch.Generator,
    ) -> None:
        """Quantize each block to integers in [-levels, levels], and add `self.levels` to store them unsigned."""
        size = len(values)
        device = values.device
        levels = self.levels
        if is_compiling_regions() and self.rounding == "nearest":
            for blocks in by_block(self.block, inverse(table), values, codes):
                _round_blocks(*blocks, levels)
            return
        scaled = scratch.get("scaled", size, torch.float32, device)
        scale_blocks(values, self.block, inverse(table), scaled)
        if self.rounding == "nearest":
            integers = scaled.add_(scalar(_ROUNDING_OFFSET)).view(torch.int32)
            codes.copy_(integers).add_(scalar(levels, torch.uint8))  # both wrap around
            return
        noise = scratch.get("noise", size, torch.float32, device)
        noise.uniform_(generator=rng)
        # Clamp because floating-point error in the scaling or the noise can push a level out of range.
        scaled.add_(noise).floor_().add_(scalar(levels)).clamp_(0, 2 * levels)
        # On a CPU, converting through int32 takes half the time of converting directly.
        codes.copy_(scratch.get("integers", size, torch.int32, device).copy_(scaled))

    def dequantize(
        self, packed: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch
    ) -> None:
        # The region only reads the codes, so it can take whole bytes straight from the payload.
        uses_region = is_compiling_regions()
        codes = packed if uses_region and self.width == 8 else self._unpack(packed, len(out), scratch)
        if codes.amax().item() > 2 * self.levels:
            raise ValueError(
                f"corrupt payload: found an int{self.width} code above {2 * self.levels}, the largest valid code"
            )
        if uses_region:
            for blocks in by_block(self.block, table, codes, out):
                _scale_levels(*blocks, self.levels)
            return
        signed = codes.sub_(scalar(self.levels, torch.uint8)).view(torch.int8)
        scale_blocks(out.copy_(signed), self.block, table, out)


# Both regions round once, in a multiplication. No fused kernel can therefore differ from another site's eager mode.
@region("sync quantization", is_exact=True, in_background=True, inverse_B1=[0], values_BW=[0], codes_BW=[0])
def _round_blocks(
    inverse_B1: torch.Tensor, values_BW: torch.Tensor, codes_BW: torch.Tensor, levels: int
) -> None:
    codes_BW.copy_((values_BW * inverse_B1).round_().add_(levels))


@region("sync dequantization", is_exact=True, in_background=True, scale_B1=[0], codes_BW=[0], out_BW=[0])
def _scale_levels(scale_B1: torch.Tensor, codes_BW: torch.Tensor, out_BW: torch.Tensor, levels: int) -> None:
    out_BW.copy_(codes_BW).sub_(levels).mul_(scale_B1)


@stage("int8")
class Int8(_Integer, Int8Options):
    """8-bit quantization to the levels -127 to 127."""


@stage("int4")
class Int4(_Integer, Int4Options):
    """4-bit quantization to the levels -7 to 7."""


@stage("int2")
class Int2(_Integer, Int2Options):
    """2-bit quantization to the levels -1, 0 and 1."""
