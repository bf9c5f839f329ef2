"""Build the command that starts one cluster's ranks on this machine or on several hosts."""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from moe_fragment.coordination.network import address_in, address_towards
from moe_fragment.launch.processes import free_port, local_launcher_command, world_info
from moe_fragment.schema import ConfigError
from moe_fragment.topology import Cluster, Host
from moe_fragment.topology.hostfile import HostfileError, read_hostfile

_VISIBLE = "CUDA_VISIBLE_DEVICES"


def hosts_of(cluster: Cluster, hostfile: Path | None) -> tuple[Host, ...]:
    """Return the hosts of a multi-node cluster, or an empty tuple for a single-node cluster.

    A `hostfile` replaces the hosts in the topology and must have the same total number of slots.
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


def launcher_command_factory(cluster: Cluster, hosts: Sequence[Host]) -> Callable[[], list[str]]:
    """Return a function that builds the cluster's launcher command, with a new port on each call.

    The caller appends the program that the ranks run.

    Raises:
        ConfigError: fewer GPUs are visible than the cluster has ranks.
    """
    if cluster.start is not None and cluster.start.slurm is not None and cluster.start.slurm.nodes > 1:
        return lambda: _srun_command(cluster)
    if not hosts:
        devices = _devices(cluster)
        return lambda: local_launcher_command(devices)
    with_hosts = cluster.model_copy(update={"hosts": tuple(hosts), "processes": None})
    return lambda: [
        sys.executable,
        "-u",
        "-m",
        "moe_fragment.launch.remote.multinode",
        json.dumps(with_hosts.write()),
    ]


def visible_gpus() -> list[str]:
    """Return the entries of `CUDA_VISIBLE_DEVICES`, or an empty list if it is unset."""
    value = os.environ.get(_VISIBLE, "")
    return value.split(",") if value else []


def gpu_environment(cluster: Cluster, devices: Sequence[int | str]) -> dict[str, str]:
    """Return the `CUDA_VISIBLE_DEVICES` setting for a local GPU cluster, or an empty dict for any other cluster."""
    uses_local_gpus = cluster.is_local and cluster.accelerator != "cpu"
    return {_VISIBLE: ",".join(map(str, devices))} if uses_local_gpus else {}


def _devices(cluster: Cluster) -> list[int | str]:
    """Return one local device per rank, taken from `CUDA_VISIBLE_DEVICES` if that is set."""
    visible = visible_gpus()
    if cluster.accelerator == "cpu" or not visible:
        return list(range(cluster.size))
    if len(visible) < cluster.size:
        raise ConfigError(
            f"{_VISIBLE}: cluster {cluster.name} needs {cluster.size} GPUs, got {len(visible)} ({','.join(visible)})"
        )
    return [*visible[: cluster.size]]


def _srun_command(cluster: Cluster) -> list[str]:
    """Return the srun command that starts a deepspeed launcher on every node of the current job."""
    assert cluster.start is not None
    assert cluster.start.slurm is not None
    nodes = cluster.start.slurm.nodes
    world = {f"node{number}": range(cluster.ranks_per_host) for number in range(nodes)}
    return [
        *("srun", f"--nodes={nodes}", f"--ntasks={nodes}", "--ntasks-per-node=1", "--kill-on-bad-exit=1"),
        *(sys.executable, "-u", "-m", "moe_fragment.launch.remote.slurm_node", world_info(world)),
        *(f"--master_addr={_master_address(cluster)}", f"--master_port={free_port()}"),
    ]


def _master_address(cluster: Cluster) -> str:
    """Return the address at which the other nodes of a Slurm job reach this node, the job's master node."""
    if address := address_in(cluster, "inner_network"):
        return address
    nodes, hostname = os.environ.get("SLURM_JOB_NODELIST", ""), socket.gethostname()
    output = subprocess.run(
        ["scontrol", "show", "node", "--oneliner", nodes], capture_output=True, text=True, check=False
    ).stdout
    others = [word.partition("=")[2] for word in output.split() if word.startswith("NodeAddr=")][1:]
    with contextlib.suppress(OSError):
        return address_towards(others[-1]) if others else hostname
    return hostname
