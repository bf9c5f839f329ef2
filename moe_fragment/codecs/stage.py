"""What a stage of a codec does, and where stages register: each is one file in `moe_fragment/codecs/stages/`.

A stage inherits its options from `moe_fragment/settings/codec_stages.py`, which recipes are checked against, and adds
the methods that encode and decode. It has no state; working memory comes from the codec's `Scratch`. All vectors here
are fp32, contiguous, finite and [n].
"""

from __future__ import annotations

import importlib
import pkgutil
from abc import abstractmethod
from collections.abc import Callable
from types import ModuleType
from typing import ClassVar, TypeVar

import torch

from moe_fragment.codecs.scratch import Scratch
from moe_fragment.settings.codec_stages import SparsifierOptions, ValueFormatOptions


class ValueFormat(ValueFormatOptions):
    """How the values look: the only stage of a dense codec, the last of a sparse one."""

    cast: ClassVar[torch.dtype | None] = None
    """A dtype with the range of fp32 that values are rounded to, if that is all there is to it."""

    @abstractmethod
    def encode(self, values: torch.Tensor, out: torch.Tensor, scratch: Scratch, seed: int) -> None:
        """`values` [n], left alone, to `out` uint8 [payload_bytes(n)]."""

    def encode_for(
        self,
        gradient: torch.Tensor | None,
        values: torch.Tensor,
        out: torch.Tensor,
        scratch: Scratch,
        seed: int,
    ) -> None:
        """The same where a `gradient` [n] may say how much the loss depends on each value; see `weighs`."""
        self.encode(values, out, scratch, seed)

    @abstractmethod
    def decode(self, payload: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
        """`payload` uint8 [payload_bytes(n)], at any address, to `out` [n]; ValueError if no encoder wrote it."""


class Sparsifier(SparsifierOptions):
    """Which values travel, and how a receiver learns where they belong."""

    @abstractmethod
    def select(self, vector: torch.Tensor, scratch: Scratch) -> tuple[torch.Tensor, torch.Tensor]:
        """Ascending coordinates int64 [m] of what travels, and as they travel, uint8."""

    @abstractmethod
    def locate(self, payload: torch.Tensor, size: int, scratch: Scratch) -> tuple[torch.Tensor, int]:
        """Coordinates int64 [m] from the end of a payload, and how many bytes there they took.

        Raises:
            ValueError: too short, or no encoder wrote it for a vector of `size`.
        """


Stage = ValueFormat | Sparsifier
STAGES: dict[str, type[Stage]] = {}
"""Stages by the name that recipes use."""

_S = TypeVar("_S", ValueFormat, Sparsifier)


def stage(name: str) -> Callable[[type[_S]], type[_S]]:
    """Class decorator: recipes know the stage by this name."""

    def register(cls: type[_S]) -> type[_S]:
        known = STAGES.setdefault(name, cls)
        if known is not cls:
            raise ValueError(f"codec stage '{name}' is {known.__module__}.{known.__qualname__} already")
        return cls

    return register


def discover(package: ModuleType) -> None:
    """Imports every module of `package`, so that its stages register."""
    for module in pkgutil.iter_modules(package.__path__):
        importlib.import_module(f"{package.__name__}.{module.name}")
