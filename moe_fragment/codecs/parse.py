"""Builds a codec from its specification in a recipe."""

from __future__ import annotations

from moe_fragment.codecs import stages
from moe_fragment.codecs.codec import Codec
from moe_fragment.codecs.stage import STAGES, discover
from moe_fragment.wire_formats.codecs import read_stages


def parse_codec(spec: object) -> Codec:
    """Validate `spec`, a value of the recipe field `sync.codec`, and build the codec that it describes."""
    discover(stages)
    return Codec(*read_stages(spec, STAGES))
