"""The chunked AdamW is bit-identical to torch's AdamW."""

from __future__ import annotations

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
