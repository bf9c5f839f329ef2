"""Floating-point formats: lossless `fp32`, and `bf16` and `fp16` with round-to-nearest-even."""

from __future__ import annotations

from typing import ClassVar

import torch

from moe_fragment.codecs.blocks import check_finite
from moe_fragment.codecs.chunks import chunks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.codecs.stage import Decoder, ValueFormat, stage
from moe_fragment.wire_formats.codec_stages import Bf16Options, FloatOptions, Fp16Options, Fp32Options


class _Float(ValueFormat, FloatOptions):
    dtype: ClassVar[torch.dtype]

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Cast the values to the narrower dtype, saturating at its largest finite number."""
        limit = torch.finfo(self.dtype).max
        for span, chunk in chunks(values):
            clamped = scratch.get("floats", len(chunk), torch.float32, chunk.device)
            torch.clamp(chunk, -limit, limit, out=clamped)
            narrow = scratch.get("halves", len(chunk), self.dtype, chunk.device).copy_(clamped)
            out[self._bytes(span)] = narrow.view(torch.uint8)

    def decoder(self, payload: torch.Tensor, size: int, scratch: Scratch) -> Decoder:
        def decode(span: slice, out: torch.Tensor) -> None:
            aligned = out if self.lossless else scratch.get("halves", len(out), self.dtype, out.device)
            aligned.view(torch.uint8).copy_(payload[self._bytes(span)])
            check_finite(out.copy_(aligned), "corrupt payload: its values are not all finite")

        return decode

    def _bytes(self, span: slice) -> slice:
        return slice(self.payload_bytes(span.start), self.payload_bytes(span.stop))


@stage("fp32")
class Fp32(_Float, Fp32Options):
    """Lossless format with four bytes per value."""

    dtype: ClassVar[torch.dtype] = torch.float32

    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        out.copy_(values.view(torch.uint8))


@stage("bf16")
class Bf16(_Float, Bf16Options):
    """Two bytes per value, with 8 significant bits and the range of fp32."""

    dtype: ClassVar[torch.dtype] = torch.bfloat16
    cast: ClassVar[torch.dtype | None] = torch.bfloat16


@stage("fp16")
class Fp16(_Float, Fp16Options):
    """Two bytes per value, with 11 significant bits. Values below 6e-5 lose precision; those above 65504 saturate."""

    dtype: ClassVar[torch.dtype] = torch.float16
