"""Supports the `parallelize_fn` of `FleetManager.build`, with which a script shards the model instead of DeepSpeed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from moe_fragment.backends import Backend, wrap
from moe_fragment.backends.deepspeed.optimizers import parameter_groups
from moe_fragment.optim.adamw import AdamW
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.optimizer import OptimizerConfig


def check_no_layout(config: FleetConfig) -> None:
    """Raise `ConfigError` if the configuration has settings that only the DeepSpeed engine applies."""
    if config.engine_settings:
        raise ConfigError(
            f"{', '.join(config.engine_settings)}: needs the DeepSpeed engine, which FSDP2 (parallelize_fn) replaces; "
            "remove this from the fleet's configuration, or train without FSDP2"
        )


def parallelize(model: Any, parallelize_fn: Callable[[Any], object]) -> None:
    """Apply a script's function to the fragmented model, and check that its weights can still be loaded by name."""
    before = _describe_parameters(model)
    result = parallelize_fn(model)
    if result is not None and result is not model:
        raise ConfigError(
            f"parallelize_fn returned another object ({type(result).__name__}); modify the model in place, as "
            "fully_shard does"
        )
    if changed := before ^ _describe_parameters(model):
        raise ConfigError(
            f"parallelize_fn added, renamed, untied, cast, froze or unfroze {min(changed)[0]}; use the arguments "
            "`lora`, `freeze` and `activation_checkpointing` of FleetManager.build, and FSDP's MixedPrecisionPolicy"
        )


def _describe_parameters(model: Any) -> set[tuple[str, bool, str]]:
    return {(name, weight.requires_grad, str(weight.dtype)) for name, weight in model.named_parameters()}


def create_backend(model: Any, config: OptimizerConfig, accumulation: int) -> Backend:
    """Return the back end that trains a parallelized model with the built-in AdamW."""
    if config.name != "adamw":
        raise ConfigError(
            f"FleetManager.prepare: the optimizer {config.name} needs the DeepSpeed engine, which parallelize_fn "
            "replaces; use adamw"
        )
    groups = parameter_groups(model, model.fragmented, config.weight_decay)
    optimizer = AdamW(groups, lr=config.learning_rate, betas=config.betas, eps=config.eps)
    try:
        return wrap(model, optimizer, accumulation=accumulation)
    except ValueError as error:
        raise ConfigError(f"FleetManager.prepare: {error}") from error
