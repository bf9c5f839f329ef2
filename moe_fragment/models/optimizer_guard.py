"""Parameters that a model has given up, and optimizers that have not noticed.

An optimizer built before `fragment` goes on training whole experts that the model no longer uses, and nothing else
would tell. Who holds a parameter cannot be asked without touching every object of the process, half-made ones of other
threads included; an optimizer is asked when it steps, which is soon enough.
"""

from __future__ import annotations

import functools
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

_NAME = "retired_by_fragment"


def retire(parameter: nn.Parameter, name: str) -> None:
    """From now on no optimizer that holds `parameter`, which the model calls `name`, can take a step."""
    _watch_optimizers()
    setattr(parameter, _NAME, name)


@functools.cache
def _watch_optimizers() -> None:
    register_optimizer_step_pre_hook(_check)


def _check(optimizer: Optimizer, _args: Any, _options: Any) -> None:
    for group in optimizer.param_groups:
        for parameter in group["params"]:
            if name := getattr(parameter, _NAME, None):
                raise ValueError(
                    f"{type(optimizer).__name__} was built before fragmenting and holds {name}; fragment the model "
                    f"first, then build the optimizer"
                )
