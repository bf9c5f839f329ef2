"""The storage and wire format of quantized weights."""

from __future__ import annotations

from dataclasses import dataclass

HEADER_BYTES = 4
"""Size of a block's minimum and step, which are two bf16 values."""


@dataclass(frozen=True)
class BlockFormat:
    """Asymmetric integer quantization with `bits` per weight, in blocks of `block` consecutive weights."""

    bits: int
    block: int

    @property
    def block_bytes(self) -> int:
        """The bytes of one block of quantized weights, including the header with its minimum and step size."""
        return self.block * self.bits // 8 + HEADER_BYTES
