"""Checks that a rank has the accelerator that the topology specifies for its cluster.

DeepSpeed silently falls back to the CPU, so a cluster with a broken driver would otherwise train 100 times slower.
"""

from __future__ import annotations

import os
from typing import Any

from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster

_VARIABLE = "DS_ACCELERATOR"


class DeviceError(ConfigError):
    """This rank's accelerator is missing or unusable."""

    is_rank_specific = True
    """Other ranks may not have this error, so every affected rank must report it."""


def check_device(cluster: Cluster, accelerator: Any, device_index: int) -> None:
    """Raise `DeviceError` if the cluster needs an accelerator and DeepSpeed cannot use the one with this index."""
    if cluster.accelerator == "cpu":
        return
    requirement = f"cluster {cluster.name} trains on {cluster.accelerator} (topology.clusters: accelerator)"
    advice = "run `moe-fragment doctor` for details, or set accelerator: cpu"
    if accelerator.device_name() == "cpu":
        raise DeviceError(
            f"{requirement}, but torch finds no usable device on this host: {_unavailable_reason()}; {advice}"
        )
    if device_index >= (count := accelerator.device_count()):
        raise DeviceError(
            f"{requirement} with one device per rank, but this host has only {count} device(s) for at least "
            f"{device_index + 1} ranks. Start fewer ranks on this host, or run `moe-fragment doctor` if a device is "
            "missing"
        )


def _unavailable_reason() -> str:
    """Return the reason why no accelerator is available, using torch's error message if there is one."""
    if os.environ.get(_VARIABLE) == "cpu":
        return f"the environment sets {_VARIABLE}=cpu"
    import torch

    try:
        torch.get_device_module(torch.accelerator.current_accelerator() or "cuda").init()
    except Exception as error:  # the type depends on the cause
        return str(error).strip().partition("\n")[0].partition(". ")[0].removesuffix(".")
    return "DeepSpeed did not detect the device"
