"""The exact AdamW rounds as IEEE 754 prescribes, and both variants differ from torch's only by rounding."""

from __future__ import annotations

from unittest import mock

import numpy as np
import pytest
import torch

from moe_fragment.optim.adamw import CPU_CHUNK, AdamW


def numpy_adamw(weight, gradients, rate, decay):
    """NumPy rounds after every operator, and converts Python numbers to fp32 first."""
    mean = square = np.zeros_like(weight)
    for step, gradient in enumerate(gradients, 1):
        mean = mean * 0.9 + gradient * (1 - 0.9)
        square = square * 0.99 + gradient * (1 - 0.99) * gradient
        denominator = np.sqrt(square) * (1 / (1 - 0.99**step) ** 0.5) + 1e-8
        weight = weight * (1 - rate * decay) - mean / denominator * (rate / (1 - 0.9**step))
    return weight


@pytest.mark.parametrize("threads", [1, 3])
def test_bit_identical_to_numpy(threads):
    shapes = [(7 * CPU_CHUNK + 5,), (3, 11), (0,)]
    generator = torch.Generator().manual_seed(0)
    values = [torch.randn(4, *shape, generator=generator) for shape in shapes]
    parameters = [torch.nn.Parameter(start.clone()) for start, *_ in values]
    unused = torch.nn.Parameter(torch.ones(4))
    groups = [{"params": [parameters[0], unused]}, {"params": parameters[1:], "weight_decay": 0.0}]
    optimizer = AdamW(groups, lr=0.01, betas=(0.9, 0.99), weight_decay=0.1)
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        for step in range(1, 4):
            for parameter, series in zip(parameters, values, strict=True):
                parameter.grad = series[step]
            optimizer.step()
    finally:
        torch.set_num_threads(before)
    for parameter, series, decay in zip(parameters, values, (0.1, 0.0, 0.0), strict=True):
        expected = numpy_adamw(series[0].numpy(), series[1:].numpy(), 0.01, decay)
        assert np.array_equal(parameter.detach().numpy(), expected)
    assert torch.equal(unused, torch.ones(4))


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_matches_torch_and_counts_steps_on_the_host(device, fused, monkeypatch):
    monkeypatch.setattr("moe_fragment.optim.adamw.MIN_FUSED_CPU", 0)
    monkeypatch.setattr("moe_fragment.optim.adamw.FUSED_CHUNK", 512)
    monkeypatch.setattr(torch, "_fused_adamw_", kernel := mock.Mock(wraps=torch._fused_adamw_))
    start, *gradients = torch.randn(4, 1001, generator=torch.Generator().manual_seed(0)).to(device)
    actual, expected = start.clone(), start.clone()
    ours, plain = AdamW([actual], lr=0.1), torch.optim.AdamW([expected], lr=0.1)
    if fused:
        ours.allow_fused(actual)
    for gradient in gradients:
        actual.grad, expected.grad = gradient.clone(), gradient.clone()
        ours.step()
        plain.step()
    assert kernel.call_count == (2 * 3 if fused else 0)
    torch.testing.assert_close(
        (actual, ours.state[actual]), (expected, plain.state[expected]), rtol=0, atol=1e-6
    )
