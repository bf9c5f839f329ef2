"""Inspects a model that `fully_shard` may have sharded, without importing FSDP."""

from __future__ import annotations

import torch
from torch import nn

COMPUTE_DTYPE = "compute_dtype"
"""The attribute in which the FSDP2 back end records a sharded parameter's `MixedPrecisionPolicy.param_dtype`."""


def original_class(module: object) -> type:
    """Return the class that `module` had before `fully_shard` replaced it with a generated subclass."""
    return next(
        cls for cls in type(module).__mro__ if not cls.__module__.startswith("torch.distributed.fsdp")
    )


def is_fully_sharded(model: nn.Module) -> bool:
    """Return whether FSDP was applied to `model` or to any of its submodules."""
    return any(original_class(module) is not type(module) for module in model.modules())


def compute_dtype(parameter: torch.Tensor) -> torch.dtype:
    """Return the dtype that a parameter has during the forward pass."""
    return getattr(parameter, COMPUTE_DTYPE, parameter.dtype)
