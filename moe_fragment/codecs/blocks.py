"""Helpers for blockwise quantization: block views, scale serialization and table lookup.

A vector [n] is viewed as a matrix [n // block, block] plus one shorter row for the remainder. Operations are
vectorized over rows, and the last block needs no padded copy.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

import torch

from moe_fragment.codecs.scratch import Scratch
from moe_fragment.compilation.region import Region
from moe_fragment.wire_formats.codec_stages import SCALE_BYTES, block_count

_LARGEST = torch.finfo(torch.float32).max


class NonFiniteError(ValueError):
    """Raised when a vector contains NaN or infinity and must not be sent to other clusters."""


def by_block(
    block: int | None, per_block: torch.Tensor, *vectors: torch.Tensor
) -> Iterator[tuple[torch.Tensor, ...]]:
    """Split `vectors` into quantization blocks, viewed as matrices with one block per row.

    One tuple is yielded for all full blocks, and another for a shorter last block if there is one. Each tuple is
    `(matching rows of per_block, *matrices)`.

    Args:
        block: the number of elements per block. None treats a whole vector as one block.
        per_block: a tensor with one row per block, such as the scales.
        vectors: contiguous 1-D tensors of equal length.
    """
    size = len(vectors[0])
    width = max(size, 1) if block is None else block
    full = size // width
    if full:
        yield per_block[:full], *(vector[: full * width].view(full, width) for vector in vectors)
    if size % width:
        yield per_block[full:], *(vector[full * width :].view(1, -1) for vector in vectors)


def absmax(rows: torch.Tensor) -> torch.Tensor:
    """Return the largest absolute value of each row: [b, w] to [b, 1]."""
    return torch.maximum(rows.amax(1, keepdim=True), rows.amin(1, keepdim=True).neg_())


_absmax = Region(absmax, "sync scales", {"rows": [0]}, is_exact=True, in_background=True)


def block_absmax(values: torch.Tensor, block: int | None) -> torch.Tensor:
    """Return the largest absolute value in each `block` elements of a vector: [n] to [blocks, 1].

    Raises:
        NonFiniteError: the vector contains NaN or infinity.
    """
    largest = values.new_empty(block_count(len(values), block), 1)
    for largest_B1, values_BW in by_block(block, largest, values):
        largest_B1.copy_(_absmax(values_BW))
    check_encodable(largest)
    return largest


def scale_blocks(values: torch.Tensor, block: int | None, scales: torch.Tensor, out: torch.Tensor) -> None:
    """Multiply each `block` elements of `values` [n] by one of `scales` [blocks, 1]. `out` may be `values`."""
    if scales.numel() == 1:
        torch.mul(values, scales.view(1), out=out)
        return
    for scale_B1, values_BW, out_BW in by_block(block, scales, values, out):
        torch.mul(values_BW, scale_B1, out=out_BW)


def inverse(scale: torch.Tensor) -> torch.Tensor:
    """Return 1 / scale, or 0 where that is not finite, so that a vanishingly small block quantizes to zeros."""
    return scale.reciprocal().nan_to_num_(nan=0.0, posinf=0.0)


def step_for(largest: torch.Tensor, levels: float) -> torch.Tensor:
    """Return the quantization step `largest / levels`, capped so that dequantization cannot overflow fp32."""
    return (largest / levels).clamp_(max=_LARGEST / levels * (1 - 2**-22))


def write_floats(values: torch.Tensor, out: torch.Tensor) -> None:
    """Serialize fp32 `values` [m] into `out`, a uint8 [4 * m] that need not be aligned."""
    out.copy_(values.clamp(-_LARGEST, _LARGEST).view(torch.uint8))


def read_floats(payload: torch.Tensor, what: str) -> torch.Tensor:
    """Read fp32 [m] from unaligned uint8 [4 * m]. Raise a ValueError naming `what` if a value is not finite."""
    values = torch.empty(len(payload) // SCALE_BYTES, dtype=torch.float32, device=payload.device)
    values.view(torch.uint8).copy_(payload)
    check_finite(values, f"corrupt payload: its {what} are not all finite")
    return values


def all_finite(values: torch.Tensor) -> bool:
    """Return whether `values` is free of NaN and infinity, without allocating a mask."""
    # A sum is the fastest reduction, but finite values can overflow it.
    return math.isfinite(values.sum().item()) or bool(torch.stack(values.aminmax()).isfinite().all())


def check_finite(values: torch.Tensor, message: str, error: type[ValueError] = ValueError) -> None:
    """Raise `error` with `message` if `values` contains NaN or infinity."""
    if not all_finite(values):
        raise error(message)


def check_encodable(values: torch.Tensor) -> None:
    """Raise `NonFiniteError` if `values` contains NaN or infinity."""
    check_finite(values, "cannot encode a vector that contains NaN or infinity", NonFiniteError)


def look_up(table: torch.Tensor, codes: torch.Tensor, out: torch.Tensor, scratch: Scratch) -> None:
    """Set `out[i] = table[codes[i]]` for uint8 `codes` [n] and fp32 `out` [n]."""
    index = scratch.get("look_up", len(codes), torch.int32, codes.device).copy_(codes)
    torch.index_select(table, 0, index, out=out)
