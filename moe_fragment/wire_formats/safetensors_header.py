"""Reads and validates the header of a safetensors file, which gives the name, shape and dtype of each tensor."""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, BinaryIO

from pydantic import NonNegativeInt, TypeAdapter

DTYPES = {
    "F64": ("float64", 8),
    "F32": ("float32", 4),
    "F16": ("float16", 2),
    "BF16": ("bfloat16", 2),
    "F8_E4M3": ("float8_e4m3fn", 1),
    "F8_E5M2": ("float8_e5m2", 1),
    "F8_E8M0": ("float8_e8m0fnu", 1),
    "I64": ("int64", 8),
    "I32": ("int32", 4),
    "I16": ("int16", 2),
    "I8": ("int8", 1),
    "U8": ("uint8", 1),
    "BOOL": ("bool", 1),
}
"""For each supported dtype of safetensors, its name in torch and its size in bytes."""
_MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""


@dataclass(frozen=True)
class HeaderEntry:
    """The description of one tensor."""

    dtype: str
    shape: tuple[NonNegativeInt, ...]
    data_offsets: tuple[NonNegativeInt, NonNegativeInt]


Header = dict[str, HeaderEntry]
_HEADER = TypeAdapter(Header)


def read_header(stream: BinaryIO, name: str, file_bytes: int) -> tuple[Header, int]:
    """Return the header of the file `name`, and the offset of the data that follows it.

    Raises:
        ValueError: the file is damaged or incomplete, or has an unsupported dtype.
    """
    size_bytes = int.from_bytes(stream.read(8), "little")
    text = stream.read(size_bytes) if size_bytes <= _MAX_HEADER_BYTES else b""
    try:
        entries = {key: entry for key, entry in json.loads(text).items() if key != "__metadata__"}
    except ValueError, AttributeError, RecursionError:
        raise invalid_header(name) from None
    header = parse_header(entries, name)
    data_offset = 8 + size_bytes
    if file_bytes != (expected_bytes := data_offset + data_bytes(header)):
        raise ValueError(
            f"{name} has {file_bytes} bytes, expected {expected_bytes} according to its header; "
            "the file is damaged or incomplete"
        )
    return header, data_offset


def parse_header(entries: Mapping[str, Any], name: str) -> Header:
    """Validate the entries of the file `name`, and return them in the order of their data.

    Raises:
        ValueError: the entries are damaged, or have an unsupported dtype.
    """
    try:
        header = dict(sorted(_HEADER.validate_python(entries).items(), key=lambda item: item[1].data_offsets))
    except ValueError:
        raise invalid_header(name) from None
    start = 0
    for key, entry in header.items():
        if entry.dtype not in DTYPES:
            raise ValueError(f"tensor {key} in {name} has the unsupported dtype {entry.dtype}")
        end = start + math.prod(entry.shape) * DTYPES[entry.dtype][1]
        if entry.data_offsets != (start, end):
            raise ValueError(f"{name} has invalid data offsets for {key}")
        start = end
    return header


def data_bytes(header: Header) -> int:
    """Return the size of the data that a header describes."""
    return max((entry.data_offsets[1] for entry in header.values()), default=0)


def invalid_header(name: str) -> ValueError:
    """Return the error for a file that does not begin with a header."""
    return ValueError(f"{name} has no valid safetensors header; it may be damaged or a Git LFS pointer")
