"""Streams tensors into a safetensors file in any order, so that they need not be in memory together.

A file holds the header's size in eight bytes, the JSON header, and the packed tensor data. The output is identical to
that of the safetensors library, whose writer needs all tensors on the CPU at once.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Protocol

import torch

_DTYPE_NAMES = {
    torch.int64: "I64",
    torch.float64: "F64",
    torch.float32: "F32",
    torch.int32: "I32",
    torch.bfloat16: "BF16",
    torch.float16: "F16",
    torch.int16: "I16",
    torch.int8: "I8",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}
"""Safetensors dtype names in file order: widest first, so that every tensor is aligned."""


class Outline(Protocol):
    """The shape and dtype of a tensor."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def dtype(self) -> torch.dtype: ...


def encode_header(
    outlines: Mapping[str, Outline], metadata: Mapping[str, str] | None = None, *, last: str | None = None
) -> tuple[bytes, dict[str, tuple[int, int]]]:
    """Return the bytes that precede a file's data, and each tensor's byte range within the data, in file order.

    `last` names a uint8 tensor to place after all others.
    """
    header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    offsets, offset, order = {}, 0, list(_DTYPE_NAMES)
    for name in sorted(outlines, key=lambda name: (name == last, order.index(outlines[name].dtype), name)):
        outline = outlines[name]
        end = offset + math.prod(outline.shape) * outline.dtype.itemsize
        header[name] = {
            "dtype": _DTYPE_NAMES[outline.dtype],
            "shape": list(outline.shape),
            "data_offsets": [offset, end],
        }
        offsets[name] = offset, end
        offset = end
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text, offsets


class SafetensorsWriter:
    """A context manager that writes a safetensors file one tensor at a time.

    `outlines` declares the name, shape and dtype of every tensor in advance; meta tensors are enough.
    """

    def __init__(
        self, path: Path, outlines: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None
    ) -> None:
        header, self._offsets = encode_header(outlines, metadata)
        self._begin = len(header)
        self._file = path.open("wb")
        self._file.write(header)

    def write(self, name: str, tensor: torch.Tensor) -> None:
        """Write one of the declared tensors. Each must be written exactly once."""
        begin, end = self._offsets.pop(name)
        data = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
        assert data.numel() == end - begin, name
        self._file.seek(self._begin + begin)
        self._file.write(data.numpy().data)

    def __enter__(self) -> SafetensorsWriter:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()
        assert kind is not None or not self._offsets, f"{min(self._offsets)} was not written"
