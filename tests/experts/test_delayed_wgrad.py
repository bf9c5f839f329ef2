"""Delayed weight gradients match autograd, whenever they are computed."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.kernels import run_experts
from moe_fragment.models.moe_layers import expert_layers

FAMILIES = ["qwen3_moe", "gpt_oss", "nemotron_h"]
"""Gated; transposed and with biases; without a gate."""


def experts_of(family: str) -> Any:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family), dtype=torch.float32, attn_implementation="eager")
    return expert_layers(model)[0].module


def loss_of(
    module: Any, seed: int, *, of_inputs: bool = True, queue: WgradQueue | None = None
) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    hidden_TD = torch.randn(20, module.config.hidden_size, generator=generator, requires_grad=of_inputs)
    slots_TK = torch.randint(module.num_experts + 1, (20, 2), generator=generator)
    weights_TK = torch.rand(20, 2, generator=generator)
    module.wgrad_queue = queue
    return run_experts(module, hidden_TD, slots_TK, weights_TK).square().sum()


def gradients(module: Any, capacity: int, *, of_inputs: bool = True) -> tuple[list[torch.Tensor], list[int]]:
    """Run three backwards, and return the gradients and the queue length after each."""
    module.zero_grad()
    late = {parameter: torch.zeros_like(parameter) for parameter in module.parameters()}
    deferred, queued = WgradQueue(capacity, late.__getitem__), []
    for seed in range(3):
        loss_of(module, seed, of_inputs=of_inputs, queue=deferred).backward()
        queued.append(len(deferred))
    deferred.run_all()
    return [total if stack.grad is None else total + stack.grad for stack, total in late.items()], queued


@pytest.mark.parametrize("of_inputs", [True, False], ids=["trained trunk", "frozen trunk"])
@pytest.mark.parametrize("family", FAMILIES)
def test_same_as_autograd(family: str, of_inputs: bool) -> None:
    module = experts_of(family)
    actual, queued = gradients(module, 9, of_inputs=of_inputs)
    assert queued == ([2, 4, 6] if of_inputs else [1, 2, 3])
    plain = torch.autograd.grad(sum(loss_of(module, seed) for seed in range(3)), [*module.parameters()])
    for ours, exact in zip(actual, plain, strict=True):
        assert exact.any()
        assert (ours - exact).norm() <= 1e-6 * exact.norm()


def test_capacity_bounds_the_queue_without_changing_results() -> None:
    module = experts_of("qwen3_moe")
    (early, few), (late, _) = gradients(module, 3), gradients(module, 9)
    assert few == [2, 3, 3]
    assert all(map(torch.equal, early, late, strict=True))


def test_frozen_weights_get_no_gradient() -> None:
    module = experts_of("qwen3_moe")
    module.down_proj.requires_grad_(False)
    (up, down), queued = gradients(module, 9)
    assert queued == [1, 2, 3]
    assert up.any()
    assert not down.any()
