"""Floating-point formats: lossless `fp32`, and `bf16` and `fp16` with round-to-nearest-even."""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.blocks import check_finite
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import ValueFormat, stage
from moe_fragment.settings.codec_stages import Bf16Options, FloatOptions, Fp16Options, Fp32Options


class _Float(ValueFormat, FloatOptions):
    dtype: ClassVar[torch.dtype]

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Cast the values to the narrower dtype, saturating at its largest finite number."""
        size, device = len(values), values.device
        limit = torch.finfo(self.dtype).max
        clamped = scratch.get("floats", size, torch.float32, device)
        torch.clamp(values, -limit, limit, out=clamped)
        out.copy_(scratch.get("halves", size, self.dtype, device).copy_(clamped).view(torch.uint8))

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        narrow = scratch.get("halves", len(out), self.dtype, out.device)
        narrow.view(torch.uint8).copy_(payload)
        out.copy_(narrow)
        check_finite(out, "corrupt payload: its values are not all finite")


@stage("fp32")
class Fp32(_Float, Fp32Options):
    """Lossless format with four bytes per value."""

    dtype: ClassVar[torch.dtype] = torch.float32

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        out.copy_(values.view(torch.uint8))

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        out.view(torch.uint8).copy_(payload)
        check_finite(out, "corrupt payload: its values are not all finite")


@stage("bf16")
class Bf16(_Float, Bf16Options):
    """Two bytes per value, with 8 significant bits and the range of fp32."""

    dtype: ClassVar[torch.dtype] = torch.bfloat16
    cast: ClassVar[torch.dtype | None] = torch.bfloat16


@stage("fp16")
class Fp16(_Float, Fp16Options):
    """Two bytes per value, with 11 significant bits. Values below 6e-5 lose precision; those above 65504 saturate."""

    dtype: ClassVar[torch.dtype] = torch.float16
