"""Detect optimizers that hold outdated expert parameters.

`fragment()` splits a model's experts among the clusters and replaces their parameter objects. An optimizer built before
that call would silently keep the old objects, which the model no longer uses.

The check runs when an optimizer steps. Finding optimizers earlier would mean scanning every object in the process,
including partly constructed objects of other threads.
"""

from __future__ import annotations

import functools
from typing import Any

from torch import nn
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

_NAME = "retired_by_fragment"


def mark_replaced(parameter: nn.Parameter, name: str) -> None:
    """Make every optimizer that holds `parameter` raise in its next step, with `name` in the error message."""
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
                    f"{type(optimizer).__name__} was built before fragmenting and holds {name}, a parameter that "
                    f"fragment() has since replaced; call fragment() "
                    f"first, then build the optimizer"
                )
