"""Display properties of sync codecs: value format, bit width and density."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.schema import parse_yaml
from moe_fragment.wire_formats.codec_stages import PursuitOptions
from moe_fragment.wire_formats.codecs import LOSSLESS, read_codec

PLAIN = LOSSLESS
_PLAIN_BITS = float(read_codec(None).value_bits)


@dataclass(frozen=True, kw_only=True)
class Encoding:
    """A summary of `sync.codec`, the compression of the updates that clusters exchange, for labels and filters."""

    name: str
    """The codec's compression stages without their options, such as `int4` or `topk + sigma`; `fp32` if none."""
    bits: float
    """Bits per transmitted value; NaN for an unknown format."""
    density: float = 1.0
    """Fraction of the values that is transmitted; NaN if it depends on the data."""
    config: Any = None
    """The original value of `sync.codec`."""

    @property
    def density_label(self) -> str:
        """The percentage of values that the codec sends, formatted for display."""
        return "depends on the data" if math.isnan(self.density) else f"{round(100 * self.density, 1):g} %"

    @property
    def label(self) -> str:
        """A short display name, such as `int4` or `top 1.6 % at 2 bits`."""
        if self.density == 1.0:
            return self.name
        sent = "largest values" if math.isnan(self.density) else f"top {self.density_label}"
        return sent if self.bits == _PLAIN_BITS else f"{sent} at {self.bits:g} bits"


def encoding(config: Any) -> Encoding:
    """Summarize a `sync.codec` value from a recipe or a sweep table. None means uncompressed."""
    if isinstance(config, str):
        config = parse_yaml(config)
    if config is None or (isinstance(config, float) and math.isnan(config)) or config == "none":
        return Encoding(name=PLAIN, bits=_PLAIN_BITS)
    entries = config if isinstance(config, list) else [config]
    name = " + ".join(next(iter(entry)) if isinstance(entry, Mapping) else str(entry) for entry in entries)
    try:
        codec = read_codec(config)
    except ValueError:  # written by another version
        return Encoding(name=name, bits=math.nan, config=config)
    sent = codec.sparsifier
    density = 1.0 if sent is None else math.nan if sent.kept(1) is None else sent.density
    bits = codec.values.bits if isinstance(codec.values, PursuitOptions) else codec.value_bits
    return Encoding(name=name, bits=float(bits), density=density, config=config)
