"""Applies `TrainingArguments(fsdp=...)` inside each cluster.

Accelerate's FSDP plugin stays off. It shards only a model that is already loaded, saves checkpoints that would lack the
experts of other clusters, and is ignored on CPU. `fully_shard` is called here instead, on every kind of device.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from transformers.utils import strtobool

from moe_fragment.integrations.patching import replaced
from moe_fragment.models.fsdp_support import is_fully_sharded
from moe_fragment.models.peft_support import unwrap_peft
from moe_fragment.schema import ConfigError
from moe_fragment.settings.fleet import FleetConfig

_REQUIRED = {
    "version": (2, "FSDP1 flattens the experts and the trunk into one parameter"),
    "xla": (False, "a fleet cannot use XLA devices"),
    "cpu_offload": (False, "the shards are updated on the device; use DeepSpeed's offload_optimizer"),
    "auto_wrap_policy": ("TRANSFORMER_BASED_WRAP", "for other units, use fleet.build(parallelize_fn=...)"),
    "cpu_ram_efficient_loading": (
        False,
        "each rank reads only its shards if the trainer gets the model's name, or fleet.build(parallelize_fn=...)",
    ),
    "activation_checkpointing": (
        False,
        "its wrapper renames parameters; set TrainingArguments.activation_checkpointing instead",
    ),
}
"""Keys of `fsdp_config`, each with its only supported value, and the reason or the alternative."""


class TrainerSharding:
    """The FSDP2 settings of a trainer's arguments, which may be None or leave FSDP off.

    Raises:
        ConfigError: a setting does not work across clusters.
    """

    def __init__(self, arguments: Any, config: FleetConfig, device: torch.device) -> None:
        self.is_enabled = bool(getattr(arguments, "fsdp", None))
        self._arguments = arguments
        self._device = device
        if self.is_enabled:
            _check_arguments(arguments, config)

    @contextmanager
    def hidden_from(self, trainer: Any) -> Iterator[None]:
        """Keep the trainer's constructor from setting up FSDP, and from moving the unsharded model to the device."""
        if not self.is_enabled:
            yield
            return
        with (
            replaced(self._arguments, "fsdp", False),
            replaced(self._arguments, "fsdp_plugin_args", None),
            replaced(trainer, "_move_model_to_device", lambda *_: None),
        ):
            yield

    def apply(self, model: Any) -> None:
        """Shard a fragmented model by layer, unless FSDP is off or the model is sharded already."""
        if not self.is_enabled or is_fully_sharded(model):
            return
        mesh = dist.init_device_mesh(self._device.type, (dist.get_world_size(),))
        policy = MixedPrecisionPolicy(torch.bfloat16 if self._arguments.bf16 else None, torch.float32)
        reshards = strtobool(str(self._arguments.fsdp_config.get("reshard_after_forward", True))) == 1
        _unify_trainable_dtypes(model)
        for layer in reversed(self._layers(model)):  # inner modules first
            fully_shard(layer, mesh=mesh, mp_policy=policy, reshard_after_forward=reshards)
        # The LM head stays with the root, because TRL reads its weight without calling it.
        fully_shard(model, mesh=mesh, mp_policy=policy)

    def _layers(self, model: Any) -> list[nn.Module]:
        requested = self._arguments.fsdp_config.get("transformer_layer_cls_to_wrap") or ()
        names = requested or unwrap_peft(model)._no_split_modules or ()
        layers = [module for module in model.modules() if type(module).__name__ in names]
        if missing := set(requested) - {type(layer).__name__ for layer in layers}:
            raise ConfigError(
                f"fsdp_config: transformer_layer_cls_to_wrap names {min(missing)}, but the model has no such module; "
                "remove that key to shard each decoder layer"
            )
        return layers


def _check_arguments(arguments: Any, config: FleetConfig) -> None:
    if config.engine_settings:
        raise ConfigError(
            f"TrainingArguments.fsdp cannot be combined with {config.engine_settings[0]} in the fleet's "
            "configuration, which selects the DeepSpeed engine; remove one of them"
        )
    for key, (required, advice) in _REQUIRED.items():
        value = arguments.fsdp_config.get(key) or required
        if str(value).lower() != str(required).lower():  # transformers also accepts strings such as "false"
            raise ConfigError(f"fsdp_config: {key}={value!r} is not supported across clusters; {advice}")
    for name in ("precompute_ref_log_probs", "sync_ref_model", "bf16_full_eval", "fp16_full_eval"):
        if getattr(arguments, name, None):
            raise ConfigError(
                f"{name} needs the unsharded model on the device; turn it off, or turn off fsdp"
            )


def _unify_trainable_dtypes(model: nn.Module) -> None:
    """Upcast the trainable parameters if they differ in dtype, as peft's may. FSDP would refuse them."""
    trainable = [parameter for parameter in model.parameters() if parameter.requires_grad]
    if len({parameter.dtype for parameter in trainable}) > 1:
        for parameter in trainable:
            if not parameter.is_meta:  # `FleetManager.build` loads all of them in one dtype
                parameter.data = parameter.data.float()
