"""Whole optimizer steps on replicas give the same bits on a CPU and a GPU, eager and compiled."""

import functools
import shutil
from contextlib import nullcontext

import pytest
import torch

from moe_fragment.optim.muon import MuonAdamW, parameter_group, replace_with_updates
from moe_fragment.optim.muon_parameters import MatrixLayout
from tests.compiling import compiling

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

REGIONS = {"Muon momentum", "Muon normalization", "Muon iteration", "Muon update", "AdamW"}
SMALL = ((3, (2, 24, 70)), (1, (1, 131, 40)))
"""The number of parameters of each kind, and their fused projections, rows and columns."""
REAL = ((1, (1, 6528, 3072)), (4, (2, 512, 1536)))
DTYPES = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32], ids=["bf16", "fp32"])


def train(device, dtype, kinds):
    """Return the bits of the weights and the optimizer state after two steps."""
    generator = torch.Generator().manual_seed(0)
    layouts = [MatrixLayout(shape, 0) for _, shape in kinds]
    sizes = [count * layout.numel for (count, _), layout in zip(kinds, layouts, strict=True)]
    matrices, vectors = (torch.randn(sum(sizes), generator=generator).to(device) for _ in range(2))
    groups = [parameter_group([matrices], 0.1, muon=True), parameter_group([vectors], 0.1, muon=False)]
    optimizer = MuonAdamW(groups, betas=(0.9, 0.95))
    for step in range(2):
        for group in optimizer.param_groups:
            group["lr"] = 0.3 / (step + 1)
        gradient = torch.randn(sum(sizes), generator=generator) ** 3 * 1e-3
        gradient[::7] *= 1e-18  # Their squares are subnormal.
        gradient[: layouts[0].numel // 3] = 0
        matrices.grad = gradient.to(device, copy=True)
        vectors.grad = gradient.to(device, copy=True)
        optimizer.add_momentum(matrices, matrices.grad)
        views = [layout.view(part) for layout, part in zip(layouts, matrices.grad.split(sizes), strict=True)]
        replace_with_updates(views, dtype, reproducible=True)
        optimizer.step()
    state = [value for held in optimizer.state.values() for key, value in held.items() if key != "step"]
    assert all(tensor.isfinite().all() for tensor in (matrices, vectors))
    return [tensor.cpu().view(torch.int32) for tensor in (matrices, vectors, *state)]


@functools.cache
def train_eagerly_on_cpu(dtype, kinds):
    return train("cpu", dtype, kinds)


def check_steps(device, dtype, kinds, *, compiles):
    expected = train_eagerly_on_cpu(dtype, kinds)
    with compiling(backend="inductor") if compiles else nullcontext() as compiler:
        actual = train(device, dtype, kinds)
    if compiles:
        assert (compiler.report.failures, compiler.report.eager_calls) == ({}, {})
        assert compiler.report.graphs.keys() == REGIONS
        assert sum(compiler.report.graphs.values()) <= 7  # torch specializes a graph to a single matrix.
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)


@DTYPES
@pytest.mark.skipif(not shutil.which("c++"), reason="Inductor needs a C++ compiler")
def test_compiled_steps_equal_eager_ones(dtype):
    check_steps("cpu", dtype, SMALL, compiles=True)


@DTYPES
@pytest.mark.gpu
@pytest.mark.parametrize("compiles", [False, True], ids=["eager", "compiled"])
def test_gpu_equals_cpu(dtype, compiles):
    check_steps("cuda", dtype, REAL + SMALL, compiles=compiles)


@pytest.mark.gpu
def test_gpu_without_bf16_matmuls_equals_cpu(monkeypatch):
    monkeypatch.setattr("moe_fragment.optim.exact.has_bf16_matmul", lambda device: False)
    monkeypatch.setattr(torch.backends.cuda.matmul, "fp32_precision", "tf32")
    check_steps("cuda", torch.bfloat16, REAL + SMALL, compiles=False)
