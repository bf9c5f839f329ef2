"""Grouped matmuls in Triton: one launch for all experts, which reads the experts' token counts on the device.

torch fuses its grouped matmul only for bf16 on Hopper and data-center Blackwell. DeepSpeed's Triton kernel cannot write
some experts' rows into an existing output, which quantized experts need, and its 32-bit offsets overflow in large
layers. Tile sizes follow from the shapes, so no launch waits for a tuning run, and results are reproducible.

Importing this module needs Triton.

Shape suffixes: P token-expert pairs, E experts, I input features, O output features, L and R features of the left and
the right operand. Inside a kernel, they stand for one tile of that dimension.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from moe_fragment.experts.grouped_matmul import MatmulKernel

_LARGEST_TILE = 128
_SMALLEST_TILE = 16
"""Tensor cores multiply no smaller matrices."""
_REDUCTION_TILE_BYTES = 128
"""With this step along the reduced dimension, three stages of both operands fit the 99 KiB of a consumer GPU."""


@triton.jit(do_not_specialize=["first", "experts"])
def _matmul_kernel(  # type: ignore[no-untyped-def]
    x,
    weight,
    y,
    ends,
    first,
    experts,
    INPUTS: tl.constexpr,
    OUTPUTS: tl.constexpr,
    STRIDE_E: tl.constexpr,
    STRIDE_I: tl.constexpr,
    STRIDE_O: tl.constexpr,
    TILE_E: tl.constexpr,
    TILE_P: tl.constexpr,
    TILE_I: tl.constexpr,
    TILE_O: tl.constexpr,
):
    """Compute one tile of `y`. No tile spans two experts. `weight` holds `experts` matrices, from expert `first` on."""
    # Neighbouring programs share their rows of `x` and their expert, which therefore stay in the cache.
    row_tile = tl.program_id(0) // tl.cdiv(OUTPUTS, TILE_O)
    column_tile = tl.program_id(0) % tl.cdiv(OUTPUTS, TILE_O)
    index_E = tl.arange(0, TILE_E)
    exists_E = index_E < experts
    ends_E = tl.load(ends + first + index_E, mask=exists_E, other=0)
    starts_E = tl.load(ends + first + index_E - 1, mask=exists_E & (first + index_E > 0), other=0)
    tiles_E = tl.cdiv(ends_E - starts_E, TILE_P)
    is_earlier_E = tl.cumsum(tiles_E, 0) <= row_tile
    expert = tl.sum(is_earlier_E.to(tl.int32), 0)
    if expert < experts:  # the host launches enough programs for any token counts
        earlier_tiles = tl.sum(tl.where(is_earlier_E, tiles_E, 0), 0)
        start = tl.sum(tl.where(index_E == expert, starts_E, 0), 0)
        end = tl.sum(tl.where(index_E == expert, ends_E, 0), 0)
        rows_P = start + (row_tile - earlier_tiles) * TILE_P + tl.arange(0, TILE_P)
        columns_O = column_tile * TILE_O + tl.arange(0, TILE_O)
        features_I = tl.arange(0, TILE_I)
        is_row_P1 = rows_P[:, None] < end
        is_column_1O = columns_O[None, :] < OUTPUTS
        rows_P1 = rows_P[:, None].to(tl.int64)
        x_pointers_PI = x + rows_P1 * INPUTS + features_I[None, :]
        matrix = weight + expert.to(tl.int64) * STRIDE_E
        weight_pointers_IO = matrix + features_I[:, None] * STRIDE_I + columns_O[None, :] * STRIDE_O
        total_PO = tl.zeros((TILE_P, TILE_O), dtype=tl.float32)
        for offset in range(0, INPUTS, TILE_I):
            is_feature_I = features_I < INPUTS - offset
            x_PI = tl.load(x_pointers_PI, mask=is_row_P1 & is_feature_I[None, :], other=0.0)
            weight_IO = tl.load(weight_pointers_IO, mask=is_feature_I[:, None] & is_column_1O, other=0.0)
            total_PO = tl.dot(x_PI, weight_IO, total_PO, input_precision="ieee")
            x_pointers_PI += TILE_I
            weight_pointers_IO += TILE_I * STRIDE_I
        y_pointers_PO = y + rows_P1 * OUTPUTS + columns_O[None, :]
        tl.store(y_pointers_PO, total_PO.to(y.dtype.element_ty), mask=is_row_P1 & is_column_1O)


@triton.jit
def _weight_gradient_kernel(  # type: ignore[no-untyped-def]
    left,
    right,
    gradient,
    ends,
    LEFT: tl.constexpr,
    RIGHT: tl.constexpr,
    TILE_P: tl.constexpr,
    TILE_L: tl.constexpr,
    TILE_R: tl.constexpr,
    ACCUMULATES: tl.constexpr,
):
    """Compute one tile of one expert's `left.T @ right`, and store it or add it to the gradient."""
    expert = tl.program_id(1)
    left_features_L = tl.program_id(0) // tl.cdiv(RIGHT, TILE_R) * TILE_L + tl.arange(0, TILE_L)
    right_features_R = tl.program_id(0) % tl.cdiv(RIGHT, TILE_R) * TILE_R + tl.arange(0, TILE_R)
    is_left_L1 = left_features_L[:, None] < LEFT
    is_right_1R = right_features_R[None, :] < RIGHT
    start = tl.load(ends + expert - 1, mask=expert > 0, other=0)
    end = tl.load(ends + expert)
    rows_P = tl.arange(0, TILE_P)
    left_pointers_LP = left + start.to(tl.int64) * LEFT + rows_P[None, :] * LEFT + left_features_L[:, None]
    right_pointers_PR = (
        right + start.to(tl.int64) * RIGHT + rows_P[:, None] * RIGHT + right_features_R[None, :]
    )
    total_LR = tl.zeros((TILE_L, TILE_R), dtype=tl.float32)
    for row in range(start, end, TILE_P):
        is_row_P = rows_P < end - row
        left_LP = tl.load(left_pointers_LP, mask=is_left_L1 & is_row_P[None, :], other=0.0)
        right_PR = tl.load(right_pointers_PR, mask=is_row_P[:, None] & is_right_1R, other=0.0)
        total_LR = tl.dot(left_LP, right_PR, total_LR, input_precision="ieee")
        left_pointers_LP += TILE_P * LEFT
        right_pointers_PR += TILE_P * RIGHT
    matrix = gradient + expert.to(tl.int64) * LEFT * RIGHT
    pointers_LR = matrix + left_features_L[:, None] * RIGHT + right_features_R[None, :]
    if ACCUMULATES:
        total_LR += tl.load(pointers_LR, mask=is_left_L1 & is_right_1R, other=0.0)
    tl.store(pointers_LR, total_LR.to(gradient.dtype.element_ty), mask=is_left_L1 & is_right_1R)


def matmul_into(y_PO: Tensor, x_PI: Tensor, weight_EIO: Tensor, ends_E: Tensor, first: int) -> None:
    """Compute the rows of the experts from `first` on whose matrices `weight_EIO` holds. See `PieceMatmul`."""
    assert y_PO.is_contiguous(), "the kernel writes rows that follow each other"
    experts, inputs, outputs = weight_EIO.shape
    pairs = len(x_PI)
    if not pairs or not experts:
        return
    # Every expert's last tile is partly empty, so small batches get smaller tiles.
    tile_p = _LARGEST_TILE if pairs >= _LARGEST_TILE * len(ends_E) else _LARGEST_TILE // 2
    tile_o = _tile(outputs, _LARGEST_TILE)
    programs = (pairs // tile_p + experts) * triton.cdiv(outputs, tile_o)
    _matmul_kernel[(programs,)](
        x_PI.contiguous(),
        weight_EIO,
        y_PO,
        ends_E.contiguous(),
        first,
        experts,
        inputs,
        outputs,
        *weight_EIO.stride(),
        TILE_E=max(triton.next_power_of_2(experts), 128),
        TILE_P=tile_p,
        TILE_I=_tile(inputs, _REDUCTION_TILE_BYTES // x_PI.itemsize),
        TILE_O=tile_o,
        **_launch_options(tile_p * tile_o),
    )


def weight_gradient(left_PL: Tensor, right_PR: Tensor, ends_E: Tensor, total_ELR: Tensor | None) -> Tensor:
    """Compute `grouped_matmul.weight_gradient` in one launch."""
    shape = (len(ends_E), left_PL.shape[1], right_PR.shape[1])
    if not len(left_PL) or not len(ends_E):
        return left_PL.new_zeros(shape) if total_ELR is None else total_ELR
    experts, left, right = shape
    gradient_ELR = left_PL.new_empty(shape) if total_ELR is None else total_ELR
    assert gradient_ELR.is_contiguous(), "the kernel writes matrices that follow each other"
    tile_l = _tile(left, _LARGEST_TILE)
    tile_r = _tile(right, _LARGEST_TILE)
    _weight_gradient_kernel[(triton.cdiv(left, tile_l) * triton.cdiv(right, tile_r), experts)](
        left_PL.contiguous(),
        right_PR.contiguous(),
        gradient_ELR,
        ends_E.contiguous(),
        left,
        right,
        TILE_P=_REDUCTION_TILE_BYTES // left_PL.itemsize,
        TILE_L=tile_l,
        TILE_R=tile_r,
        ACCUMULATES=total_ELR is not None,
        **_launch_options(tile_l * tile_r),
    )
    return gradient_ELR


def grouped_mm(x_PI: Tensor, weight_EIO: Tensor, ends_E: Tensor) -> Tensor:
    """Compute `grouped_matmul.grouped_mm` in one launch."""
    y_PO = weight_EIO.new_empty(len(x_PI), weight_EIO.shape[2])
    matmul_into(y_PO, x_PI.to(weight_EIO.dtype), weight_EIO, ends_E, 0)
    return y_PO


KERNEL = MatmulKernel(grouped_mm, weight_gradient, matmul_into, source=__name__)


def _tile(size: int, largest: int) -> int:
    return min(max(1 << (size - 1).bit_length(), _SMALLEST_TILE), largest)


def _launch_options(tile_elements: int) -> dict[str, int]:
    warps = 8 if tile_elements == _LARGEST_TILE**2 else 4
    stages = 3 if torch.version.hip is None else 2  # AMD's GPUs have 64 KiB of shared memory
    return {"num_warps": warps, "num_stages": stages}
