"""Which optimizers can be checkpointed, and that their state survives the conversion to flat moments."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
import torch
from torch import nn, optim

from moe_fragment.optim.state_layout import inspect_optimizer

CPU = torch.device("cpu")


class NormalizedSGD(optim.SGD):
    def step(self, closure: Any = None) -> Any:
        for parameter in self.param_groups[0]["params"]:
            parameter.grad /= parameter.grad.square().mean().sqrt()
        return super().step()


class DecayingSGD(optim.SGD):
    def step(self, closure: Any = None) -> Any:
        self.param_groups[0]["lr"] *= 0.9
        return super().step()


def take_steps(optimizer: optim.Optimizer, parameter: torch.Tensor) -> None:
    for _ in range(2):
        parameter.grad = parameter.detach().cos()
        optimizer.step()


@pytest.mark.parametrize(
    ("build", "name"),
    [
        (optim.Adam, "adamw"),
        (optim.RAdam, "adamw"),
        (partial(optim.AdamW, fused=True), "adamw"),
        (optim.SGD, "sgd()"),
        (partial(optim.SGD, momentum=0.9, dampening=0.5), "sgd(momentum_buffer)"),
        (partial(optim.RMSprop, momentum=0.9), "rmsprop(momentum_buffer, square_avg)"),
        (partial(optim.Adagrad, initial_accumulator_value=0.5, lr_decay=0.1), "adagrad(sum)"),
        (optim.Adadelta, "adadelta(acc_delta, square_avg)"),
        (optim.Adamax, "adamax(exp_avg, exp_inf)"),
    ],
)
@pytest.mark.parametrize("reset", [False, True])
def test_restored_state_gives_the_same_steps(build: Any, name: str, reset: bool) -> None:
    weight = nn.Parameter(torch.arange(12.0).view(3, 4))
    original, rng_state = build([("weight", weight)]), torch.get_rng_state()
    stored_name, (layout,) = inspect_optimizer(original, CPU)
    assert stored_name == name
    assert torch.equal(rng_state, torch.get_rng_state())
    moments = {}
    if not reset:
        take_steps(original, weight)
        moments = {kind: value.clone() for kind, value in layout.to_moments(original.state[weight]).items()}
    copy = nn.Parameter(weight.detach().clone())
    resumed = build([copy])
    resumed.state[copy] = layout.to_state(moments, copy)
    take_steps(original, weight)
    take_steps(resumed, copy)
    assert torch.equal(copy, weight)


@pytest.mark.parametrize(
    ("build", "cause"),
    [
        (partial(optim.AdamW, amsgrad=True), "3 state tensors per parameter"),
        (optim.NAdam, "mu_product"),
        (optim.Adafactor, "col_var"),
        (optim.LBFGS, "closure"),
        (optim.Muon, "2D"),
        (NormalizedSGD, "update is not elementwise"),
        (DecayingSGD, "state outside"),
    ],
)
def test_unsupported_optimizer_is_refused_with_the_cause(build: Any, cause: str) -> None:
    with pytest.raises(ValueError, match=cause):
        inspect_optimizer(build([nn.Parameter(torch.ones(3, 4))], lr=0.0), CPU)
