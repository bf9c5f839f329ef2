"""The chunked AdamW is bit-identical to torch's AdamW, and the fused one differs only by rounding."""

from __future__ import annotations

from unittest import mock

import pytest
import torch

from moe_fragment.optim.adamw import CPU_CHUNK, AdamW


@pytest.mark.parametrize("threads", [1, 3])
def test_bit_identical_to_torch(threads):
    shapes = [(7 * CPU_CHUNK + 5,), (3, 11), (0,), (4,)]

    def trained(kind):
        generator = torch.Generator().manual_seed(0)
        parameters = [torch.nn.Parameter(torch.randn(shape, generator=generator)) for shape in shapes]
        groups = [{"params": parameters[:1]}, {"params": parameters[1:], "weight_decay": 0.0}]
        optimizer = kind(groups, lr=0.01, betas=(0.9, 0.99), weight_decay=0.1)
        for _ in range(3):
            for parameter in parameters[:-1]:  # the last has no gradient
                parameter.grad = torch.randn(parameter.shape, generator=generator)
            optimizer.step()
        return parameters, optimizer.state_dict()["state"]

    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        torch.testing.assert_close(trained(AdamW), trained(torch.optim.AdamW), rtol=0, atol=0)
    finally:
        torch.set_num_threads(before)


@pytest.mark.parametrize("fused", [False, True])
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_matches_torch_and_counts_steps_on_the_host(device, fused, monkeypatch):
    monkeypatch.setattr("moe_fragment.optim.adamw.MIN_FUSED_CPU", 0)
    monkeypatch.setattr("moe_fragment.optim.adamw.ACCELERATOR_CHUNK", 512)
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
        (actual, ours.state[actual]), (expected, plain.state[expected]), rtol=0, atol=1e-6 if fused else 0
    )
