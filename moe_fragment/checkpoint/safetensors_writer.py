"""Writes a safetensors file one tensor at a time, in any order: what goes into it need never be in memory together.

The format is eight bytes with the size of a header, the header in JSON, and the tensors' bytes without gaps. Files are
equal to those of safetensors' own writer, which wants all tensors at once, on the CPU.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType

import torch

_NAMES = {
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
"""In the order in which a file holds them: the widest numbers first, so that all are aligned."""


class TensorFile:
    """A file that is being written; a context that closes it.

    Args:
        path: of the file.
        outlines: every tensor that it will hold, by name; only shapes and types count, they may be on the meta device.
        metadata: to be read by whoever opens it.

    Raises:
        OSError: it cannot be written.
    """

    def __init__(
        self, path: Path, outlines: Mapping[str, torch.Tensor], metadata: Mapping[str, str] | None = None
    ) -> None:
        header: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
        self._places: dict[str, tuple[int, int]] = {}
        at = 0
        order = list(_NAMES)
        for name, outline in sorted(outlines.items(), key=lambda item: (order.index(item[1].dtype), item[0])):
            end = at + outline.numel() * outline.itemsize
            header[name] = {
                "dtype": _NAMES[outline.dtype],
                "shape": list(outline.shape),
                "data_offsets": [at, end],
            }
            self._places[name] = at, end
            at = end
        text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
        text += b" " * (-len(text) % 8)
        self._begin = 8 + len(text)
        self._file = path.open("wb")
        self._file.write(len(text).to_bytes(8, "little") + text)

    def write(self, name: str, tensor: torch.Tensor) -> None:
        """Put down a tensor, each once."""
        begin, end = self._places.pop(name)
        data = tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8)
        assert data.numel() == end - begin, name
        self._file.seek(self._begin + begin)
        self._file.write(data.numpy().data)

    def __enter__(self) -> TensorFile:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._file.close()
        assert kind is not None or not self._places, f"{min(self._places)} was not written"
