"""Selects which parameters to train, according to the `model` section of the run's configuration.

The other parameters are frozen with `requires_grad=False` and left out of the optimizer. Frozen parameters have no fp32
master copy, gradient or optimizer state. They are never synchronized, checkpointed or sent to a rejoining cluster.
"""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Any

from moe_fragment.models.lora import Adapters, add_adapters
from moe_fragment.models.moe_layers import ExpertLayer, expert_layers, is_router
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import LoraLayout, ModelConfig


def select_trainable(model: Any, config: ModelConfig, layout: LoraLayout | None = None) -> Adapters | None:
    """Apply `config.lora` or `config.freeze` in place to an unsharded model, and return the adapters, if any.

    Raises:
        ConfigError: If a target or pattern matches nothing, or no parameter is left to train.
    """
    adapters = None if config.lora is None else add_adapters(model, config.lora, layout)
    if config.freeze:
        _freeze(model, config.freeze)
    if not model.get_input_embeddings().weight.requires_grad:
        # Backward exchanges are collective: every rank must run them in every layer, whatever it trains itself.
        model.enable_input_require_grads()
    return adapters


def has_trainable_experts(model: Any) -> bool:
    """Return whether any routed expert of an unsharded model is trainable."""
    return any(weight.requires_grad for layer in _moe_layers(model) for weight in layer.module.parameters())


def has_trainable_routers(model: Any) -> bool:
    """Return whether any router weight of an unsharded model is trainable."""
    layers = _moe_layers(model)
    return any(weight.requires_grad and is_router(name, layers) for name, weight in model.named_parameters())


def _freeze(model: Any, patterns: Sequence[str]) -> None:
    # Duplicates are kept so that a tied weight matches under either name.
    parameters = dict(model.named_parameters(remove_duplicate=False))
    for pattern in patterns:
        matched = [name for name in parameters if fnmatchcase(f".{name}.", f"*.{pattern}.*")]
        if not matched:
            parts = sorted({part for name in parameters for part in name.split(".") if not part.isdigit()})
            raise ConfigError(
                f"model.freeze: {pattern!r} matches no parameter. Build the pattern from layer numbers and "
                f"these names, joined by dots: {', '.join(parts)}"
            )
        for name in matched:
            parameters[name].requires_grad_(False)
    if not any(parameter.requires_grad for parameter in parameters.values()):
        raise ConfigError("model.freeze: the patterns match every parameter, so nothing would be trained")


def _moe_layers(model: Any) -> tuple[ExpertLayer, ...]:
    # `expert_layers` checks the shapes of the weights, which are empty once ZeRO-3 has partitioned them.
    return model.fragmented.layers if hasattr(model, "fragmented") else expert_layers(model)
