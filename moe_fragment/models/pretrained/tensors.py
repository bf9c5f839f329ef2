"""Lazy access to the tensors in weight and checkpoint files, and a fingerprint of their content.

Safetensors data is read with plain file reads: mapped pages would count as resident memory, and the library's own
reader holds the GIL, which stalls heartbeats on slow storage.
"""

from __future__ import annotations

import hashlib
import io
import math
import os
import pickle
import weakref
import zipfile
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

import torch

from moe_fragment.wire_formats.safetensors_header import DTYPES, Header, read_header

_DTYPES: dict[str, torch.dtype] = {code: getattr(torch, name) for code, (name, _) in DTYPES.items()}
# Checkpoints store the fingerprint, so these three constants are part of the format.
_SAMPLE_BYTES = 2**26
_PAGE_BYTES = 4096
_WINDOWS = 8


ReadBytes = Callable[[int, int], torch.Tensor]
"""A function that reads `(offset, length)` bytes of a tensor's data as a uint8 tensor."""
ByteReader = Callable[[ReadBytes, int, int], torch.Tensor]
"""A function `(read, offset, length)` that returns the same as `read(offset, length)`, but may use other ranks."""


class TensorMismatchError(ValueError):
    """A checkpoint does not fit its model. The message continues a sentence whose subject is the checkpoint."""


class LazyTensor(Protocol):
    """A tensor whose shape and dtype are known before its values are read."""

    @property
    def shape(self) -> tuple[int, ...]: ...

    @property
    def dtype(self) -> torch.dtype: ...

    def read(self, index: int | None = None) -> torch.Tensor:
        """Read the tensor's values.

        If the tensor stacks the weight matrices of several experts, pass `index` to read only that expert's matrix.
        """

    def through(self, reader: ByteReader) -> LazyTensor:
        """Return the same tensor, with all its file reads made through `reader`."""


@dataclass(frozen=True)
class FileTensor:
    """A handle to a tensor in a weight file. The values are read on demand."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    read_bytes: ReadBytes

    def read(self, index: int | None = None) -> torch.Tensor:
        """Read the whole tensor from its file, or only entry `index` of its first dimension."""
        shape = self.shape if index is None else self.shape[1:]
        size_bytes = math.prod(shape) * self.dtype.itemsize
        return self.read_bytes((index or 0) * size_bytes, size_bytes).view(self.dtype).view(shape)

    def through(self, reader: ByteReader) -> FileTensor:
        """Return the same tensor, with all its file reads made through `reader`."""
        return FileTensor(self.shape, self.dtype, partial(reader, self.read_bytes))


@dataclass(frozen=True)
class UnreadTensor:
    """A tensor in a file that has not been downloaded. Only its header is known."""

    shape: tuple[int, ...]
    dtype: torch.dtype

    def read(self, index: int | None = None) -> torch.Tensor:
        """Raise an error, because the values are not available."""
        raise RuntimeError("the values of a tensor are needed before its file has been downloaded")

    def through(self, reader: ByteReader) -> UnreadTensor:
        """Return this tensor, which makes no file reads."""
        return self


class _OpenFile:
    """A read-only file descriptor that is closed when its last user is garbage collected."""

    def __init__(self, path: Path) -> None:
        self.path, self.descriptor = path, os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.descriptor)


def open_tensors(files: Sequence[Path]) -> dict[str, FileTensor]:
    """Return lazy readers for all tensors in the given safetensors or PyTorch files, by key."""
    tensors: dict[str, FileTensor] = {}
    for path in files:
        tensors |= open_safetensors(path) if path.suffix == ".safetensors" else _open_pytorch(path)
    if not tensors:
        raise ValueError("the model's weight files contain no tensors")
    return tensors


def fingerprint(tensors: Mapping[str, FileTensor]) -> str:
    """Return a hash that identifies a model's weights without reading all of them.

    The hash covers each tensor's key, shape and dtype, and a sample of its data. The samples total about 64 MiB, with
    at least 4 KiB per tensor. The result does not depend on paths or sharding. It is not an integrity check.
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


def open_safetensors(path: Path, *, keep_open: bool = False) -> dict[str, FileTensor]:
    """Return thread-safe lazy readers for a file's tensors. With `keep_open`, they survive the file's deletion.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file is damaged, or has an unsupported dtype.
    """
    file = _OpenFile(path)
    # The default buffer would read 128 KiB for a short header.
    with open(file.descriptor, "rb", buffering=4096, closefd=False) as stream:
        header, data_offset = read_header(stream, path.name, os.fstat(file.descriptor).st_size)
    tensors = {}
    for key, entry in header.items():
        read = partial(_read_file, file if keep_open else path, data_offset + entry.data_offsets[0])
        tensors[key] = FileTensor(entry.shape, _DTYPES[entry.dtype], read)
    return tensors


def unread_tensors(headers: Sequence[Header]) -> dict[str, UnreadTensor]:
    """Return the tensors that the headers of safetensors files describe, by key."""
    return {
        key: UnreadTensor(entry.shape, _DTYPES[entry.dtype])
        for header in headers
        for key, entry in header.items()
    }


def _read_file(source: Path | _OpenFile, offset: int, start: int, length: int) -> torch.Tensor:
    file = _OpenFile(source) if isinstance(source, Path) else source
    data = torch.empty(length, dtype=torch.uint8, device="cpu")
    filled = 0
    while filled < length:  # Linux reads at most 2 GiB per call
        count = os.preadv(file.descriptor, [data.numpy().data[filled:]], offset + start + filled)
        if not count:
            raise OSError(f"{file.path}: the file was truncated while it was being read")
        filled += count
    return data


def _open_pytorch(path: Path) -> dict[str, FileTensor]:
    def read(tensor: torch.Tensor, start: int, length: int) -> torch.Tensor:
        return tensor.detach().contiguous().view(-1).view(torch.uint8)[start : start + length].clone()

    is_zip = zipfile.is_zipfile(path)
    source = (
        path if is_zip else io.BytesIO(path.read_bytes())
    )  # torch holds the GIL to read its legacy format
    try:
        state = torch.load(source, map_location="cpu", weights_only=True, mmap=is_zip)
    except pickle.UnpicklingError:
        if is_zip:
            raise
        raise ValueError(
            f"{path.name} is damaged, or has the format of PyTorch before 1.6, which this release of torch cannot load "
            "safely; convert it to safetensors"
        ) from None
    return {
        key: FileTensor(tuple(value.shape), value.dtype, partial(read, value)) for key, value in state.items()
    }
