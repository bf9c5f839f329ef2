"""Base classes and registry of codec stages. The stages themselves are in `moe_fragment/codecs/stages/`.

A stage inherits its validated options from `moe_fragment/wire_formats/codec_stages.py` and adds methods to encode and
decode. Stages are stateless and use the codec's `Scratch` buffers. All vectors are fp32 [n], contiguous and finite.
"""

from __future__ import annotations

import importlib
import pkgutil
from abc import abstractmethod
from collections.abc import Callable
from types import ModuleType
from typing import ClassVar

import torch

from moe_fragment.codecs.chunks import chunk_size, chunks
from moe_fragment.codecs.scratch import Scratch
from moe_fragment.wire_formats.codec_stages import SparsifierOptions, ValueFormatOptions

Decoder = Callable[[slice, torch.Tensor], None]
"""Decodes one span of a vector into an fp32 tensor of that span's length. Raises ValueError for corrupt data."""


class ValueFormat(ValueFormatOptions):
    """A stage that quantizes values: the only stage of a dense codec, or the last stage of a sparse one."""

    cast: ClassVar[torch.dtype | None] = None
    """The target dtype if this format only downcasts to a dtype with fp32's range, such as bf16; otherwise None."""
    rejects_non_finite: ClassVar[bool] = False
    """Whether `encode` raises `NonFiniteError` itself. The codec then skips its own check of the vector."""

    @abstractmethod
    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """Encode `values` [n] into `out`, uint8 [payload_bytes(n)], without modifying `values`."""

    def encode_weighted(
        self,
        gradient: torch.Tensor | None,
        values: torch.Tensor,
        out: torch.Tensor,
        scratch: Scratch,
        seed: int,
    ) -> None:
        """Encode `values` like `encode`, with a hint about which values matter most.

        `gradient` is the loss gradient, with one element per value. A subclass may use it to weight each value's
        quantization error. The default implementation ignores `gradient`.
        """
        self.encode(values, out, scratch, seed)

    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        """Decode a whole uint8 payload into `out` [n]. Raise ValueError if it is corrupt.

        A subclass implements either this method or `decoder`, which needs less memory.
        """
        decode = self.decoder(payload, len(out), scratch)
        for span, chunk in chunks(out, self.chunk_size(len(out), out.device)):
            decode(span, chunk)

    def decoder(self, payload: torch.Tensor, size: int, scratch: Scratch) -> Decoder:
        """Return a function that decodes a uint8 payload of `size` values, one chunk per call.

        Call the function for consecutive spans of `chunk_size` values. The payload need not be aligned.

        Raises:
            ValueError: the payload is corrupt.
        """
        raise NotImplementedError(f"{type(self).__name__} must implement `decoder` or `decode`")

    def chunk_size(self, size: int, device: torch.device) -> int:
        """Return how many of a vector's `size` values this format decodes at a time on `device`."""
        return chunk_size(size, device)


class Sparsifier(SparsifierOptions):
    """A stage that selects the values to send and encodes their indices."""

    @abstractmethod
    def select(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        """Choose which elements of `vector` to send.

        Returns the chosen indices twice: as an ascending int64 tensor, and encoded as uint8 bytes for the payload.
        """

    @abstractmethod
    def locate(self, payload: torch.Tensor, size: int, scratch: Scratch) -> tuple[torch.Tensor, int]:
        """Decode the indices of the elements that a sparse payload contains.

        The indices are stored at the end of `payload`. Returns an int64 tensor of indices and the number of payload
        bytes that they occupy.

        Raises:
            ValueError: the payload is truncated, or invalid for a vector of `size` elements.
        """


Stage = ValueFormat | Sparsifier
STAGES: dict[str, type[Stage]] = {}
"""The registered stage classes, keyed by their name in recipes."""


def stage[S: (ValueFormat, Sparsifier)](name: str) -> Callable[[type[S]], type[S]]:
    """Return a class decorator that registers a codec stage under `name`."""

    def register(cls: type[S]) -> type[S]:
        known = STAGES.setdefault(name, cls)
        if known is not cls:
            raise ValueError(
                f"codec stage '{name}' is already registered by {known.__module__}.{known.__qualname__}"
            )
        return cls

    return register


def discover(package: ModuleType) -> None:
    """Import every module of `package` so that its stages are registered."""
    for module in pkgutil.iter_modules(package.__path__):
        importlib.import_module(f"{package.__name__}.{module.name}")
