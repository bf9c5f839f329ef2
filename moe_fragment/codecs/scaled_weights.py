"""Packs and decodes the weights of FP8, MXFP4, NVFP4 and INT4 checkpoints, which are never requantized."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import NamedTuple

import torch

from moe_fragment.wire_formats.blocks import GlobalScale, ScaledFormat

FP8_DTYPES = {"e4m3": torch.float8_e4m3fn, "e5m2": torch.float8_e5m2}
_E2M1 = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
_NIBBLE_VALUES = {"e2m1": (*_E2M1, *(-value for value in _E2M1)), "int4": tuple(range(-8, 8))}


class ScaledMatrix(NamedTuple):
    """The parts of a quantized matrix in the order of a payload. Leading dimensions stack several matrices."""

    global_scales: torch.Tensor | None
    """fp32 [..., fused projections]."""
    scales: torch.Tensor
    """[..., block rows, block columns]."""
    zero_points: torch.Tensor | None
    """int8, in the shape of `scales`."""
    codes: torch.Tensor
    """uint8 [..., rows, bytes per row]."""


def pack_scaled(matrices: Sequence[ScaledMatrix]) -> torch.Tensor:
    """Return the payload of the matrix that has the rows of all `matrices`, such as a gate and an up projection."""
    parts = [part for section in zip(*matrices, strict=True) for part in section if part is not None]
    data = [part.flatten().view(torch.uint8) for part in parts]
    padding = data[0].new_zeros(-sum(map(len, data)) % 4)
    return torch.cat([*data, padding])


def unpack_scaled(payloads: torch.Tensor, layout: ScaledFormat, shape: Sequence[int]) -> ScaledMatrix:
    """Return views of the parts of `payloads` [..., bytes]. `shape` is that of one matrix in the model."""
    rows, columns = reversed(shape) if layout.is_transposed else shape
    grid = (rows // layout.block[0], columns // layout.block[1])
    blocks = grid[0] * grid[1]
    scale_dtype = getattr(torch, layout.scale_dtype)
    sizes = [
        layout.global_scale_bytes(rows * columns),
        blocks * scale_dtype.itemsize,
        blocks * layout.has_zero_points,
        rows * columns * layout.bits // 8,
    ]
    padding = payloads.shape[-1] - sum(sizes)
    global_scales, scales, zero_points, codes, _ = payloads.split([*sizes, padding], dim=-1)
    return ScaledMatrix(
        global_scales.view(torch.float32) if layout.global_scale else None,
        scales.view(scale_dtype).unflatten(-1, grid),
        zero_points.view(torch.int8).unflatten(-1, grid) if layout.has_zero_points else None,
        codes.unflatten(-1, (rows, -1)),
    )


def decode_scaled(matrix: ScaledMatrix, layout: ScaledFormat, buffer: torch.Tensor) -> torch.Tensor:
    """Decode into `buffer`, which has 16 or 32 bits and is resized. Return a view in the model's orientation."""
    global_scales, scales, zero_points, codes = matrix
    values = buffer.resize_(*codes.shape[:-1], codes.shape[-1] * 8 // layout.bits)
    if layout.bits == 8 and not codes.is_cpu:  # on CPU, this conversion is slower than a lookup
        values.copy_(codes.view(FP8_DTYPES[layout.element]))
    else:
        table = _byte_table(layout.element, values.dtype, values.device)
        torch.index_select(table, 0, codes.int().flatten(), out=values.flatten().view(table.dtype))
    blocks = values.view(*scales.shape[:-1], layout.block[0], scales.shape[-1], layout.block[1])
    if zero_points is not None:
        blocks.sub_(zero_points[..., None, :, None])
    if scales.dtype == torch.float8_e8m0fnu:  # torch has no arithmetic for it, and bf16 has the same range
        scales = scales.bfloat16()
    if global_scales is not None and layout.global_scale is not None:
        scales = _apply_global_scales(scales, global_scales, layout.global_scale)
    # All elements are exact in 16 bits, and torch multiplies in fp32, so only the product is rounded.
    blocks.mul_(scales[..., None, :, None])
    return values.mT if layout.is_transposed else values


def _apply_global_scales(
    scales: torch.Tensor, global_scales: torch.Tensor, kind: GlobalScale
) -> torch.Tensor:
    """Return the effective block scales of NVFP4 in fp32."""
    projections = scales.float().unflatten(-2, (global_scales.shape[-1], -1))
    apply = projections.div_ if kind.is_divisor else projections.mul_
    return apply(global_scales[..., None, None]).flatten(-3, -2)


@cache
def _byte_table(element: str, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
    """Return the value of each byte. Two 4-bit values are viewed as one integer, so that one lookup copies both."""
    if element in FP8_DTYPES:
        return torch.arange(256, dtype=torch.uint8, device=device).view(FP8_DTYPES[element]).to(dtype)
    values = _NIBBLE_VALUES[element]
    pairs = torch.tensor([(low, high) for high in values for low in values], dtype=dtype, device=device)
    return pairs.view(torch.int32 if dtype.itemsize == 2 else torch.int64).flatten()
