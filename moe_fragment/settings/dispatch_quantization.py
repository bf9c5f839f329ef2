"""How rows of tokens look on their way between clusters: the levels that recipes know, and the bytes of a row.

Nothing here touches a tensor; `moe_fragment/codecs/dispatch_quantization.py` encodes and decodes.

A row goes four ways, of two kinds. Two copy what one rank has: the token's hidden vector to its experts, and the
gradient of what they answered. Two carry a sum over the experts of a cluster: that answer, and the gradient of the
hidden vector. Errors of the latter go into the residual stream as they are, so that they get the finer format.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

from moe_fragment.settings.codec_stages import block_count, packed_bytes

RowLevel = Literal["exact", "safe", "half", "deep"]


@dataclass(frozen=True, kw_only=True)
class RowFormat:
    """How the vector of one row looks on the wire: as many bytes whatever is in it."""

    bits: int | None = None
    """Of a channel; None for as many as it has."""
    block: int | None = None
    """Channels that share a scale and are integers; None for floating-point numbers, which need none."""
    rotated: bool = False
    """Whether an outlier is spread over its neighbours first, so that it does not cost them their precision."""

    def row_bytes(self, width: int, item_bytes: float) -> float:
        """Bytes of a vector of `width` channels that has `item_bytes` for each: scales, of a byte each, and codes."""
        if self.bits is None:
            return width * item_bytes
        if self.block is None:
            return width * min(item_bytes, self.bits / 8)
        return 1 + block_count(width, self.block) + packed_bytes(width, self.bits)


@dataclass(frozen=True, kw_only=True)
class RowFormats:
    """What `fragment` is told of rows that cross a boundary between clusters."""

    copied: RowFormat = RowFormat()
    """Of hidden vectors on their way out, and of the gradient of what comes back."""
    summed: RowFormat = RowFormat()
    """Of the sums over a cluster's experts, and of the gradient of hidden vectors."""

    def row_bytes(self, width: int, item_bytes: float) -> tuple[float, float]:
        """Of a vector that is copied, and of one that is a sum; see `RowFormat.row_bytes`."""
        return self.copied.row_bytes(width, item_bytes), self.summed.row_bytes(width, item_bytes)


_INT8 = RowFormat(bits=8, block=128)
_ROTATED_INT8 = RowFormat(bits=8, block=128, rotated=True)

ROW_LEVELS: Mapping[RowLevel, RowFormats] = {
    "exact": RowFormats(),
    "safe": RowFormats(copied=_INT8, summed=RowFormat(bits=16)),
    "half": RowFormats(copied=_INT8, summed=_ROTATED_INT8),
    "deep": RowFormats(copied=RowFormat(bits=4, block=32, rotated=True), summed=_ROTATED_INT8),
}
"""By the name that recipes use, `experts.rows`."""
