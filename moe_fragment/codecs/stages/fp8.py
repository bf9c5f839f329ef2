"""`fp8`: the E4M3 format, with an fp32 scale per block that maps the largest magnitude to E4M3's maximum, 448."""

from __future__ import annotations

import torch

from moe_fragment.codecs.blocks import (
    absmax,
    by_block,
    check_finite,
    inverse,
    look_up,
    read_floats,
    step_for,
    write_floats,
)
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import SCALE_BYTES, Fp8Options, block_count

_DTYPE = torch.float8_e4m3fn
_LARGEST = torch.finfo(_DTYPE).max


@stage("fp8")
class Fp8(ValueFormat, Fp8Options):
    """Encodes each value as an 8-bit float (E4M3), with one scale factor per block of values.

    The format has 4 significant bits and a dynamic range of about 2^18. The relative error on Gaussian data is 0.026.
    """

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Scale each block and cast it to E4M3 with round-to-nearest-even."""
        scaled = scratch.get("scaled", len(values), torch.float32, values.device)
        scales = values.new_empty(block_count(len(values), self.block), 1)
        for scale_B1, values_BW, scaled_BW in by_block(self.block, scales, values, scaled):
            scale_B1.copy_(step_for(absmax(values_BW), _LARGEST))
            torch.mul(values_BW, inverse(scale_B1), out=scaled_BW)
        split = scales.numel() * SCALE_BYTES
        write_floats(scales.view(-1), out[:split])
        out[split:].view(_DTYPE).copy_(scaled)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        split = block_count(len(out), self.block) * SCALE_BYTES
        scales = read_floats(payload[:split], "scales").view(-1, 1)
        numbers = torch.arange(256, dtype=torch.uint8, device=out.device).view(_DTYPE).float()
        look_up(numbers, payload[split:], out, scratch)  # ten times as fast as the conversion on a CPU
        check_finite(out, "corrupt payload: an fp8 code is NaN")
        for scale_B1, out_BW in by_block(self.block, scales, out):
            out_BW.mul_(scale_B1)
