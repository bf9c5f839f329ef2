"""`sign`: one bit per value, scaled by the block's mean magnitude. Zero counts as positive.

The mean magnitude minimizes the squared error. The relative error on Gaussian data is sqrt(1 - 2 / pi) = 0.603,
compared with 0.636 for 1-bit Adam's RMS scale. Both need error feedback.
"""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import by_block, scale_blocks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import stage
from moe_fragment.wire_formats.codec_stages import SignOptions, block_count


@stage("sign")
class Sign(BlockFormat, SignOptions):
    """1-bit quantization with one scale per block. A set bit means a non-negative value."""

    needs_whole_blocks: ClassVar[bool] = True

    def table(self, values: torch.Tensor) -> torch.Tensor:
        return values.new_empty(block_count(len(values), self.block), 1)

    def quantize(
        self,
        values: torch.Tensor,
        table: torch.Tensor,
        codes: torch.Tensor,
        scratch: Scratch,
        rng: torch.Generator,
    ) -> None:
        magnitude = scratch.get("scaled", len(values), torch.float32, values.device)
        for scale_B, values_BW, magnitude_BW in by_block(self.block, table.view(-1), values, magnitude):
            torch.abs(values_BW, out=magnitude_BW)
            # Divide before summing to avoid overflow.
            torch.sum(magnitude_BW.mul_(1 / magnitude_BW.shape[1]), 1, out=scale_B)
        torch.ge(values, 0, out=codes.view(torch.bool))

    def dequantize(
        self, packed: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch
    ) -> None:
        out.copy_(self._unpack(packed, len(out), scratch)).mul_(2).sub_(1)
        scale_blocks(out, self.block, table, out)
