"""The `sigma` codec stage, which implements SparseLoCo's quantizer.

Each block of values is quantized into 2**bits bins of equal width. The bins span `range` standard deviations around the
block's mean. A value decodes to the mean of the values in its bin. The payload stores these bin means in fp32, so it
does not need the block's mean or standard deviation.

Top-k sparsification keeps only values far from the mean, so some bins stay empty if it precedes this stage. With
Gaussian data at 2 bits, only two of the four bins are then used. The kept values have a relative error of 0.111.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import absmax, by_block, inverse, read_floats, write_floats
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import SigmaOptions, block_count


@stage("sigma")
class Sigma(ValueFormat, SigmaOptions):
    """Quantizes each block of values into equal-width bins around the block's mean.

    Together, the bins span `range` standard deviations, so each has the width `step = range * std / bins`. A value x
    gets the bin index `clamp(round((x - mean) / step + bins / 2), 0, bins - 1)`.
    """

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Quantize `values` block by block, and write the payload to `out`.

        The payload starts with one codebook per block, which holds the mean of the values in each quantization bin. An
        empty bin gets zero. The bit-packed bin index of every value follows.
        """
        size, device = len(values), values.device
        scaled = scratch.get("scaled", size, torch.float32, device)
        work = scratch.get("members", size, torch.float32, device)
        books = values.new_zeros(block_count(size, self.block), self.bins)
        for book_BL, values_BW, scaled_BW, work_BW in by_block(self.block, books, values, scaled, work):
            self._codes(values_BW, scaled_BW, work_BW)
            for level in range(self.bins):
                torch.eq(scaled_BW, level, out=work_BW)
                # Divide before summing to avoid overflow.
                work_BW.div_(work_BW.sum(1, keepdim=True).clamp_(min=1)).mul_(values_BW)
                torch.sum(work_BW, 1, out=book_BL[:, level])
        codes = scratch.get("codes", size, torch.uint8, device).copy_(scaled)
        split = self.codebook_bytes(size)
        write_floats(books.view(-1), out[:split])
        pack(codes, self.width, out[split:])

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        split = self.codebook_bytes(len(out))
        books = read_floats(payload[:split], "codebooks")
        codes = scratch.get("codes", len(out), torch.uint8, out.device)
        unpack(payload[split:], self.width, codes, scratch)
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
