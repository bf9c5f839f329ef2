"""Support for models that a training script wraps with `peft.get_peft_model`.

Adapters outside the routed experts are ordinary trunk parameters. For routed experts, peft packs the factors of all
experts into shared matrices, which cannot be sharded, so they are refused. Recipes adapt experts through `lora.py`.
"""

from __future__ import annotations

import json
from functools import partial
from typing import Any

from torch import nn

PEFT_PREFIX = "base_model.model."
"""Prefix that a `PeftModel` adds to the parameter names of the model that it wraps."""


def unwrap_peft(model: Any) -> Any:
    """Return the transformers model inside a `PeftModel`, or any other model unchanged."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def peft_configs(model: Any) -> dict[str, Any]:
    """Return the JSON-serializable configuration of each peft adapter of a model, by adapter name."""
    configs = {name: config.to_dict() for name, config in getattr(model, "peft_config", {}).items()}
    text = json.dumps(configs, default=lambda value: sorted(value) if isinstance(value, set) else str(value))
    return dict(json.loads(text))


def check_not_adapted(module: nn.Module, name: str) -> None:
    """Raise `ValueError` if `module`, which holds the routed experts called `name`, is a peft wrapper."""
    if hasattr(module, "base_layer") or hasattr(module, "original_module"):
        raise ValueError(
            f"peft wraps the routed experts {name}, so they cannot be sharded over clusters. Restrict peft to other "
            "layers, such as target_modules=['q_proj', 'v_proj']. Note that 'all-linear' and MLP projection names "
            "can match the experts. To adapt the experts, set model.lora in a recipe instead of calling peft "
            "yourself. That setting gives each expert its own adapter, so sharding still works."
        )


def guard_experts(model: nn.Module, name: str) -> None:
    """Add a forward hook that raises `ValueError` if peft has wrapped the experts module `name`.

    Wrapped experts cannot be sharded over clusters. The hook catches adapters that are added after this call.
    """
    model.get_submodule(name.rpartition(".")[0]).register_forward_pre_hook(partial(_check_block, name))


def _check_block(name: str, block: nn.Module, _inputs: Any) -> None:
    check_not_adapted(getattr(block, name.rpartition(".")[2]), name)
