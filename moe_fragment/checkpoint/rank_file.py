"""Writes a checkpoint's tensor files in one pass, and verifies the parts of them that are read.

Each tensor is divided into blocks. The file's last tensor, `~checksums`, holds the XXH3 hash of every block. The file's
entry in the manifest records the block size and a hash of that table. A reader can thus verify any range on its own.

The entry also has a BLAKE2b hash of the whole file, which version 1 of the format requires. Only files without block
checksums are verified against it.
"""

from __future__ import annotations

import hashlib
import math
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
import xxhash

from moe_fragment.checkpoint.safetensors_writer import Outline, encode_header
from moe_fragment.models.pretrained.tensors import FileTensor, open_safetensors
from moe_fragment.run_directory import DamagedError

CHECKSUMS = "~checksums"
CHUNK_BYTES = 2**22
"""Tensors are copied, written and read in chunks of this size, which is a multiple of every block size."""
_DIGEST_BYTES = 8


@dataclass(frozen=True)
class ChunkedTensor:
    """A tensor's data as uint8 tensors of `CHUNK_BYTES` each. The last one may be shorter."""

    shape: tuple[int, ...]
    dtype: torch.dtype
    chunks: Sequence[torch.Tensor]

    @staticmethod
    def of(tensor: torch.Tensor) -> ChunkedTensor:
        """Split a tensor into chunks, which share its memory if it is contiguous."""
        data = tensor.detach().contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
        return ChunkedTensor(tuple(tensor.shape), tensor.dtype, data.split(CHUNK_BYTES) if len(data) else ())


Tensors = Mapping[str, torch.Tensor | ChunkedTensor]


def write_rank_file(path: Path, tensors: Tensors) -> dict[str, Any]:
    """Write, hash and fsync a safetensors file. Return its entry for the manifest's list of files."""
    with closing(RankFileWriter(path, tensors)) as writer:
        for key in writer.outlines:
            tensor = tensors[key]
            for chunk in (tensor if isinstance(tensor, ChunkedTensor) else ChunkedTensor.of(tensor)).chunks:
                writer.write(chunk)
        return writer.finish()


class RankFileWriter:
    """Writes and hashes a tensor file chunk by chunk. `outlines` declares all its tensors in advance."""

    def __init__(self, path: Path, outlines: Mapping[str, Outline]) -> None:
        sizes = [_size_bytes(outline) for outline in outlines.values()]
        # Large blocks keep the table small. Small blocks waste less when a range starts or ends inside one.
        self._block_bytes = min(2**16, max(2**12, 1 << (sum(sizes) >> 15).bit_length()))
        table_bytes = _DIGEST_BYTES * sum(math.ceil(size / self._block_bytes) for size in sizes)
        header, offsets = encode_header(
            {**outlines, CHECKSUMS: ChunkedTensor((table_bytes,), torch.uint8, ())}, last=CHECKSUMS
        )
        *keys, _ = offsets
        self.outlines = {key: outlines[key] for key in keys}
        """The tensors in the order in which they must be written."""
        self._table, self._whole = bytearray(), hashlib.blake2b(header, digest_size=16)
        self._name, self._file = path.name, path.open("wb")
        self._file.write(header)

    def write(self, chunk: torch.Tensor) -> None:
        """Append a uint8 tensor with the next `CHUNK_BYTES` of the current tensor, or with its shorter remainder."""
        data = chunk.cpu().numpy().data
        self._file.write(data)
        self._whole.update(data)
        self._table += _hash_blocks(data, self._block_bytes)

    def finish(self) -> dict[str, Any]:
        """Complete, fsync and close the file. Return its entry for the manifest's list of files."""
        with self._file as file:
            file.write(self._table)
            self._whole.update(self._table)
            file.flush()
            os.fsync(file.fileno())
            return {
                "name": self._name,
                "bytes": file.tell(),
                "blake2b": self._whole.hexdigest(),
                "blocks": {
                    "bytes": self._block_bytes,
                    "xxh3": _hash_table(bytes(self._table), self.outlines),
                },
                "tensors": sorted(self.outlines),
            }

    def close(self) -> None:
        """Close the file, even if it is incomplete."""
        self._file.close()


class RankFile:
    """Reads one tensor file of a checkpoint, and raises `DamagedError` instead of returning corrupt data.

    `entry` is the file's entry in the manifest. The constructor checks only the file's size.
    """

    def __init__(self, directory: Path, entry: Mapping[str, Any]) -> None:
        self.path: Path = directory / entry["name"]
        self._blake2b, blocks = entry["blake2b"], entry.get("blocks")
        self._blocks = None if blocks is None else (int(blocks["bytes"]), blocks["xxh3"])
        if not self.path.is_file():
            raise DamagedError(f"{self.path}: missing from the checkpoint")
        if (size := self.path.stat().st_size) != entry["bytes"]:
            raise DamagedError(f"{self.path}: the file has {size} bytes, expected {entry['bytes']}")
        self._tensors: dict[str, FileTensor] | None = None

    def open(self) -> dict[str, FileTensor]:
        """Return lazy readers for the file's tensors. From now on, they survive the file's deletion."""
        if self._tensors is None:
            with _reading(self.path):
                if self._blocks is None:
                    _check(self.path, hash_file(self.path) == self._blake2b)
                    self._tensors = open_safetensors(self.path, keep_open=True)
                else:
                    self._tensors = _open_blocks(self.path, *self._blocks)
        return self._tensors

    def verify(self) -> None:
        """Verify the whole file."""
        tensors = self.open()
        for tensor in tensors.values() if self._blocks else ():
            size = _size_bytes(tensor)
            for start in range(0, size, CHUNK_BYTES):
                tensor.read_bytes(start, min(CHUNK_BYTES, size - start))


def hash_file(path: Path) -> str:
    """Return the BLAKE2b hash of a file, as a manifest records it."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, lambda: hashlib.blake2b(digest_size=16)).hexdigest()


def _open_blocks(path: Path, block_bytes: int, table_hash: str) -> dict[str, FileTensor]:
    try:
        stored = open_safetensors(path, keep_open=True)
    except ValueError:
        raise DamagedError(f"{path}: damaged since it was written: invalid safetensors header") from None
    _check(path, CHECKSUMS in stored)
    checksums = stored.pop(CHECKSUMS)
    table = checksums.read_bytes(0, _size_bytes(checksums)).numpy().tobytes()
    _check(path, _hash_table(table, stored) == table_hash)

    def read(tensor: FileTensor, first_block: int, start: int, length: int) -> torch.Tensor:
        block, skipped = divmod(start, block_bytes)
        end = min(math.ceil((start + length) / block_bytes) * block_bytes, _size_bytes(tensor))
        with _reading(path):
            data = tensor.read_bytes(start - skipped, end - start + skipped)
        digests = _hash_blocks(data.numpy().data, block_bytes)
        _check(path, table.startswith(digests, (first_block + block) * _DIGEST_BYTES))
        return data[skipped : skipped + length]

    tensors, blocks = {}, 0
    for key, tensor in stored.items():  # in file order
        tensors[key] = FileTensor(tensor.shape, tensor.dtype, partial(read, tensor, blocks))
        blocks += math.ceil(_size_bytes(tensor) / block_bytes)
    return tensors


def _size_bytes(tensor: Outline) -> int:
    return math.prod(tensor.shape) * tensor.dtype.itemsize


def _hash_blocks(data: memoryview, block_bytes: int) -> bytes:
    starts = range(0, len(data), block_bytes)
    return b"".join([xxhash.xxh3_64_digest(data[start : start + block_bytes]) for start in starts])


def _hash_table(table: bytes, tensors: Mapping[str, Outline]) -> str:
    """Hash the checksum table and the key, dtype and shape of each tensor. `tensors` must be in file order."""
    header = [f"{key} {tensor.dtype} {[*tensor.shape]}\n" for key, tensor in tensors.items()]
    return xxhash.xxh3_128_hexdigest("".join(header).encode() + table)


def _check(path: Path, is_intact: bool) -> None:
    if not is_intact:
        raise DamagedError(f"{path}: damaged since it was written: checksum mismatch")


@contextmanager
def _reading(path: Path) -> Iterator[None]:
    try:
        yield
    except DamagedError:
        raise
    except (OSError, ValueError) as error:
        raise DamagedError(f"{path}: cannot be read ({error})") from None
