"""Resolves the `experts.kernel` setting for a rank's device and model."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any

import torch

from moe_fragment.backends.gpu_kernel import choose_gpu_kernel, load_triton_kernel
from moe_fragment.experts.activations import activation_name
from moe_fragment.experts.frozen import has_frozen_weights
from moe_fragment.experts.kernels import ExpertKernel, GroupedKernel, TransformersKernel
from moe_fragment.models.fsdp_support import compute_dtype
from moe_fragment.schema import ConfigError
from moe_fragment.settings.experts import ExpertsConfig
from moe_fragment.topology import Cluster

_WITHOUT_SONICMOE = re.compile(
    r"(?<![a-z0-9])(?:[av]100|a10g?|l40?s?|t4|(?:rtx)?[34]090|mi\d+x?)(?![a-z0-9])", re.I
)
"""Names of common GPUs that are older than Hopper or not from NVIDIA."""


class KernelError(ConfigError):
    """The requested expert kernel cannot run on this rank."""

    is_rank_specific = True
    """Other ranks may not have this error, so every affected rank must report it."""


def select_kernel(
    config: ExpertsConfig,
    modules: Sequence[Any],
    device: torch.device,
    log: Callable[[str], None],
    dtype: torch.dtype | None = None,
) -> None:
    """Make the experts `modules` compute with the kernel that `config.kernel` names.

    `log` receives a message if `auto` selects Triton, and a warning if a GPU is left with a matmul per expert. `dtype`
    is the precision of the matmuls, and defaults to that of the weights, which must then be unquantized.

    Raises:
        KernelError: the kernel does not support this device or these experts.
    """
    if not modules:
        return
    dtype = dtype or compute_dtype(modules[0].down_proj)
    if config.kernel not in ("auto", "grouped_mm"):
        kernel = _load_kernel(config.kernel, modules, device, dtype)
    elif device.type != "cuda":
        return
    else:
        matmul, message = choose_gpu_kernel(modules, device, dtype, allows_triton=config.kernel == "auto")
        kernel = GroupedKernel(matmul)
        if message:
            log(message)
    for module in modules:
        module.expert_kernel = kernel


def _load_kernel(name: str, modules: Sequence[Any], device: torch.device, dtype: torch.dtype) -> ExpertKernel:
    kernel: ExpertKernel | str
    if name == "triton":
        matmul = load_triton_kernel(device, dtype)
        kernel = matmul if isinstance(matmul, str) else GroupedKernel(matmul)
    else:
        error = _model_error(name, [module for module in modules if module.num_experts], dtype)
        if name == "sonicmoe":
            error = error or _sonicmoe_load_error()
        kernel = error or TransformersKernel(name)
    if isinstance(kernel, str):
        raise KernelError(
            f"experts.kernel: cannot use {name} on {device.type}: {kernel.removesuffix('.')}; "
            "set experts.kernel: auto"
        )
    return kernel


def check_kernel(name: str, modules: Sequence[Any], cluster: Cluster, dtype: torch.dtype) -> None:
    """Raise `ConfigError` if the kernel `name` cannot train the experts `modules` in `dtype` on `cluster`.

    This needs neither weights nor a device, so it can run on any machine. It does not check installed packages.
    """
    error = None
    if name in ("triton", "sonicmoe") and cluster.accelerator == "cpu":
        error = "it needs a GPU"
    elif name == "sonicmoe" and _WITHOUT_SONICMOE.search(cluster.accelerator):
        error = "it needs an NVIDIA GPU of the Hopper generation or later"
    elif name in ("sonicmoe", "batched_mm"):
        error = _model_error(name, modules, dtype)
    if error:
        raise ConfigError(
            f"experts.kernel: cannot use {name} on {cluster.accelerator} (cluster {cluster.name}): {error}; "
            "set experts.kernel: auto"
        )


def _model_error(name: str, modules: Sequence[Any], dtype: torch.dtype) -> str | None:
    """Return why the transformers experts implementation `name` cannot train `modules`, or None if it can."""
    if modules and all(map(has_frozen_weights, modules)):
        return "it does not support frozen experts or LoRA"
    if name != "sonicmoe":
        return None
    for module in modules:
        # sonicmoe has the activation built in, and would silently ignore a model's own gating function.
        if activation_name(module) is None:
            return f"it does not support the activation function of {type(module).__name__}"
    return f"it needs 16-bit weights, got {dtype}" if dtype.itemsize > 2 else None


def _sonicmoe_load_error() -> str | None:
    from transformers.integrations import sonicmoe

    try:
        sonicmoe.load_sonicmoe_kernel()
    except ImportError as error:
        return str(error).partition(" Use a different")[0]
    return None
