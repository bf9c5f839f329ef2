"""Describes the devices that DeepSpeed selects on this host."""

from __future__ import annotations

import platform
import sys

import torch

from moe_fragment.backends.deepspeed.distributed import get_accelerator
from moe_fragment.selftest.results import Devices
from moe_fragment.units import format_size


def find_devices() -> Devices:
    """Return the visible accelerators, or the CPU if there is none."""
    accelerator = get_accelerator()
    kind, backend = accelerator.device_name(), accelerator.communication_backend_name()
    if kind == "cpu":
        name = f"CPU ({platform.machine()}, {torch.backends.cpu.get_cpu_capability()})"
        return Devices(kind, [name], True, backend)
    module = torch.get_device_module(kind)
    names = [
        f"{module.get_device_name(index)} ({format_size(accelerator.total_memory(index))})"
        for index in range(accelerator.device_count())
    ]
    versions = {name: getattr(torch.version, name, None) for name in ("cuda", "hip", "xpu")}
    versions["triton"] = getattr(sys.modules.get("triton"), "__version__", None)
    if backend == "nccl" and torch.distributed.is_nccl_available():
        backend += " " + ".".join(map(str, torch.cuda.nccl.version()))
    libraries = ", ".join([*(f"{name} {version}" for name, version in versions.items() if version), backend])
    # DeepSpeed also counts the slow emulation on older NVIDIA GPUs as support.
    bf16 = (
        module.is_bf16_supported(including_emulation=False)
        if kind == "cuda"
        else accelerator.is_bf16_supported()
    )
    return Devices(kind, names, bool(bf16), libraries)
