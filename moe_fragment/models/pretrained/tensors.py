"""Lazy access to the tensors in weight files, and a fingerprint of their content.

Safetensors data is read with plain file reads: mapped pages would count as resident memory, and the library's own
reader holds the GIL, which stalls heartbeats on slow storage.
"""

from __future__ import annotations

import hashlib
import json
import math
import zipfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import torch
from safetensors import safe_open

_DTYPES = {
    "F64": torch.float64,
    "F32": torch.float32,
    "F16": torch.float16,
    "BF16": torch.bfloat16,
    "F8_E4M3": torch.float8_e4m3fn,
    "F8_E5M2": torch.float8_e5m2,
    "F8_E8M0": torch.float8_e8m0fnu,
    "I64": torch.int64,
    "I32": torch.int32,
    "I16": torch.int16,
    "I8": torch.int8,
    "U8": torch.uint8,
    "BOOL": torch.bool,
}
# Checkpoints store the fingerprint, so these three constants are part of the format.
_SAMPLE_BYTES = 2**26
_PAGE_BYTES = 4096
_WINDOWS = 8


class LazyTensor(Protocol):
    """A tensor whose shape and dtype are known before its values are read."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def dtype(self) -> torch.dtype: ...

    def read(self, index: int | None = None) -> torch.Tensor:
        """Read the whole tensor, or one matrix of a stack of experts."""


@dataclass(frozen=True)
class FileTensor:
    """A tensor as a weight file stores it."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    read_bytes: Callable[[int, int], torch.Tensor]
    """Function that reads `(offset, length)` bytes of the tensor's data as a uint8 tensor."""

    def read(self, index: int | None = None) -> torch.Tensor:
        """Read the whole tensor from its file, or only entry `index` of its first dimension."""
        shape = self.shape if index is None else self.shape[1:]
        size_bytes = math.prod(shape) * self.dtype.itemsize
        return self.read_bytes((index or 0) * size_bytes, size_bytes).view(self.dtype).view(shape)


def open_tensors(files: Sequence[Path]) -> dict[str, FileTensor]:
    """Return lazy readers for all tensors in the given safetensors or PyTorch files, by key."""
    tensors: dict[str, FileTensor] = {}
    for path in files:
        tensors |= _open_safetensors(path) if path.suffix == ".safetensors" else _open_pytorch(path)
    if not tensors:
        raise ValueError("the model's weight files contain no tensors")
    return tensors


def fingerprint(tensors: Mapping[str, FileTensor]) -> str:
    """Hash the key, shape, dtype and a sample of every tensor: 64 MiB in all, but at least 4 KiB of each.

    The result does not depend on paths or sharding. It tells models apart; it is not an integrity check.
    """
    sample_bytes = max(_PAGE_BYTES, _SAMPLE_BYTES // len(tensors))
    windows = min(_WINDOWS, sample_bytes // _PAGE_BYTES)

    def hash_tensor(key: str) -> bytes:
        tensor = tensors[key]
        digest = hashlib.sha256(f"{key} {tensor.shape} {tensor.dtype}".encode())
        size_bytes = math.prod(tensor.shape) * tensor.dtype.itemsize
        stride = max(_PAGE_BYTES, math.ceil(size_bytes / windows))
        for start in range(0, size_bytes, stride):
            length = min(sample_bytes // windows, stride, size_bytes - start)
            digest.update(tensor.read_bytes(start, length).numpy().data)
        return digest.digest()

    with ThreadPoolExecutor(8) as pool:  # hides the latency of network file systems
        return hashlib.sha256(b"".join(pool.map(hash_tensor, sorted(tensors)))).hexdigest()[:32]


def _open_safetensors(path: Path) -> dict[str, FileTensor]:
    with safe_open(path, "pt", backend="pread"), path.open("rb") as file:  # the library validates the header
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        data_offset = file.tell()
    header.pop("__metadata__", None)
    tensors = {}
    for key, entry in header.items():
        if entry["dtype"] not in _DTYPES:
            raise ValueError(f"tensor {key} in {path.name} has the unsupported dtype {entry['dtype']}")
        read = partial(_read_file, path, data_offset + entry["data_offsets"][0])
        tensors[key] = FileTensor(tuple(entry["shape"]), _DTYPES[entry["dtype"]], read)
    return tensors


def _read_file(path: Path, offset: int, start: int, length: int) -> torch.Tensor:
    data = torch.empty(length, dtype=torch.uint8, device="cpu")
    with path.open("rb") as file:
        file.seek(offset + start)
        if file.readinto(data.numpy().data) != length:
            raise OSError(f"{path}: the file was truncated while it was being read")
    return data


def _open_pytorch(path: Path) -> dict[str, FileTensor]:
    def read(tensor: torch.Tensor, start: int, length: int) -> torch.Tensor:
        return tensor.detach().contiguous().view(-1).view(torch.uint8)[start : start + length].clone()

    state = torch.load(path, map_location="cpu", weights_only=True, mmap=zipfile.is_zipfile(path))
    return {
        key: FileTensor(tuple(value.shape), value.dtype, partial(read, value)) for key, value in state.items()
    }
