"""The wire format of a token vector that is exchanged with another cluster."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.wire_formats.codec_stages import block_count, packed_bytes


@dataclass(frozen=True, kw_only=True)
class RowFormat:
    """The fixed-size wire format of one token's hidden vector."""

    bits: int | None = None
    """Bits per channel; None keeps the tensor's dtype."""
    block: int | None = None
    """Number of channels that share one integer quantization scale; None for floating-point formats."""
    rotated: bool = False
    """Whether a Hadamard rotation spreads outliers over neighboring channels before quantization."""

    def row_bytes(self, width: int, item_bytes: float) -> float:
        """Return the encoded size of one token's vector in bytes, including any quantization scales.

        Before encoding, the vector has `width` elements of `item_bytes` each.
        """
        if self.bits is None:
            return width * item_bytes
        if self.block is None:
            return width * min(item_bytes, self.bits / 8)
        return 1 + block_count(width, self.block) + packed_bytes(width, self.bits)
