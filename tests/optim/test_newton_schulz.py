"""Both orthogonalizations, checked against the SVD and fp64, and for independence of the summation order."""

import pytest
import torch

from moe_fragment.optim import exact, newton_schulz
from moe_fragment.optim.newton_schulz import orthogonalize, orthogonalize_reproducibly

SHAPES = [(3, 20, 33), (1, 64, 64), (2, 16, 129), (1, 2, 700)]
METHODS = [orthogonalize, orthogonalize_reproducibly]
DTYPES = [torch.bfloat16, torch.float32]


def noise(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def boosted(size):
    return torch.ones(size).index_fill_(0, torch.arange(4), 1000.0)


HARD_INPUTS = {
    "gaussian": noise,
    "power law": lambda rows, columns: (
        noise(rows, rows) / torch.arange(1, rows + 1) @ noise(rows, columns, seed=1)
    ),
    "rank 8": lambda rows, columns: noise(rows, 8) @ noise(8, columns, seed=1),
    "dominant rows": lambda rows, columns: noise(rows, columns) * boosted(rows)[:, None],
    "dominant columns": lambda rows, columns: noise(rows, columns) * boosted(columns),
    "constant": torch.ones,
    "tiny": lambda rows, columns: noise(rows, columns) * 1e-9,
    "huge": lambda rows, columns: noise(rows, columns) * 1e30,
}


@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("shape", SHAPES)
def test_singular_values_come_near_one(method, shape):
    matrices = noise(*shape) * 1e-3
    actual = method(matrices).double()
    u, values, vt = torch.linalg.svd(matrices.double(), full_matrices=False)
    assert torch.linalg.svdvals(actual).max() < 1.25
    assert torch.linalg.svdvals(actual)[values > 0.1 * values.max()].min() > 0.65
    inside = u.mT @ actual @ vt.mT  # the same singular vectors: diagonal
    assert (inside - torch.diag_embed(inside.diagonal(dim1=1, dim2=2))).abs().max() < 1e-3


@pytest.mark.parametrize("shape", SHAPES)
def test_reproducible_variant_matches_the_plain_one_in_fp32(shape):
    matrices = noise(*shape)
    assert torch.allclose(orthogonalize(matrices), orthogonalize_reproducibly(matrices), atol=1e-4)


def in_bf16(x):
    """Compute what `orthogonalize` does on tensor cores. A CPU's bf16 matmuls are too slow for the largest shape."""
    a, b, c = newton_schulz.COEFFICIENTS

    def rounded(values):
        return values.bfloat16().float()

    x = rounded(rounded(x) / rounded(x.double().norm()))
    for _ in range(newton_schulz.ITERATIONS):
        gram = rounded(x @ x.mT)
        x = rounded(a * x + rounded(b * gram + c * gram @ gram) @ x)
    return x


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", HARD_INPUTS)
@pytest.mark.parametrize(
    "shape", [(48, 700), pytest.param((3072, 6528), marks=pytest.mark.extended)], ids=["small", "real"]
)
def test_reproducible_variant_is_nearly_as_accurate_as_bf16(shape, name, record_property):
    matrices = HARD_INPUTS[name](*shape)[None]
    expected = orthogonalize(matrices.double())
    actual = orthogonalize_reproducibly(matrices.bfloat16()).float()
    error, plain_error = (float((x - expected).norm() / expected.norm()) for x in (actual, in_bf16(matrices)))
    largest = float(torch.linalg.eigvalsh(actual @ actual.mT).max().sqrt())
    record_property("errors", (error, plain_error, largest))
    assert error < max(0.05, 2 * plain_error)
    assert largest < 1.24


def test_entries_of_one_magnitude_do_not_diverge_in_the_largest_matrix():
    """Their errors all have one sign. A single value stands for each constant matrix, which has one singular value."""
    a, b, c = newton_schulz.COEFFICIENTS
    fractions = torch.rand(3, 200_000, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
    rows, columns = (fractions[:2].sqrt() * torch.tensor(newton_schulz.ONE_LIMB_SHAPE)[:, None]).ceil()

    def quantized(values, length):
        scales = values.abs() * length.sqrt() / exact._INTEGER_NORM
        return (values / scales).round().bfloat16() * scales

    x = ((0.004 + fractions[2] ** 2).clamp(max=1) / (rows * columns).sqrt()).bfloat16().double()
    for _ in range(newton_schulz.ITERATIONS):
        gram = quantized(columns * quantized(x, columns) ** 2, rows)
        factor = quantized(b * gram + c * rows * gram**2, rows)
        x = (a * x + rows * factor * quantized(x, rows)).bfloat16().double()
        assert (x.abs() * (rows * columns).sqrt()).max() < 1.264


def test_larger_matrices_get_two_limbs(monkeypatch):
    matrices = noise(1, 16, 4000).bfloat16()
    expected = orthogonalize(matrices.double())
    with_one = orthogonalize_reproducibly(matrices)
    monkeypatch.setattr(newton_schulz, "ONE_LIMB_SHAPE", (16, 3999))
    with_two = orthogonalize_reproducibly(matrices)
    assert (with_two - expected).norm() < 0.7 * (with_one - expected).norm()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("shape", [*SHAPES, (1, 100, 1000)])
@pytest.mark.parametrize("spread", [0.0, 6.0])
def test_reproducible_variant_ignores_summation_order(shape, spread, dtype):
    """Permuting rows and columns changes the summation order."""
    matrices = (noise(*shape) * torch.exp(spread * noise(*shape, seed=1))).to(dtype)
    rows, columns = (torch.randperm(size, generator=torch.Generator().manual_seed(2)) for size in shape[1:])
    shuffled = matrices[:, rows][:, :, columns]
    assert torch.equal(
        orthogonalize_reproducibly(shuffled), orthogonalize_reproducibly(matrices)[:, rows][:, :, columns]
    )
    plain = orthogonalize(matrices.float())[:, rows][:, :, columns]
    assert not torch.equal(orthogonalize(shuffled.float()), plain)


@pytest.mark.parametrize("dtype", DTYPES)
def test_reproducible_variant_ignores_autocast_and_the_other_matrices(dtype):
    matrices = noise(3, 20, 33).to(dtype)
    expected = orthogonalize_reproducibly(matrices[1:2])
    matrices[0] *= 1e20
    matrices[2, 0, 0] = torch.nan
    with torch.autocast("cpu", torch.bfloat16):
        actual = orthogonalize_reproducibly(matrices)
    assert torch.equal(actual[1:2], expected)
    assert actual[2].isnan().all()


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("method", METHODS)
def test_zero_gradient_stays_zero(method, dtype):
    """An expert that has never received a token has a zero gradient."""
    assert not method(torch.zeros(2, 5, 7, dtype=dtype)).any()
    assert method(torch.full((1, 5, 7), 1e-30, dtype=dtype)).abs().max() < 1e-15
