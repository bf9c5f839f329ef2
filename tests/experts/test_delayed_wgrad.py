"""Gradients of experts' weights that are put off: the same as autograd's, whenever they are computed."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM

from benchmarks.experts.families import small
from moe_fragment.experts.delayed_wgrad import Deferred
from moe_fragment.experts.interface import experts
from moe_fragment.models.fragment import expert_layers

FAMILIES = ["qwen3_moe", "gpt_oss", "nemotron_h"]
"""Gated; transposed and with biases; without a gate."""


def experts_of(family: str) -> Any:
    torch.manual_seed(0)
    model = AutoModelForCausalLM.from_config(small(family), dtype=torch.float32, attn_implementation="eager")
    return expert_layers(model)[0].module


def loss_of(module: Any, seed: int, *, of_inputs: bool = True) -> torch.Tensor:
    generator = torch.Generator().manual_seed(seed)
    hidden_TD = torch.randn(20, module.config.hidden_size, generator=generator, requires_grad=of_inputs)
    slots_TK = torch.randint(module.num_experts + 1, (20, 2), generator=generator)
    return experts(module, hidden_TD, slots_TK, torch.rand(20, 2, generator=generator)).square().sum()


def gradients(module: Any, room: int, *, of_inputs: bool = True) -> tuple[list[torch.Tensor], list[int]]:
    """Of three backwards, and how many products waited after each."""
    module.zero_grad()
    late = {parameter: torch.zeros_like(parameter) for parameter in module.parameters()}
    deferred, waiting = Deferred(room, late.__getitem__), []
    for seed in range(3):
        with deferred.taking():
            loss = loss_of(module, seed, of_inputs=of_inputs)
        loss.backward()
        waiting.append(len(deferred))
    deferred.do_all()
    return [total if stack.grad is None else total + stack.grad for stack, total in late.items()], waiting


@pytest.mark.parametrize("of_inputs", [True, False], ids=["trained trunk", "frozen trunk"])
@pytest.mark.parametrize("family", FAMILIES)
def test_same_as_autograd(family: str, of_inputs: bool) -> None:
    module = experts_of(family)
    found, waiting = gradients(module, 9, of_inputs=of_inputs)
    assert waiting == ([2, 4, 6] if of_inputs else [1, 2, 3])
    plain = torch.autograd.grad(sum(loss_of(module, seed) for seed in range(3)), [*module.parameters()])
    for ours, exact in zip(found, plain, strict=True):
        assert exact.any()
        assert (ours - exact).norm() <= 1e-6 * exact.norm()


def test_no_more_wait_than_there_is_room_for_and_no_bit_depends_on_it() -> None:
    module = experts_of("qwen3_moe")
    (early, few), (late, _) = gradients(module, 3), gradients(module, 9)
    assert few == [2, 3, 3]
    assert all(map(torch.equal, early, late))


def test_a_frozen_stack_gets_nothing() -> None:
    module = experts_of("qwen3_moe")
    module.down_proj.requires_grad_(False)
    (up, down), waiting = gradients(module, 9)
    assert waiting == [1, 2, 3]
    assert up.any()
    assert not down.any()
