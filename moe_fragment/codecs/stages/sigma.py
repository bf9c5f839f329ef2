"""The `sigma` codec stage, which implements SparseLoCo's quantizer.

Each block of values is quantized into 2**bits bins of equal width. The bins span `range` standard deviations around the
block's mean. A value decodes to the mean of the values in its bin. The payload stores these bin means in fp32, so it
does not need the block's mean or standard deviation.

Top-k sparsification keeps only values far from the mean, so some bins stay empty if it precedes this stage. With
Gaussian data at 2 bits, only two of the four bins are then used. The kept values have a relative error of 0.111.
"""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.block_format import BlockFormat
from moe_fragment.codecs.blocks import (
    absmax,
    by_block,
    inverse,
)
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import stage
from moe_fragment.wire_formats.codec_stages import SigmaOptions, block_count


@stage("sigma")
class Sigma(BlockFormat, SigmaOptions):
    """Quantizes each block of values into equal-width bins around the block's mean.

    Together, the bins span `range` standard deviations, so each has the width `step = range * std / bins`. A value x
    gets the bin index `clamp(round((x - mean) / step + bins / 2), 0, bins - 1)`.
    """

    table_name: ClassVar[str] = "codebooks"
    needs_whole_blocks: ClassVar[bool] = True

    def table(self, values: torch.Tensor) -> torch.Tensor:
        return values.new_empty(block_count(len(values), self.block), self.bins)

    def quantize(
        self,
        values: torch.Tensor,
        table: torch.Tensor,
        codes: torch.Tensor,
        scratch: Scratch,
        rng: torch.Generator,
    ) -> None:
        """Write each value's quantization bin to `codes`, and each block's codebook to `table`.

        A codebook holds the mean of the values in each bin. An empty bin gets zero.
        """
        size, device = len(values), values.device
        scaled = scratch.get("scaled", size, torch.float32, device)
        work = scratch.get("members", size, torch.float32, device)
        for book_BL, values_BW, scaled_BW, work_BW in by_block(self.block, table, values, scaled, work):
            self._codes(values_BW, scaled_BW, work_BW)
            for level in range(self.bins):
                torch.eq(scaled_BW, level, out=work_BW)
                # Divide before summing to avoid overflow.
                work_BW.div_(work_BW.sum(1, keepdim=True).clamp_(min=1)).mul_(values_BW)
                torch.sum(work_BW, 1, out=book_BL[:, level])
        codes.copy_(scaled)

    def dequantize(
        self, packed: torch.Tensor, table: torch.Tensor, out: torch.Tensor, scratch: Scratch
    ) -> None:
        books, codes = table.view(-1), self._unpack(packed, len(out), scratch)
        index = scratch.get("look_up", len(out), torch.int32, out.device).copy_(codes)
        first = torch.arange(0, len(books), self.bins, dtype=torch.int32, device=out.device).view(-1, 1)
        for first_B1, index_BW in by_block(self.block, first, index):
            index_BW.add_(first_B1)
        torch.index_select(books, 0, index, out=out)

    def _codes(self, values_BW: torch.Tensor, out_BW: torch.Tensor, work_BW: torch.Tensor) -> None:
        """Write the quantization bin index of each value to `out_BW`, as fp32.

        All tensors have shape [blocks, block width], and `work_BW` is scratch space. Each block is first scaled to [-1,
        1], so that computing its variance cannot overflow.
        """
        width = values_BW.shape[1]
        torch.mul(values_BW, inverse(absmax(values_BW)), out=out_BW)
        out_BW.sub_(out_BW.mean(1, keepdim=True))
        torch.mul(out_BW, out_BW, out=work_BW)
        deviation_B1 = work_BW.sum(1, keepdim=True).div_(max(width - 1, 1)).sqrt_()
        out_BW.mul_(inverse(deviation_B1.mul_(self.span / self.bins)))
        out_BW.add_(self.bins // 2).round_().clamp_(0, self.bins - 1)
