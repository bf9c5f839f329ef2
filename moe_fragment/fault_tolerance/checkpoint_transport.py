"""Converts parameters of a checkpoint to a stream of messages, and writes such a stream to disk.

Several ranks can each stream an equal share. A stream begins with a JSON header that lists its tensors. Their data
follows in the order of the receiver's file, so the receiver writes and hashes each message as it arrives. Every message
ends with a checksum, because TCP's own is too weak for hundreds of gigabytes.
"""

from __future__ import annotations

import contextlib
import json
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import xxhash
from pydantic import BaseModel, NonNegativeInt

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint, Manifest
from moe_fragment.checkpoint.rank_file import CHUNK_BYTES, RankFileWriter
from moe_fragment.checkpoint.rng_state import RANDOM_KINDS
from moe_fragment.checkpoint.safetensors_writer import encode_header
from moe_fragment.checkpoint.user_state import USER
from moe_fragment.sync.canonical import interval
from moe_fragment.sync.sharded_state import MOMENTS
from moe_fragment.sync.state import FEEDBACK, LOST, OUTER, PUSHED, SERVED_PREFIX

END_OF_STREAM = torch.empty(0, dtype=torch.uint8)
"""The message that a sender appends to a stream, or sends to abandon one."""
_LOCAL_KINDS = {FEEDBACK, LOST, PUSHED, USER, *RANDOM_KINDS}
"""Tensor kinds that are specific to one cluster and are never sent. Neither is a parameter server's state."""
_BUFFER = "buffer"
_CHECKSUM_BYTES = 8
_Chunk = tuple[str, int, int]
"""A tensor's key, and the offset and length of a range of its bytes."""
_MAX_STREAM_BYTES = 1 << 44


class _Header(BaseModel):
    """The first message of a stream."""

    source: str
    outer_as_weight: bool
    tensors: dict[str, tuple[str, list[NonNegativeInt]]]
    """The dtype and shape of each tensor, by key."""
    manifest: dict[str, Any] = {}


def serialize_checkpoint(
    checkpoint: Checkpoint,
    names: Sequence[str],
    *,
    buffers: bool,
    half_moments: bool = False,
    local: bool = False,
    share: tuple[int, int] = (0, 1),
    notes: Mapping[str, Any] | None = None,
) -> Iterator[torch.Tensor]:
    """Yield the parameters `names` of a checkpoint as uint8 messages of bounded size, for an `Inbox`.

    Only the data that is sent is read and verified.

    Args:
        buffers: include the model's buffers. Ignored if the clusters form a pipeline. In that case, a buffer is sent
            only if its layer has a parameter in `names`.
        half_moments: send optimizer moments in bf16.
        local: whether the copy is for this same cluster. If so, keep the error-feedback residuals and the cluster's
            locally trained weights. Otherwise, the fleet's last synced weights replace the local weights.
        share: (index, count). The data is divided into `count` equal streams, and stream `index` is yielded. Stream 0
            also carries the manifest and the buffers.
        notes: further entries of `Inbox.header`.
    """
    manifest = checkpoint.manifest
    wanted = set(names)
    header: dict[str, Any] = {**(notes or {}), "source": checkpoint.digest, "outer_as_weight": not local}
    tensors: dict[str, torch.Tensor] = {}
    if not share[0]:
        fields: dict[str, Any] = manifest.to_json() | {"user_state": {}}
        header["manifest"] = fields
        for field in ("sizes", "steps", "shapes"):
            fields[field] = {name: value for name, value in fields[field].items() if name in wanted}
        layers = {_layer_of(name) for name in wanted}
        tensors = {
            key: buffer
            for key, buffer in checkpoint.tensors(_BUFFER).items()
            if (_layer_of(key.split("|")[1]) in layers if manifest.chain else buffers)
        }
    for kind, name, offset, size in _ranges(checkpoint, sorted(wanted), share, local=local):
        dtype = torch.bfloat16 if half_moments and kind in MOMENTS else torch.float32
        tensors[f"{kind}|{name}|{offset}"] = torch.empty(size, dtype=dtype, device="meta")
    header["tensors"] = {
        key: [str(tensor.dtype).removeprefix("torch."), tensor.shape] for key, tensor in tensors.items()
    }

    def read(key: str, start: int, length: int) -> torch.Tensor:
        kind, name, offset = key.split("|")
        tensor = tensors[key]
        if kind == _BUFFER:
            return tensor.reshape(-1).view(torch.uint8)[start : start + length]
        values = checkpoint.read(
            kind, name, int(offset) + start // tensor.itemsize, length // tensor.itemsize
        )
        return values.to(tensor.dtype).view(torch.uint8)

    yield _pack([torch.frombuffer(bytearray(json.dumps(header).encode()), dtype=torch.uint8)])
    for chunks in _plan_messages(tensors):
        yield _pack([read(*chunk) for chunk in chunks])


def _ranges(
    checkpoint: Checkpoint, names: Sequence[str], share: tuple[int, int], *, local: bool
) -> Iterator[tuple[str, str, int, int]]:
    """Yield (kind, parameter name, offset, size) for each range of elements in one share of the data."""
    omitted = _LOCAL_KINDS - {FEEDBACK, LOST} if local else _LOCAL_KINDS
    kinds = sorted(
        kind for kind in checkpoint.kinds - omitted - {_BUFFER} if not kind.startswith(SERVED_PREFIX)
    )
    held = [
        (kind, name, checkpoint.manifest.sizes[name])
        for name in names
        for kind in kinds
        if checkpoint.holds(kind, name) and (local or kind != WEIGHT or not checkpoint.holds(OUTER, name))
    ]
    first, last = interval(sum(size for *_, size in held), *share)
    start = 0
    for kind, name, size in held:
        low = max(start, first)
        high = min(start + size, last)
        if low < high:
            yield kind, name, low - start, high - low
        start += size


def _plan_messages(tensors: Mapping[str, torch.Tensor]) -> list[list[_Chunk]]:
    """Return the contents of each data message. Large tensors are split, and small ones share a message."""
    messages: list[list[_Chunk]] = []
    room = 0
    for key, (begin, end) in encode_header(tensors)[1].items():
        for start in range(0, end - begin, CHUNK_BYTES):
            length = min(CHUNK_BYTES, end - begin - start)
            if length > room:
                messages.append([])
                room = CHUNK_BYTES
            messages[-1].append((key, start, length))
            room -= length
    return messages


def _layer_of(name: str) -> str | None:
    """Return the decoder layer number in a parameter's or buffer's name, if it has one."""
    return next((part for part in name.split(".") if part.isdigit()), None)


def _pack(parts: Sequence[torch.Tensor]) -> torch.Tensor:
    message = torch.cat([*parts, torch.empty(_CHECKSUM_BYTES, dtype=torch.uint8)])
    data = message.numpy().data
    data[-_CHECKSUM_BYTES:] = xxhash.xxh3_64_digest(data[:-_CHECKSUM_BYTES])
    return message


class Inbox:
    """Writes one stream of `serialize_checkpoint` to tensor files in `directory`.

    `name` identifies the sender in file names and errors. `share` is the stream's index, if there are several.
    """

    def __init__(self, directory: Path, name: str, share: int = 0) -> None:
        self.directory = directory
        self.name = name
        self._share = share
        self.header: dict[str, Any] = {}
        """The stream's header. Its key `source` holds the hash of the sender's checkpoint."""
        self.files: list[dict[str, Any]] = []
        """The manifest entries of the written files, once the stream is complete."""
        self.received_bytes = self.total_bytes = 0
        self._expected: deque[list[_Chunk]] = deque()
        self._writers: dict[str, RankFileWriter] = {}
        """The open files, each by the prefix of the keys whose data it stores."""

    @property
    def is_complete(self) -> bool:
        """Whether all messages of the stream have arrived."""
        return bool(self.header) and not self._expected

    def manifest(self) -> Manifest:
        """Return the sender's manifest, restricted to the parameters sent. Only stream 0 has it."""
        return Manifest.from_json(self.header["manifest"], f"from {self.name}")

    def take(self, message: torch.Tensor) -> None:
        """Verify and write the next message. The last one also flushes the files to disk.

        Raises:
            OSError: a file cannot be written.
            ValueError: the message is corrupt or malformed.
        """
        data = message[:-_CHECKSUM_BYTES]
        checksum = message[-_CHECKSUM_BYTES:]
        if xxhash.xxh3_64_digest(data.numpy().data) != checksum.numpy().tobytes():
            raise ValueError(
                f"the checkpoint from {self.name} was corrupted in transit; if this recurs, check the network hardware"
            )
        try:
            if self.header:
                self._write(data)
            else:
                self._open(data.numpy().tobytes())
            if self.is_complete:
                self.files = [writer.finish() for writer in self._writers.values()]
        except OSError as error:
            raise OSError(f"{self.directory}: {error}") from None

    def _open(self, text: bytes) -> None:
        try:
            header = _Header.model_validate_json(text, strict=True).model_dump()
            tensors = {
                key: torch.empty(shape, dtype=getattr(torch, dtype), device="meta")
                for key, (dtype, shape) in header["tensors"].items()
            }
            if sum(tensor.nbytes for tensor in tensors.values()) > _MAX_STREAM_BYTES:
                raise ValueError("it announces too much data")
        except (ValueError, AttributeError, TypeError, RuntimeError) as error:
            raise ValueError(f"the checkpoint from {self.name} has an invalid header: {error}") from None
        self.header = header
        self._expected = deque(_plan_messages(tensors))
        self.total_bytes = sum(tensor.nbytes for tensor in tensors.values())
        # Global weights cross the link once, and are stored a second time as the local weights.
        weights = {
            WEIGHT + key.removeprefix(OUTER): tensor
            for key, tensor in tensors.items()
            if header["outer_as_weight"] and key.startswith(f"{OUTER}|")
        }
        self.directory.mkdir(parents=True, exist_ok=True)
        for prefix, suffix, outlines in (("", "", tensors), (f"{OUTER}|", "-weights", weights)):
            if outlines:
                path = self.directory / f"{self.name}-{self._share:05d}{suffix}.safetensors"
                self._writers[prefix] = RankFileWriter(path, outlines)

    def _write(self, data: torch.Tensor) -> None:
        if not self._expected or len(data) != sum(length for *_, length in self._expected[0]):
            raise ValueError(
                f"the checkpoint from {self.name} does not have the size that its header announces"
            )
        start = 0
        for key, _, length in self._expected.popleft():
            for prefix, writer in self._writers.items():
                if key.startswith(prefix):
                    writer.write(data[start : start + length])
            start += length
        self.received_bytes += start

    def close(self) -> None:
        """Close the files of an unfinished stream."""
        for writer in self._writers.values():
            with contextlib.suppress(OSError):  # on a full disk, closing fails like the write before it
                writer.close()
