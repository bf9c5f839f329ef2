"""Completes the length and batch size of a run, and checks that all clusters' scripts pass the same values."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any

from moe_fragment.backends.base import Backend
from moe_fragment.fabric import Fabric, FleetConfigError
from moe_fragment.runtime.data_source import default_batch_size
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.optimizer import OptimizerConfig


@dataclass(frozen=True)
class Schedule:
    """The arguments of `FleetManager.prepare` that define the steps of a run. None selects the default."""

    steps: int
    global_batch_size: int | None
    gradient_accumulation_steps: int | None
    sequence_length: int
    max_grad_norm: float | None
    finish_data: bool = False
    outer_optimizer: str = ""
    """A description of the outer optimizer, which is only compared."""

    def with_defaults_of(self, backend: Backend) -> Schedule:
        """Return a copy with the settings of a script's own engine."""
        max_grad_norm = backend.max_grad_norm if self.max_grad_norm is None else self.max_grad_norm
        return replace(self, gradient_accumulation_steps=backend.accumulation, max_grad_norm=max_grad_norm)


def agree_on_schedule(
    config: FleetConfig,
    fabric: Fabric,
    schedule: Schedule,
    data: object,
    optimizer: OptimizerConfig | None = None,
) -> FleetConfig:
    """Validate a schedule, and return a copy of `config` with it and the optimizer; collective over the fleet."""
    values = asdict(schedule)
    max_grad_norm = values.pop("max_grad_norm") or 0.0
    del values["finish_data"], values["outer_optimizer"]
    if schedule.gradient_accumulation_steps is None:
        values["gradient_accumulation_steps"] = 1
    for name, count in values.items():
        if (name, count) != ("global_batch_size", None) and (not isinstance(count, int) or count < 1):
            raise ConfigError(f"FleetManager.prepare: {name} must be a positive integer, got {count!r}")
    if not 0 <= max_grad_norm < math.inf:
        raise ConfigError(
            f"FleetManager.prepare: max_grad_norm must be finite and at least 0, got {max_grad_norm}"
        )
    if schedule.global_batch_size is None:
        values["global_batch_size"] = default_batch_size(config, data, values["gradient_accumulation_steps"])
    values["max_grad_norm"] = max_grad_norm
    values["finish_data"] = bool(schedule.finish_data)
    values["outer_optimizer"] = schedule.outer_optimizer
    if optimizer is not None:
        values["optimizer"] = optimizer.model_dump(mode="json")
        config = config.model_copy(update={"train": config.train.model_copy(update=optimizer.train_fields())})
    check_same_arguments(config, fabric, "prepare", values)
    return config.with_schedule(
        steps=schedule.steps,
        global_batch_size=values["global_batch_size"],
        gradient_accumulation_steps=values["gradient_accumulation_steps"],
        max_grad_norm=max_grad_norm,
    )


def check_same_arguments(
    config: FleetConfig, fabric: Fabric, method: str, arguments: Mapping[str, Any]
) -> None:
    """Raise `FleetError` if another cluster passed other JSON `arguments` to a method of `FleetManager`."""
    if not config.script:  # these values are part of a recipe, which was compared on connecting
        return
    cluster = fabric.names[fabric.cluster]
    for peer, theirs in fabric.gather(f"arguments of {method}", [cluster, arguments], kept=True):
        for name, value in arguments.items():
            if theirs.get(name, value) != value:
                raise FleetConfigError(
                    f"{name} is {value} on cluster {cluster}, but cluster {peer} started with {theirs[name]}; pass "
                    f"the same value to FleetManager.{method}() on all clusters"
                )
