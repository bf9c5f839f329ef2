"""Grouped matmul with experts that receive no tokens, on CPU and GPU: pytorch#172439, #193633."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch

from moe_fragment.experts.delayed_wgrad import WgradQueue
from moe_fragment.experts.kernels import run_experts
from moe_fragment.models.moe_layers import expert_layers
from tests.fleet.models import EXPERTS, HIDDEN, build

TOKENS = 40
BUSY = {
    "all": range(EXPERTS),
    "not the first": range(2, EXPERTS),
    "not those in the middle": (0, 1, 5, 6, 7),
    "not the last": range(EXPERTS - 2),
    "one": (3,),
    "none": (),
}
"""The experts that receive tokens. Some pairs also use the sentinel slot `EXPERTS`."""


def looped(module: Any, hidden_TD: torch.Tensor, slots_TK: torch.Tensor, weights_TK: torch.Tensor) -> Any:
    """Compute the reference output with a loop over the experts."""
    total_TD = 0 * hidden_TD
    for expert in range(EXPERTS):
        weight_T1 = (weights_TK * (slots_TK == expert)).sum(1, keepdim=True)
        gate, up = (hidden_TD @ module.gate_up_proj[expert].T).chunk(2, dim=1)
        total_TD = total_TD + weight_T1 * ((module.act_fn(gate) * up) @ module.down_proj[expert].T)
    return total_TD


@pytest.mark.parametrize("defers", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("busy", BUSY)
@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_experts_without_tokens(device: str, busy: str, dtype: torch.dtype, defers: bool) -> None:
    """Outputs and all gradients are those of a loop; without a token an expert's gradient is exactly zero."""
    module = expert_layers(build("qwen3"))[0].module.to(device, dtype)
    generator = torch.Generator().manual_seed(0)
    eligible = torch.tensor([*BUSY[busy], EXPERTS])
    slots_TK = eligible[torch.randint(len(eligible), (TOKENS, 2), generator=generator)].to(device)
    hidden_TD = torch.randn(TOKENS, HIDDEN, generator=generator).to(device, dtype)
    weights_TK = torch.rand(TOKENS, 2, generator=generator).to(device, dtype)
    gradient_TD = torch.randn(TOKENS, HIDDEN, generator=generator).to(device)

    def run(compute: Any, dtype: torch.dtype, defers: bool = False) -> list[torch.Tensor]:
        replica = copy.deepcopy(module).to(dtype)
        inputs = [tensor.to(dtype, copy=True).requires_grad_() for tensor in (hidden_TD, weights_TK)]
        late = {stack: torch.zeros_like(stack).float() for stack in (replica.gate_up_proj, replica.down_proj)}
        deferred = WgradQueue(2, late.__getitem__)
        replica.wgrad_queue = deferred if defers else None
        output = compute(replica, inputs[0], slots_TK, inputs[1])
        output.backward(gradient_TD.to(dtype))
        deferred.run_all()
        stacks = [total if stack.grad is None else stack.grad for stack, total in late.items()]
        return [output, *(tensor.grad for tensor in inputs), *stacks]

    for _ in range(3):  # Repeat, so that a kernel that skips a write exposes stale memory.
        actual = run(run_experts, dtype, defers)
    idle = [expert for expert in range(EXPERTS) if not (slots_TK == expert).any()]
    for ours, exact in zip(actual, run(looped, torch.float64), strict=True):
        tolerance = 1e-5 if dtype == torch.float32 else 2e-2
        assert (ours.double() - exact).norm() <= tolerance * exact.norm()
    assert not any(gradient[idle].count_nonzero() for gradient in actual[3:])
