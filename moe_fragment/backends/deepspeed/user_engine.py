"""Adopt an engine that the user built with `deepspeed.initialize`.

The engine's gradient clipping and learning rate scheduler are disabled and handed to the caller: clipping needs the
gradient norm over all clusters, and the schedule must follow the fleet's step after a resume or a rejoin.
"""

from __future__ import annotations

from typing import Any

import torch

from moe_fragment.backends.base import Backend
from moe_fragment.backends.deepspeed.engine import ClusterEngine, disable_timer_waits
from moe_fragment.backends.pytorch import PyTorchBackend
from moe_fragment.optim.state_layout import inspect_optimizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import check_deepspeed_config
from moe_fragment.settings.deepspeed_keys import RECIPE_KEYS


class _Stage0Backend(PyTorchBackend):
    """The training backend for a user's DeepSpeed engine that has ZeRO disabled and uses a plain torch optimizer."""

    def __init__(self, engine: Any, module: Any) -> None:
        super().__init__(engine, module, engine.optimizer, engine.gradient_accumulation_steps())
        self.wrapped = engine
        disable_timer_waits(engine)
        engine.enable_backward_allreduce = False
        self._cleanup.callback(engine.destroy)

    def _backpropagate(self, loss: torch.Tensor) -> None:
        self.wrapped.backward(loss)


def wrap_engine(engine: Any, module: Any, optimizer: Any, accumulation: int | None) -> Backend:
    """Wrap a user's DeepSpeed engine in the `Backend` interface that fleet training uses.

    `module` is the model inside the engine, as returned by `FleetManager.fragment`. Raises ConfigError if the engine's
    settings are unsupported.
    """
    _check_engine(engine, optimizer, accumulation)
    backend: Backend
    if engine.zero_optimization_stage() == 0:
        backend = _Stage0Backend(engine, module)
    else:
        backend = ClusterEngine(engine, module, None, None)
        device = torch.device("cpu") if engine.zero_cpu_offload() else backend.device
        backend.optimizer_name, backend.state_layouts = inspect_optimizer(engine.optimizer.optimizer, device)
        engine.optimizer.clip_grad = 0.0
    backend.max_grad_norm, engine._config.gradient_clipping = engine.gradient_clipping() or None, 0.0
    backend.lr_scheduler, engine.lr_scheduler = engine.lr_scheduler, None
    return backend


def _check_engine(engine: Any, optimizer: Any, accumulation: int | None) -> None:
    if engine.fp16_enabled():
        raise ConfigError(
            "fp16 is not supported, because clusters would choose different loss scales. Use bf16 or fp32."
        )
    config = {key: value for key, value in engine._config._param_dict.items() if key not in RECIPE_KEYS}
    check_deepspeed_config(config, "DeepSpeed configuration")
    if engine.basic_optimizer is None:
        raise ConfigError("The DeepSpeed engine has no optimizer. Pass one to deepspeed.initialize.")
    if optimizer not in (None, engine.optimizer, engine.basic_optimizer):
        raise ConfigError(
            f"The optimizer argument ({type(optimizer).__name__}) is not the DeepSpeed engine's optimizer. "
            "Pass only the engine."
        )
    if accumulation not in (None, steps := engine.gradient_accumulation_steps()):
        raise ConfigError(
            f"accumulation is {accumulation}, but the DeepSpeed engine has gradient_accumulation_steps={steps}. "
            f"Set both to the same value."
        )
    if engine.dp_world_size != engine.world_size or engine.has_moe_layers:
        raise ConfigError(
            "The DeepSpeed engine uses model parallelism (mpu or tensor_parallel) or deepspeed.moe layers, which "
            "are not supported in a custom training loop. Use ZeRO alone, or a recipe for tensor parallelism."
        )
    if engine.zero_optimization_stage() == 0 and engine.bfloat16_enabled():
        raise ConfigError(
            "bf16 is not supported with ZeRO stage 0. Set zero_optimization.stage to 1, 2 or 3."
        )
