"""Checkpoints on their way from one cluster to another: cut into files of a bearable size, and put down again.

A parcel is a manifest of what follows, in JSON, and safetensors files; each in pieces that end with an empty one.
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
from moe_fragment.sync.sharded_state import MOMENTS
from moe_fragment.sync.state import FEEDBACK, LOST, OUTER, PUSHED, SERVED, SERVED_VELOCITY

_KEPT = {FEEDBACK, LOST, PUSHED, SERVED, SERVED_VELOCITY, *RANDOM_KINDS}
"""Kinds that are a cluster's own."""
_BUFFER = "buffer"
_PART_ELEMENTS = 64 * 2**20
_CHUNK_BYTES = 4 * 2**20


def files_of(
    checkpoint: Checkpoint, names: Sequence[str], *, buffers: bool, half_moments: bool = False
) -> Iterator[bytes]:
    """A manifest of what follows, and tensor files of about `_PART_ELEMENTS`.

    Args:
        checkpoint: where it comes from.
        names: canonical, of what is wanted.
        buffers: the model's buffers too. Of a chain those of the wanted layers come in any case, and no others.
        half_moments: Adam's moments in bf16.
    """
    manifest, wanted = checkpoint.manifest, set(names)
    fields = manifest.to_json()
    for field in ("sizes", "steps", "shapes"):
        fields[field] = {name: value for name, value in fields[field].items() if name in wanted}
    kinds = sorted(checkpoint.kinds - _KEPT - {_BUFFER})
    held = [(kind, name) for kind in kinds for name in checkpoint.names(kind) if name in wanted]
    size = sum(4 * manifest.sizes[name] for _, name in held)
    yield json.dumps({"manifest": fields, "bytes": size, "source": checkpoint.digest}).encode()
    part: dict[str, torch.Tensor] = {}
    layers = {_layer_of(name) for name in wanted}
    for name in checkpoint.names(_BUFFER):
        key = f"{_BUFFER}|{name}|0"
        goes = _layer_of(name) in layers if manifest.chain else buffers
        if goes and (stored := checkpoint.extra(key)) is not None:
            part[key] = stored
    room = _PART_ELEMENTS
    for kind, name in held:
        source = OUTER if kind == WEIGHT and checkpoint.holds(OUTER, name) else kind
        at, size = 0, manifest.sizes[name]
        while at < size:
            count = min(room, size - at)
            values = checkpoint.read(source, name, at, count)
            part[f"{kind}|{name}|{at}"] = values.bfloat16() if half_moments and kind in MOMENTS else values
            at, room = at + count, room - count
            if not room:
                yield safetensors.torch.save(part)
                part, room = {}, _PART_ELEMENTS
    if part:
        yield safetensors.torch.save(part)


def _layer_of(name: str) -> str | None:
    """The number in the name of a decoder layer's parameter or buffer."""
    return next((part for part in name.split(".") if part.isdigit()), None)


def pieces(data: bytes) -> Iterator[torch.Tensor]:
    """Pieces of a file, uint8, and an empty one at its end."""
    for at in range(0, len(data), _CHUNK_BYTES):
        yield torch.frombuffer(bytearray(data[at : at + _CHUNK_BYTES]), dtype=torch.uint8)
    yield torch.empty(0, dtype=torch.uint8)


class Inbox:
    """What arrives from one cluster: its manifest, and tensor files in a directory; `shows` a progress bar."""

    def __init__(self, directory: Path, name: str, donor: int, *, shows: bool = True) -> None:
        self._directory = directory
        self.name = name
        self.donor = donor
        self._head = b""
        self._file: BinaryIO | None = None
        self._begun = False
        self.is_complete = False
        """Whether the empty file has come that ends a parcel."""
        self.paths: list[Path] = []
        self._bar = tqdm(
            desc=f"checkpoint from {name}", unit="B", unit_scale=True, dynamic_ncols=True, disable=not shows
        )

    def take(self, chunk: torch.Tensor) -> None:
        """The next piece; an empty one ends a file.

        Raises:
            OSError: it cannot be written; the message names the file.
        """
        data = chunk.numpy().tobytes()
        if not self._begun:
            self._head += data
            if not data:
                self._begun = True
                self._bar.reset(total=self.head["bytes"])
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
    def head(self) -> dict[str, Any]:
        """What the first file says."""
        found: dict[str, Any] = json.loads(self._head)
        return found

    def _close_file(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None

    def close(self) -> None:
        """No more comes."""
        self._close_file()
        self._bar.close()
