"""`sign`: one bit per value, scaled by the block's mean magnitude. Zero counts as positive.

The mean magnitude minimizes the squared error. The relative error on Gaussian data is sqrt(1 - 2 / pi) = 0.603,
compared with 0.636 for 1-bit Adam's RMS scale. Both need error feedback.
"""

from __future__ import annotations

import torch

from moe_fragment.codecs.bits import pack, unpack
from moe_fragment.codecs.blocks import by_block, read_floats, write_floats
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import SCALE_BYTES, SignOptions, block_count


@stage("sign")
class Sign(ValueFormat, SignOptions):
    """1-bit quantization with one scale per block. A set bit means a non-negative value."""

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        size, device = len(values), values.device
        magnitude = scratch.get("scaled", size, torch.float32, device)
        scales = values.new_empty(block_count(size, self.block))
        for scale_B, values_BW, magnitude_BW in by_block(self.block, scales, values, magnitude):
            torch.abs(values_BW, out=magnitude_BW)
            # Divide before summing to avoid overflow.
            torch.sum(magnitude_BW.mul_(1 / magnitude_BW.shape[1]), 1, out=scale_B)
        codes = scratch.get("codes", size, torch.uint8, device)
        torch.ge(values, 0, out=codes.view(torch.bool))
        split = scales.numel() * SCALE_BYTES
        write_floats(scales, out[:split])
        pack(codes, 1, out[split:])

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        split = block_count(len(out), self.block) * SCALE_BYTES
        scales = read_floats(payload[:split], "scales").view(-1, 1)
        codes = scratch.get("codes", len(out), torch.uint8, out.device)
        unpack(payload[split:], 1, codes, scratch)
        out.copy_(codes).mul_(2).sub_(1)
        for scale_B1, out_BW in by_block(self.block, scales, out):
            out_BW.mul_(scale_B1)
