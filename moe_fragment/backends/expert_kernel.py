"""Resolves the `experts.kernel` setting for a rank's device and model."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from moe_fragment.experts.frozen import has_frozen_weights
from moe_fragment.experts.kernels import ExpertKernel
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import ExpertsConfig


class KernelError(ConfigError):
    """The requested expert kernel cannot run on this rank."""

    is_rank_specific = True
    """Other ranks may not have this error, so every affected rank must report it."""


def select_kernel(
    config: ExpertsConfig, modules: Sequence[Any], device: torch.device, log: Callable[[str], None]
) -> None:
    """Make the experts `modules` compute with the kernel that `config.kernel` names.

    `log` receives a message if `auto` considers another kernel than torch's.

    Raises:
        KernelError: the kernel does not support this device or these experts.
    """
    if not modules or config.kernel == "grouped_mm":
        return
    dtype = modules[0].down_proj.dtype
    # Triton would compute fp32 in TF32, and only torch's kernel can delay weight gradients.
    if config.kernel == "auto" and (device.type != "cuda" or dtype.itemsize > 2 or config.defer):
        return
    if config.kernel in ("auto", "triton"):
        from moe_fragment.backends.deepspeed import triton_gemm

        if config.kernel == "auto" and not triton_gemm.is_preferred():
            return
        kernel = ExpertKernel(None, triton_gemm.triton_grouped_mm)
        error = triton_gemm.trial_error(device, dtype)
    else:
        kernel = ExpertKernel(config.kernel)
        error = _implementation_error(config.kernel, [module for module in modules if module.num_experts])
    if config.kernel == "auto":
        log(
            f"experts use grouped_mm, because triton failed: {error}"
            if error
            else "experts use the triton kernel"
        )
    elif error:
        raise KernelError(
            f"experts.kernel: cannot use {config.kernel} on {device.type}: {error.removesuffix('.')}; "
            "set experts.kernel: auto"
        )
    if not error:
        for module in modules:
            module.expert_kernel = kernel


def _implementation_error(name: str, modules: Sequence[Any]) -> str | None:
    """Return why the transformers experts implementation `name` cannot train `modules`, or None if it can."""
    from transformers.integrations import moe, sonicmoe

    if modules and all(map(has_frozen_weights, modules)):
        return "it does not support frozen experts or LoRA"
    if name != "sonicmoe":
        return None
    for module in modules:
        # sonicmoe has the activation built in, and would silently ignore a model's own gating function.
        if (
            not module.has_gate
            or type(module)._apply_gate is not moe._default_apply_gate
            or getattr(module.config, "hidden_act", None) not in sonicmoe.ACT_MAP
        ):
            return f"it does not support the activation function of {type(module).__name__}"
        if module.down_proj.dtype.itemsize > 2:
            return f"it needs 16-bit weights, got {module.down_proj.dtype}"
    try:
        sonicmoe.load_sonicmoe_kernel()
    except ImportError as error:
        return str(error).partition(" Use a different")[0]
    return None
