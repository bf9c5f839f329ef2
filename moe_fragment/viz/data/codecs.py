"""Codecs as people compare them: format of the values, bits of each, and which part of them is sent."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.schema import parse_yaml
from moe_fragment.settings.codec_stages import PursuitOptions
from moe_fragment.settings.codecs import LOSSLESS, read_codec

PLAIN = LOSSLESS
_PLAIN_BITS = float(read_codec(None).value_bits)


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """Encoding of what clusters send each other for the trunk."""

    name: str
    """Names of the stages, without options: `int4`, `topk`, `topk + sigma`; `fp32` without a codec."""
    bits: float
    """Bits of each value that is sent; NaN for a format that is not known here."""
    density: float = 1.0
    """Part of the values that is sent; NaN where that depends on the data."""
    written: Any = None
    """The codec as a recipe has it."""

    @property
    def part(self) -> str:
        """The density in words."""
        return "depends on the data" if math.isnan(self.density) else f"{round(100 * self.density, 1):g} %"

    @property
    def label(self) -> str:
        """The shortest name for it: `int4`, `top 1.6 % at 2 bits`."""
        if self.density == 1.0:
            return self.name
        sent = "largest values" if math.isnan(self.density) else f"top {self.part}"
        return sent if self.bits == _PLAIN_BITS else f"{sent} at {self.bits:g} bits"


def encoding(written: Any) -> Encoding:
    """The encoding of the `codec` of a recipe's `sync` section, or of its text in a sweep's table; None for none."""
    if isinstance(written, str):
        written = parse_yaml(written)
    if written is None or (isinstance(written, float) and math.isnan(written)) or written == "none":
        return Encoding(name=PLAIN, bits=_PLAIN_BITS)
    entries = written if isinstance(written, list) else [written]
    name = " + ".join(next(iter(entry)) if isinstance(entry, Mapping) else str(entry) for entry in entries)
    try:
        codec = read_codec(written)
    except ValueError:  # of another version
        return Encoding(name=name, bits=math.nan, written=written)
    sent = codec.sparsifier
    density = 1.0 if sent is None else math.nan if sent.kept(1) is None else sent.density
    bits = codec.values.bits if isinstance(codec.values, PursuitOptions) else codec.value_bits
    return Encoding(name=name, bits=float(bits), density=density, written=written)
