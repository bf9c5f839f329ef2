"""Serializes a checkpoint for transfer to another cluster, and writes it to disk there.

The stream is a JSON header followed by safetensors files. Each is sent in chunks and terminated by an empty chunk.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, BinaryIO

import safetensors.torch
import torch
from tqdm import tqdm

from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.rng_state import RANDOM_KINDS
from moe_fragment.checkpoint.user_state import USER
from moe_fragment.sync.sharded_state import MOMENTS
from moe_fragment.sync.state import FEEDBACK, LOST, OUTER, PUSHED, SERVED, SERVED_VELOCITY

_LOCAL_KINDS = {FEEDBACK, LOST, PUSHED, SERVED, SERVED_VELOCITY, USER, *RANDOM_KINDS}
"""Tensor kinds that are specific to one cluster and are never sent."""
_BUFFER = "buffer"
_PART_ELEMENTS = 64 * 2**20
_CHUNK_BYTES = 4 * 2**20


def serialize_checkpoint(
    checkpoint: Checkpoint,
    names: Sequence[str],
    *,
    buffers: bool,
    half_moments: bool = False,
    local: bool = False,
) -> Iterator[bytes]:
    """Serialize the parameters `names` of a checkpoint for transfer.

    Yields a JSON header, then safetensors files of bounded size.

    Args:
        buffers: include the model's buffers. Ignored if the clusters form a pipeline. In that case, a buffer is sent
            only if its layer has a parameter in `names`.
        half_moments: send optimizer moments in bf16.
        local: whether the copy is for this same cluster. If so, keep the error-feedback residuals and the cluster's
            locally trained weights. Otherwise, the fleet's last synced weights replace the local weights.
    """
    manifest, wanted = checkpoint.manifest, set(names)
    fields: dict[str, Any] = manifest.to_json() | {"user_state": {}}
    for field in ("sizes", "steps", "shapes"):
        fields[field] = {name: value for name, value in fields[field].items() if name in wanted}
    omitted = _LOCAL_KINDS - {FEEDBACK, LOST} if local else _LOCAL_KINDS
    kinds = sorted(checkpoint.kinds - omitted - {_BUFFER})
    held = [(kind, name) for kind in kinds for name in checkpoint.names(kind) if name in wanted]
    size = sum(4 * manifest.sizes[name] for _, name in held)
    yield json.dumps({"manifest": fields, "bytes": size, "source": checkpoint.digest}).encode()
    part: dict[str, torch.Tensor] = {}
    layers = {_layer_of(name) for name in wanted}
    for name in checkpoint.names(_BUFFER):
        key = f"{_BUFFER}|{name}|0"
        included = _layer_of(name) in layers if manifest.chain else buffers
        if included and (stored := checkpoint.extra(key)) is not None:
            part[key] = stored
    room = _PART_ELEMENTS
    for kind, name in held:
        source = OUTER if kind == WEIGHT and not local and checkpoint.holds(OUTER, name) else kind
        offset, size = 0, manifest.sizes[name]
        while offset < size:
            count = min(room, size - offset)
            values = checkpoint.read(source, name, offset, count)
            part[f"{kind}|{name}|{offset}"] = (
                values.bfloat16() if half_moments and kind in MOMENTS else values
            )
            offset, room = offset + count, room - count
            if not room:
                yield safetensors.torch.save(part)
                part, room = {}, _PART_ELEMENTS
    if part:
        yield safetensors.torch.save(part)


def _layer_of(name: str) -> str | None:
    """Return the decoder layer number in a parameter's or buffer's name, if it has one."""
    return next((part for part in name.split(".") if part.isdigit()), None)


def split_chunks(data: bytes) -> Iterator[torch.Tensor]:
    """Yield `data` as uint8 chunks, followed by an empty chunk that marks the end of the file."""
    for offset in range(0, len(data), _CHUNK_BYTES):
        yield torch.frombuffer(bytearray(data[offset : offset + _CHUNK_BYTES]), dtype=torch.uint8)
    yield torch.empty(0, dtype=torch.uint8)


class Inbox:
    """Receives a checkpoint stream from one cluster and writes its tensor files to a directory."""

    def __init__(self, directory: Path, name: str, donor: int, *, show_progress: bool = True) -> None:
        self._directory = directory
        self.name = name
        self.donor = donor
        self._header = b""
        self._file: BinaryIO | None = None
        self._has_header = False
        self.is_complete = False
        """Whether the empty file that terminates the stream has arrived."""
        self.paths: list[Path] = []
        self._bar = tqdm(
            desc=f"checkpoint from {name}",
            unit="B",
            unit_scale=True,
            dynamic_ncols=True,
            disable=not show_progress,
        )

    def take(self, chunk: torch.Tensor) -> None:
        """Append the next chunk to the current file. An empty chunk ends the file.

        Raises:
            OSError: the file cannot be written; the message includes its path.
        """
        data = chunk.numpy().tobytes()
        if not self._has_header:
            self._header += data
            if not data:
                self._has_header = True
                self._bar.reset(total=self.header["bytes"])
            return
        self._bar.update(len(data))
        if not data:
            self.is_complete = self._file is None
            self._close_file()
            return
        try:
            if self._file is None:
                self._directory.mkdir(parents=True, exist_ok=True)
                self.paths.append(self._directory / f"{self.name}-{len(self.paths):05d}.safetensors")
                self._file = self.paths[-1].open("wb")
            self._file.write(data)
        except OSError as error:
            raise OSError(f"{self.paths[-1] if self.paths else self._directory}: {error}") from None

    @property
    def header(self) -> dict[str, Any]:
        """The JSON header of the checkpoint that is being received.

        The header holds the checkpoint's manifest, the total size in bytes and the hash of the sender's checkpoint.
        """
        header: dict[str, Any] = json.loads(self._header)
        return header

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def close(self) -> None:
        """Close the current file and the progress bar."""
        self._close_file()
        self._bar.close()
