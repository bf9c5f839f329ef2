"""Estimates the size of tensors after a codec has compressed them.

Codecs are described by strings such as `bf16` or `int4, fp32 scale per 128`. Headers and padding are not counted.
"""

from __future__ import annotations

import functools
import re

from moe_fragment.wire_formats.codec_stages import STAGES, BlockScaledOptions, FloatOptions
from moe_fragment.wire_formats.codecs import LOSSLESS, read_codec

FP32_BITS = 32

_SPELLINGS = {"float32": "fp32", "float16": "fp16", "bfloat16": "bf16", "e3m0": "fp4"}
"""Alternative names of number formats, as used in papers."""
_WIDTHS = {
    name: float(stage.width)
    for name, stage in STAGES.items()
    if issubclass(stage, (FloatOptions, BlockScaledOptions))
}
_FORMATS = _WIDTHS | {spelling: _WIDTHS[name] for spelling, name in _SPELLINGS.items()}
_TOPK = re.compile(r"topk (\d+) of (\d+), (\d+(?:\.\d+)?)-bit values, (\d+(?:\.\d+)?)-bit indices")
_BLOCKS = re.compile(r"(\w+), (\w+) scale per (\d+)")
EXPECTED = (
    "one of " + ", ".join(_FORMATS) + ", '4-bit', 'int4, fp32 scale per 128', "
    "or 'topk 64 of 4096, 2-bit values, 12-bit indices'"
)


@functools.cache
def bits_per_parameter(codec: str) -> float:
    """Return the mean bits per parameter of an encoding, or raise `ValueError` if it is invalid.

    | encoding | bits |
    |---|---|
    | `fp32`, `float32` | 32 |
    | `fp16`, `float16`, `bf16`, `bfloat16` | 16 |
    | `fp8`, `int8` | 8 |
    | `fp4`, `e3m0`, `int4`, `4-bit` | 4 |
    | `int2` | 2 |
    | `sign` | 1 |
    | `int4, fp32 scale per 128` | 4 + 32 / 128 |
    | `topk K of N, V-bit values, I-bit indices` (SparseLoCo, arXiv:2508.15706) | K (V + I) / N |
    """
    text = " ".join(codec.lower().split())
    if match := _TOPK.fullmatch(text):
        kept, block, value_bits, index_bits = (float(part) for part in match.groups())
        if 0 < kept <= block:
            return kept * (value_bits + index_bits) / block
    elif match := _BLOCKS.fullmatch(text):
        if match[1] in _FORMATS and match[2] in _FORMATS and int(match[3]):
            return _FORMATS[match[1]] + _FORMATS[match[2]] / int(match[3])
    elif match := re.fullmatch(r"(\d+(?:\.\d+)?)[- ]bits?", text):
        if float(match[1]) > 0:
            return float(match[1])
    elif text in _FORMATS:
        return _FORMATS[text]
    raise ValueError(f"expected {EXPECTED}, got {codec!r}")


@functools.lru_cache(maxsize=64)
def describe_codec(codec: str | None) -> str:
    """Expand a codec name into a description from which `bits_per_parameter` can compute the encoded size.

    For a blockwise quantizer, the description includes the scales, as in `int4, fp32 scale per 128`.
    """
    block = getattr(read_codec(codec).values, "block", None)
    return f"{codec}, fp32 scale per {block}" if block else codec or LOSSLESS


def wire_bytes(parameters: float, codec: str) -> float:
    """Return the payload bytes of `parameters` values encoded with `codec`."""
    return parameters * bits_per_parameter(codec) / 8


def ratio_to_fp32(codec: str) -> float:
    """Return the compression ratio of `codec` relative to fp32."""
    return FP32_BITS / bits_per_parameter(codec)
