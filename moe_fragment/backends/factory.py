"""Choose the back end for a user's own model and optimizer."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from moe_fragment.backends.base import Backend
from moe_fragment.backends.pytorch import PyTorchBackend


def wrap(model: nn.Module, optimizer: Any = None, *, accumulation: int | None = None) -> Backend:
    """Wrap a user's model and optimizer in a PyTorch, FSDP2 or DeepSpeed training back end.

    All ranks of the default process group must call this.

    Args:
        model: a model returned by `FleetManager.fragment`, already on its device. It may be wrapped in a peft model,
            DDP or a DeepSpeed engine, or sharded with `fully_shard`.
        optimizer: the torch optimizer of the model's trainable parameters. A DeepSpeed engine has its own.
        accumulation: micro-batches per step. Defaults to a DeepSpeed engine's setting, and otherwise to 1.

    Raises:
        ValueError: the model, the optimizer or the engine cannot be trained across clusters.
    """
    if accumulation is not None and accumulation < 1:
        raise ValueError(f"accumulation must be at least 1 micro-batch per step, got {accumulation}.")
    if _is_from(model, "deepspeed.runtime.pipe"):
        raise ValueError(
            "DeepSpeed's PipelineEngine is not supported in a custom training loop. "
            "Use ZeRO, or a recipe with pipeline.stages."
        )
    uses_fsdp = any(_is_from(inner, "torch.distributed.fsdp") for inner in model.modules())
    if uses_fsdp:
        from moe_fragment.backends.fsdp.checks import check_wrappers

        check_wrappers(model)
    module = _find_fragmented(model)
    if _is_from(model, "deepspeed."):
        from moe_fragment.backends.deepspeed.user_engine import wrap_engine

        return wrap_engine(model, module, optimizer, accumulation)
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise ValueError(
            f"Expected a torch optimizer, got {type(optimizer).__name__}. Pass the model with its optimizer, or the "
            f"engine that deepspeed.initialize returned."
        )
    if uses_fsdp:
        from moe_fragment.backends.fsdp.backend import FSDPBackend

        return FSDPBackend(model, module, optimizer, accumulation or 1)
    return PyTorchBackend(model, module, optimizer, accumulation or 1)


def _is_from(model: nn.Module, package: str) -> bool:
    """Return whether the model inherits from a class of `package`, without importing that package."""
    return any(base.__module__.startswith(package) for base in type(model).__mro__)


def _find_fragmented(model: nn.Module) -> Any:
    """Return the module inside `model` that `FleetManager.fragment` prepared for cross-cluster training.

    `model` may be a wrapper such as DDP. Raise `ValueError` if the model is unsupported, for example if a trainable
    parameter is outside the prepared module.
    """
    module: Any = next((inner for inner in model.modules() if "fragmented" in vars(inner)), None)
    if module is None:
        raise ValueError(f"{type(model).__name__} is not fragmented. Call fleet.fragment(model) first.")
    if module.fragmented.parallel is not None:
        raise ValueError(
            "Expert parallelism inside a cluster is not supported in a custom training loop. "
            "Disable it, or use a recipe."
        )
    submodules = dict(module.named_modules())
    for layer in module.fragmented.layers:
        if submodules.get(layer.name) is not layer.module or layer.name.endswith(".base_layer"):
            raise ValueError(
                f"The routed experts {layer.name} are wrapped in another module, so their parameters cannot be "
                f"assigned to clusters. With peft, remove them from target_modules and target_parameters."
            )
    trainable = {parameter for parameter in module.parameters() if parameter.requires_grad}
    for name, parameter in model.named_parameters():
        if parameter.requires_grad and parameter not in trainable:
            raise ValueError(
                f"{name} is trainable but outside the {type(module).__name__} passed to fleet.fragment(), "
                "so it would not be "
                f"synchronized. Register it in that model, or freeze it."
            )
    if not trainable:
        raise ValueError(
            f"{type(module).__name__} has no trainable parameter on this cluster. Unfreeze at least one parameter."
        )
    return module
