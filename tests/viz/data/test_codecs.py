"""Tests that codec display properties match the real codecs."""

from __future__ import annotations

import math
from typing import Any

import pytest

from moe_fragment.codecs import parse_codec
from moe_fragment.viz.data.codecs import encoding

CASES: list[tuple[Any, str]] = [
    (None, "fp32"),
    ("none", "fp32"),
    ("int4", "int4"),
    ("sign", "sign"),
    ("sigma", "sigma"),
    ({"sigma": {"bits": 3}}, "sigma"),
    ({"int8": {"block": 256}}, "int8"),
    ({"topk": {"k": 1024}}, "top 25 %"),
    ([{"topk": {"block": 4096, "k": 64}}, {"sigma": {"bits": 2}}], "top 1.6 % at 2 bits"),
]


@pytest.mark.parametrize(("written", "label"), CASES)
def test_density_and_bits_are_those_of_the_codec(written: Any, label: str) -> None:
    found, codec = encoding(written), parse_codec(written)
    assert found.label == label
    assert found.bits == codec.value_bits
    assert found.density == (codec.sparsifier.density if codec.sparsifier else 1.0)


def test_codec_is_parsed_from_a_table_cell() -> None:
    assert encoding("{topk: {k: 256}}") == encoding({"topk": {"k": 256}})
    assert encoding(math.nan).name == "fp32"


def test_density_that_depends_on_the_data() -> None:
    found = encoding([{"threshold": {"rms": 2.0}}, "int8"])
    assert math.isnan(found.density)
    assert found.label == "largest values at 8 bits"
