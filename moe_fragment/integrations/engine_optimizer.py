"""Translates the Trainer's optimizer and scheduler for the DeepSpeed engine that `FleetManager.prepare` creates.

The Trainer's optimizer never steps and so holds no state. It only receives the scheduler's learning rate.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch

from moe_fragment.backends.deepspeed.parameters import full_shape
from moe_fragment.runtime.lr_control import LearningRateControl
from moe_fragment.schema import ConfigError
from moe_fragment.settings.optimizer import OptimizerConfig


def optimizer_config(optimizer: Any, model: Any) -> OptimizerConfig:
    """Return the built-in optimizer that equals a torch optimizer, or raise `ConfigError` if there is none."""
    if problem := _find_difference(optimizer, model):
        raise ConfigError(
            f"the layout in the fleet's configuration needs the built-in AdamW, but {problem}. To keep this "
            "optimizer, remove the `deepspeed` section and expert parallelism"
        )
    group = optimizer.param_groups[0]
    return OptimizerConfig(
        learning_rate=group.get("initial_lr", group["lr"]),
        betas=group["betas"],
        eps=group["eps"],
        weight_decay=_weight_decay(optimizer),
    )


def _weight_decay(optimizer: Any) -> float:
    return float(max(group["weight_decay"] for group in optimizer.param_groups))


def _find_difference(optimizer: Any, model: Any) -> str:
    groups = optimizer.param_groups
    if type(optimizer) is not torch.optim.AdamW:
        return f"the Trainer's optimizer is {type(optimizer).__name__}; set optim='adamw_torch'"
    if any(group["amsgrad"] or group["maximize"] for group in groups):
        return "the Trainer's optimizer uses amsgrad or maximize; turn that off"
    for key in ("initial_lr", "lr", "betas", "eps"):
        if any(group.get(key) != groups[0].get(key) for group in groups):
            return f"the Trainer's parameter groups differ in {key}; use one value"
    decays = {parameter: group["weight_decay"] for group in groups for parameter in group["params"]}
    for name, parameter in model.named_parameters():
        is_matrix = len(full_shape(parameter)) > 1
        expected = _weight_decay(optimizer) if is_matrix else 0.0
        if parameter.requires_grad and parameter not in decays:
            return (
                f"the Trainer's optimizer omits {name}; freeze it with the `freeze` argument of fleet.build()"
            )
        if parameter.requires_grad and decays[parameter] != expected:
            return (
                f"the Trainer decays {name} by {decays[parameter]} instead of {expected}; set weight_decay=0"
            )
    return ""


class _FirstGroup:
    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer

    @property
    def learning_rate(self) -> float:
        return float(self._optimizer.param_groups[0]["lr"])


def schedule_function(scheduler: Any, optimizer: Any) -> Callable[[int], float]:
    """Return a function that advances a torch scheduler to a step, and returns that step's learning rate."""
    group: Any = _FirstGroup(optimizer)
    return LearningRateControl(scheduler, group).seek
