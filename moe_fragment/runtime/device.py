"""Whether a rank computes on what the topology gives its cluster.

Where DeepSpeed finds no accelerator it takes the CPU without a word: a cluster with a broken driver would train on, a
hundred times slower, and end well.
"""

from __future__ import annotations

import os
from typing import Any

from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster

_CHOICE = "DS_ACCELERATOR"


class DeviceError(ConfigError):
    """What a rank lacks; others of its cluster may have it, so that each says it by itself."""


def check_device(cluster: Cluster, accelerator: Any, place: int) -> None:
    """Refuse to compute on anything else.

    Args:
        cluster: of this rank.
        accelerator: DeepSpeed's choice.
        place: of this rank among those on its host.

    Raises:
        DeviceError: what is missing, and why as far as torch knows.
    """
    if cluster.accelerator == "cpu":
        return
    needs = f"cluster {cluster.name} trains on {cluster.accelerator} (topology.clusters: accelerator)"
    cure = "`moe-fragment doctor` says more; to train on the CPU set accelerator: cpu"
    if accelerator.device_name() == "cpu":
        raise DeviceError(f"{needs}, and this host has none that torch can use: {_why()}; {cure}")
    if place >= (found := accelerator.device_count()):
        raise DeviceError(f"{needs}, one for each rank, and only {found} can be used on this host; {cure}")


def _why() -> str:
    """Why there is none, in torch's words."""
    if os.environ.get(_CHOICE) == "cpu":
        return f"the environment says {_CHOICE}=cpu"
    import torch

    try:
        torch.cuda.init()
    except Exception as error:  # of its own kind for each reason
        return str(error).strip().partition("\n")[0].partition(". ")[0].removesuffix(".")
    return "DeepSpeed has not found it"
