"""The matmuls of quantized operands do not round, and the square root rounds correctly."""

import numpy as np
import pytest
import torch

from moe_fragment.optim import exact

DEVICES = ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)]


def hard_rows(length):
    """Return rows whose products come as close to 2^24 as possible, or whose values differ widely in size."""
    noise = torch.randn(8, length, generator=torch.Generator().manual_seed(0))
    spike = torch.full((1, length), 1e-4)
    spike[0, 0] = 1
    rows = torch.cat([torch.ones(1, length), spike, noise.sign(), noise.abs(), noise**9])
    rows = rows / rows.norm(dim=1, keepdim=True)
    return torch.cat([rows, 10 * rows, 1e-6 * rows, 1e-30 * rows, 0 * rows])[None]


@pytest.mark.parametrize("device", DEVICES)
@pytest.mark.parametrize("length", [2, 225, 6528, pytest.param(exact.MAX_LENGTH, marks=pytest.mark.slow)])
def test_products_of_limbs_are_exact(device, length):
    rows = hard_rows(length).to(device)
    for limb in exact.split_into_limbs(rows, 2, 2):
        integers = limb.integers.double()
        assert torch.equal(integers, integers.round())
        assert integers.norm(dim=2).max() < 2**12
        product = exact._bmm(limb.integers, limb.integers.mT, exact.has_bf16_matmul(rows.device))
        assert torch.equal(product.double(), integers @ integers.mT)


@pytest.mark.parametrize(("limbs", "tolerance"), [(1, 1e-2), (2, 3e-5)])
def test_products_approximate_the_matmul(limbs, tolerance):
    left, right = torch.randn(2, 3, 40, 2000, generator=torch.Generator().manual_seed(0)) / 50
    rows = exact.split_into_limbs(left, 2, limbs)
    product = exact.multiply(rows, exact.split_into_limbs(right.mT, 1, limbs), in_bf16=False)
    gram = exact.multiply_by_transpose(rows, in_bf16=False)
    for actual, expected in ((product, left @ right.mT), (gram, left @ left.mT)):
        assert (actual - expected).norm() < tolerance * expected.norm()


@pytest.mark.parametrize("device", DEVICES)
def test_sqrt_rounds_correctly(device):
    values = torch.rand(100_000, generator=torch.Generator().manual_seed(0)) ** 12
    assert np.array_equal(exact.sqrt(values.to(device)).cpu().numpy(), np.sqrt(values.numpy()))
