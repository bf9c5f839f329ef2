"""Adds the simulated accelerator to this process or to child processes."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from types import ModuleType

from moe_fragment._hooks import _PostImportFinder
from tests.simulated_accelerator import native
from tests.warm import warm

DEVICE = "sim"
BACKEND = "simccl"
DEFAULT_MEMORY_BYTES = 80e9
_MEMORY_VARIABLE = "SIMULATED_MEMORY_BYTES"
_DEEPSPEED_REGISTRY = "deepspeed.accelerator.real_accelerator"


def require() -> None:
    """Build the simulated accelerator, or skip the calling test with the reason why that is impossible."""
    if reason := native.unavailable_reason():
        import pytest

        pytest.skip(reason)
    native.build()


def environment(memory_bytes: float = DEFAULT_MEMORY_BYTES, *, cold: bool = False) -> dict[str, str]:
    """Return the variables that give child processes the device. Unless `cold`, they also enable warm starts.

    `site/` declares `install` as a `torch.backends` entry point, which `import torch` calls.
    """
    require()
    variables = {"PYTHONPATH": os.environ.get("PYTHONPATH", "")} if cold else warm()
    package = Path(__file__).parent
    path = [variables["PYTHONPATH"], str(package / "site"), str(package.parents[1])]
    return {
        **variables,
        "PYTHONPATH": os.pathsep.join(filter(None, path)),
        "DS_ACCELERATOR": DEVICE,
        _MEMORY_VARIABLE: str(memory_bytes),
    }


def install() -> None:
    """Make `sim` the accelerator of torch and DeepSpeed in this process. Call this before any backward pass."""
    import torch
    import torch.distributed as dist

    if f"torch.{DEVICE}" in sys.modules:
        return
    from tests.simulated_accelerator import attention, device_module

    os.environ["DS_ACCELERATOR"] = DEVICE
    os.environ["USE_HUB_KERNELS"] = "NO"  # transformers' kernel library rejects devices that it does not know
    torch.utils.rename_privateuse1_backend(DEVICE)
    native.library().sim_register()
    torch._register_device_module(DEVICE, device_module)
    torch.utils.generate_methods_for_privateuse1_backend()
    torch.get_device_module.cache_clear()
    device_module.set_capacity(float(os.environ.get(_MEMORY_VARIABLE, DEFAULT_MEMORY_BYTES)))
    attention.register()
    dist.Backend.register_backend(BACKEND, dist.ProcessGroupGloo, devices=[DEVICE])
    # DeepSpeed has no entry point for devices, and selects one while it is being imported.
    if registry := sys.modules.get(_DEEPSPEED_REGISTRY):
        _register_with_deepspeed(registry)
    else:
        sys.meta_path.insert(0, _PostImportFinder({_DEEPSPEED_REGISTRY: _register_with_deepspeed}))


def _register_with_deepspeed(registry: ModuleType) -> None:
    if os.environ.get("DS_ACCELERATOR") == "cpu":  # a rank of a CPU cluster
        return
    from tests.simulated_accelerator.deepspeed_accelerator import SimulatedAccelerator

    registry.SUPPORTED_ACCELERATOR_LIST.append(DEVICE)
    registry.set_accelerator(SimulatedAccelerator(DEVICE, BACKEND))
