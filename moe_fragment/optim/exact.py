"""Matmuls and square roots whose results have the same bits on all hardware.

A rounded dot product depends on the order of its additions, which differs between processors and libraries. Here, no
addition rounds. Each row of the left operand and each column of the right one is quantized to integers whose L2 norm is
below 2^12, and which bf16 holds. By the Cauchy-Schwarz inequality, every partial sum is then an integer below 2^24,
which fp32 holds exactly. Tensor cores, TF32 and CPUs thus agree.

Quantization changes a row of 6,000 random values by 0.6 %. For more precision, an operand is split into two *limbs*,
the second of which quantizes the error of the first.

Elementwise products, sums and quotients of tensors round alike everywhere. Fused operators, such as `lerp`, `addcmul`
and `add` with `alpha`, do not. Neither does division by a Python number.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import NamedTuple

import torch

MAX_LENGTH = 2**18
"""The most values in a quantized row or column."""
_INTEGER_NORM = 3800
"""The norm of a row before it is rounded to integers. Rounding adds at most 256 for `MAX_LENGTH`, and bf16 0.4 %."""
_FRACTION_BITS = 28
"""The fixed-point precision of the rows' norms. It limits them to 11."""


class Limb(NamedTuple):
    """A stack of matrices that is quantized by row or by column. Its values are `integers * scales`."""

    integers: torch.Tensor
    """bf16."""
    scales: torch.Tensor
    """fp32, with size 1 in the quantized dimension."""

    def transposed(self) -> Limb:
        """Return a view of the transposed matrices."""
        return Limb(self.integers.mT, self.scales.mT)


def sqrt(values: torch.Tensor) -> torch.Tensor:
    """Return the correctly rounded square roots of fp32 values. torch's CPU kernel misrounds one in 160."""
    return values.sqrt() if values.is_cuda else values.double().sqrt_().float()


def square_sum(values: torch.Tensor, dims: Sequence[int], fraction_bits: int) -> torch.Tensor:
    """Return an upper bound on the sum of the squares of fp32 `values`, which does not depend on their order.

    The squares are added as integers. Each is too large by at most 4^-`fraction_bits`, and the sum must be below
    2^63 times that. The result is fp32, and keeps `dims` with size 1.
    """
    scaled = values * 2.0**fraction_bits
    total = scaled.mul_(scaled).long().sum(tuple(dims), keepdim=True)
    for_truncation = values.numel() // total.numel()
    return (total + for_truncation).float() * 4.0**-fraction_bits


def split_into_limbs(values: torch.Tensor, dim: int, count: int) -> list[Limb]:
    """Return one or two limbs that are quantized along `dim`, and whose sum approximates the fp32 `values`."""
    first = _quantize(values, dim)
    return [first] if count == 1 else [first, _quantize(values - first.integers * first.scales, dim)]


def _quantize(values: torch.Tensor, dim: int) -> Limb:
    scales = sqrt(square_sum(values, [dim], _FRACTION_BITS)) * (1 / _INTEGER_NORM)
    return Limb((values / scales).round_().bfloat16(), scales)


@functools.cache
def has_bf16_matmul(device: torch.device) -> bool:
    """Return whether `device` multiplies bf16 matrices into an fp32 result, on tensor cores."""
    return (
        device.type == "cuda" and not torch.version.hip and torch.cuda.get_device_capability(device) >= (8, 0)
    )


def multiply(lefts: Sequence[Limb], rights: Sequence[Limb], in_bf16: bool) -> torch.Tensor:
    """Return the fp32 product of two stacks of matrices, given the limbs of their rows and of their columns.

    The product of two second limbs is as small as the operands' own errors, and is left out. `in_bf16` is the result of
    `has_bf16_matmul`, and changes only the speed. Autocast must be off.
    """
    total = _multiply_limbs(lefts[0], rights[0], in_bf16)
    if len(lefts) > 1:
        total.add_(_multiply_limbs(lefts[0], rights[1], in_bf16))
        total.add_(_multiply_limbs(lefts[1], rights[0], in_bf16))
    return total


def multiply_by_transpose(rows: Sequence[Limb], in_bf16: bool) -> torch.Tensor:
    """Like `multiply`, for matrices and their transposes. The symmetry saves one product of limbs."""
    total = _multiply_limbs(rows[0], rows[0].transposed(), in_bf16)
    if len(rows) > 1:
        correction = _multiply_limbs(rows[0], rows[1].transposed(), in_bf16)
        total.add_(correction).add_(correction.mT)
    return total


def _multiply_limbs(left: Limb, right: Limb, in_bf16: bool) -> torch.Tensor:
    return _bmm(left.integers, right.integers, in_bf16).mul_(left.scales).mul_(right.scales)


def _bmm(left: torch.Tensor, right: torch.Tensor, in_bf16: bool) -> torch.Tensor:
    if in_bf16:
        return torch.bmm(left, right, out_dtype=torch.float32)
    return torch.bmm(left.float(), right.float())
