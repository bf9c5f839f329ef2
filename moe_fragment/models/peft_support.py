"""Support for models that a training script wraps with `peft.get_peft_model`.

Adapters outside the routed experts are ordinary trunk parameters. For routed experts, peft packs the factors of all
experts into shared matrices, which cannot be sharded, so they are refused. Recipes adapt experts through `lora.py`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from functools import partial
from typing import Any

from torch import nn

PEFT_PREFIX = "base_model.model."
"""Prefix that a `PeftModel` adds to the parameter names of the model that it wraps."""
_ADAPTER_NAME = re.compile(r"\.(?:lora_\w+|modules_to_save|trainable_tokens_\w+)\.([^.]+)")


def unwrap_peft(model: Any) -> Any:
    """Return the transformers model inside a `PeftModel`, or any other model unchanged."""
    return model.get_base_model() if hasattr(model, "get_base_model") else model


def adapter_of(name: str) -> str | None:
    """Return the LoRA adapter to which the parameter `name` belongs, if any."""
    match = _ADAPTER_NAME.search(name)
    return None if match is None else match[1]


def unused_adapters(model: Any, trained: Iterable[str]) -> set[str]:
    """Return the LoRA adapters that are neither trained nor active, such as the copy `ref` that TRL adds.

    `trained` names the optimizer's parameters. `requires_grad` cannot tell them, because peft changes it whenever a
    script activates another adapter.
    """
    configs = getattr(model, "peft_config", {})
    if len(configs) < 2:
        return set()
    from peft.tuners.tuners_utils import BaseTunerLayer

    used = {adapter_of(name) for name in trained}
    for module in model.modules():
        if isinstance(module, BaseTunerLayer):
            used.update(module.active_adapters)
    copied = {path for name in configs.keys() & used for path in configs[name].modules_to_save or ()}
    # Even an inactive adapter changes the model if it repeats layers, or wraps modules that no other adapter copies.
    return {
        name
        for name, config in configs.items()
        if name not in used
        and config.peft_type == "LORA"
        and not config.layer_replication
        and copied.issuperset(config.modules_to_save or ())
    }


def peft_configs(model: Any, trained: Iterable[str] = ()) -> dict[str, Any]:
    """Return the JSON-serializable configuration of each peft adapter by name, except for the `unused_adapters`."""
    unused = unused_adapters(model, trained)
    adapters = getattr(model, "peft_config", {})
    configs = {name: config.to_dict() for name, config in adapters.items() if name not in unused}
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
    # A hook inside the decoder layer would keep that from being compiled by block.
    path = re.split(r"\.\d+\.", name)[-1]
    layer_name = name.removesuffix(f".{path}")
    model.get_submodule(layer_name).register_forward_pre_hook(partial(_check_layer, name, path))


def _check_layer(name: str, path: str, layer: nn.Module, _inputs: Any) -> None:
    check_not_adapted(layer.get_submodule(path), name)
