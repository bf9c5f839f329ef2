"""Orthogonalizes stacks of matrices approximately, with five Newton-Schulz iterations (Keller Jordan, 2024).

The singular vectors do not change, and singular values that are not tiny come close to 1. There are two variants: the
usual one, and one for replicas, whose result has the same bits on all hardware (see `exact.py`).

Shape suffixes: N matrices, R rows, C columns. R must not exceed C.
"""

from __future__ import annotations

import torch

from moe_fragment.compilation.region import region
from moe_fragment.optim import exact

ITERATIONS = 5
COEFFICIENTS = (3.4445, -4.7750, 2.0315)
"""Coefficients of x, x^3 and x^5 in the polynomial.

They make small singular values grow as fast as possible while those near 1 stay within [0.68, 1.21]. Values above
1.264 diverge.
"""
SMALLEST_NORM = 1e-7
"""Lower bound on the norm that a matrix is divided by, so that a zero gradient stays zero."""
ONE_LIMB_SHAPE = (8192, 32768)
"""The most rows and columns for which one limb is stable. If all entries have one magnitude, their quantization errors
add up, and could take a singular value of a larger matrix beyond 1.264."""
_NORM_FRACTION_BITS = 16
"""The fixed-point precision of the Frobenius norm. It limits a matrix to 2^31 elements."""


def orthogonalize(x_NRC: torch.Tensor) -> torch.Tensor:
    """Return the orthogonalized matrices, computed in their own precision."""
    a, b, c = COEFFICIENTS
    x_NRC = x_NRC / torch.linalg.vector_norm(x_NRC, dim=(1, 2), keepdim=True).clamp(min=SMALLEST_NORM)
    for _ in range(ITERATIONS):
        gram_NRR = x_NRC @ x_NRC.mT
        factor_NRR = torch.baddbmm(gram_NRR, gram_NRR, gram_NRR, beta=b, alpha=c)
        x_NRC = torch.baddbmm(x_NRC, factor_NRR, x_NRC, beta=a)
    return x_NRC


def orthogonalize_reproducibly(x_NRC: torch.Tensor) -> torch.Tensor:
    """Like `orthogonalize`, but a matrix's result depends on neither the device nor the other matrices.

    In bf16, it takes as many matmuls as `orthogonalize`. fp32 and very large matrices take seven for every three.
    """
    _, rows, columns = x_NRC.shape
    assert columns <= exact.MAX_LENGTH
    is_small = rows <= ONE_LIMB_SHAPE[0] and columns <= ONE_LIMB_SHAPE[1]
    limbs = 1 if is_small and x_NRC.dtype == torch.bfloat16 else 2
    in_bf16 = exact.has_bf16_matmul(x_NRC.device)
    with torch.autocast(x_NRC.device.type, enabled=False):
        x_NRC = _normalize(x_NRC)
        for _ in range(ITERATIONS):
            x_NRC = _iterate(x_NRC, limbs, in_bf16)
    return x_NRC


@region("Muon normalization", is_exact=True, x_NRC=[0, 1, 2])
def _normalize(x_NRC: torch.Tensor) -> torch.Tensor:
    largest_N11 = x_NRC.abs().amax((1, 2), keepdim=True).float().clamp(min=SMALLEST_NORM)
    scaled_NRC = x_NRC / largest_N11
    square_N11 = exact.square_sum(scaled_NRC, (1, 2), _NORM_FRACTION_BITS).clamp(min=1.0)
    return scaled_NRC.div_(exact.sqrt(square_N11)).to(x_NRC.dtype)


@region("Muon iteration", is_exact=True, x_NRC=[0, 1, 2])
def _iterate(x_NRC: torch.Tensor, limbs: int, in_bf16: bool) -> torch.Tensor:
    # The term `a * x` stays out of the matmul, because a large diagonal would make the quantization of `factor` coarse.
    a, b, c = COEFFICIENTS
    wide_NRC = x_NRC.float()
    gram_NRR = exact.multiply_by_transpose(exact.split_into_limbs(wide_NRC, 2, limbs), in_bf16)
    gram = exact.split_into_limbs(gram_NRR, 2, limbs)
    del gram_NRR
    # Both terms use the quantized Gram matrix, so that its errors nearly cancel where singular values are largest.
    factor_NRR = exact.multiply_by_transpose(gram, in_bf16).mul_(c)
    for limb in gram:
        factor_NRR.add_(limb.integers * (limb.scales * b))
    rows = exact.split_into_limbs(factor_NRR, 2, limbs)
    del gram, factor_NRR
    change_NRC = exact.multiply(rows, exact.split_into_limbs(wide_NRC, 1, limbs), in_bf16)
    return change_NRC.add_(wide_NRC * a).to(x_NRC.dtype)
