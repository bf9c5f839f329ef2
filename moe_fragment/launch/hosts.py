"""By which command the ranks of one cluster start on its hosts, or on this one."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from moe_fragment.launch.processes import on_this_machine
from moe_fragment.launch.remote.slurm import on_nodes
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster, Host
from moe_fragment.topology.hostfile import HostfileError, read_hostfile

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def hosts_of(cluster: Cluster, hostfile: Path | None) -> tuple[Host, ...]:
    """Where its ranks run; nothing if that is this machine alone.

    Args:
        cluster: as the topology has it.
        hostfile: what holds instead, with as many slots.

    Raises:
        ConfigError: the file cannot be used.
    """
    hosts = cluster.hosts
    if hostfile is not None:
        try:
            hosts = read_hostfile(hostfile)
        except HostfileError as error:
            raise ConfigError(f"--hostfile: {error}") from None
        if (slots := sum(host.slots for host in hosts)) != cluster.size:
            raise ConfigError(
                f"--hostfile: {hostfile} has {slots} slots, the topology gives cluster {cluster.name} "
                f"{cluster.size} ranks"
            )
    return hosts if len(hosts) > 1 else ()


def launcher_for(cluster: Cluster, hosts: Sequence[Host]) -> Callable[[], list[str]]:
    """What makes the command, up to what the ranks are; each start has a port of its own.

    Args:
        cluster: see `hosts_of`.
        hosts: see there.

    Raises:
        ConfigError: the environment gives it fewer GPUs than it has ranks.
    """
    if cluster.start is not None and cluster.start.slurm is not None and cluster.start.slurm.nodes > 1:
        return lambda: on_nodes(cluster)
    if not hosts:
        devices = _devices(cluster)
        return lambda: on_this_machine(devices)
    moved = cluster.model_copy(update={"hosts": tuple(hosts), "processes": None})
    return lambda: [
        sys.executable,
        "-u",
        "-m",
        "moe_fragment.launch.remote.multinode",
        json.dumps(moved.write()),
    ]


def visible_gpus() -> list[str]:
    """What the environment calls the GPUs that it makes visible; empty if it says nothing."""
    named = os.environ.get(_VISIBLE, "")
    return named.split(",") if named else []


def making_visible(cluster: Cluster, devices: Sequence[int | str]) -> dict[str, str]:
    """The variable that gives a cluster these GPUs of this machine; none if it computes on the CPU or elsewhere."""
    wants = cluster.is_local and cluster.accelerator != "cpu"
    return {_VISIBLE: ",".join(map(str, devices))} if wants else {}


def _devices(cluster: Cluster) -> list[int | str]:
    """Which devices of this machine its ranks get: those that the environment names, or the first ones."""
    visible = visible_gpus()
    if cluster.accelerator == "cpu" or not visible:
        return list(range(cluster.size))
    if len(visible) < cluster.size:
        raise ConfigError(
            f"{_VISIBLE}: cluster {cluster.name} needs {cluster.size} GPUs, got {len(visible)} ({','.join(visible)})"
        )
    return [*visible[: cluster.size]]
