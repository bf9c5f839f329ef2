"""Where the coordinator of a fleet is: somebody else's that runs already, or one that a launch starts, here or at a
cluster's first host.
"""

from __future__ import annotations

import contextlib
import socket

from moe_fragment.coordination.network import address_towards
from moe_fragment.launch.preflight import CoordinatorProcess
from moe_fragment.launch.remote.ssh import host_of, name_for_ssh
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster, Topology

_LOOK_S = 2.0


def coordinator_for(recipe: Recipe) -> CoordinatorProcess | None:
    """One that is started now; None if the topology names one that runs on this machine, or one of a machine where no
    cluster is started; or if clusters elsewhere talk through a store, and find one among themselves.
    """
    topology = recipe.fleet()
    clusters = len(topology.names)
    if recipe.meeting_place is not None:
        here = topology.is_local
        return CoordinatorProcess(clusters, recipe.fabric, store=recipe.meeting_place) if here else None
    if topology.coordinator is None:
        return CoordinatorProcess(clusters, recipe.fabric, host=own_name(topology))
    host, _, port = topology.coordinator.rpartition(":")
    there = next((cluster for cluster in topology.clusters if _is_started_at(host, cluster)), None)
    if there is None and not _can_listen(host, int(port)):
        return None
    return CoordinatorProcess(clusters, recipe.fabric, host=host, port=int(port), there=there)


def _is_started_at(host: str, cluster: Cluster) -> bool:
    """Whether `launch` starts a cluster elsewhere, on the host of this name or address."""
    started = host_of(cluster)
    return started is not None and host in (
        started.rpartition("@")[2],
        cluster.address if cluster.hosts else "",
    )


def own_name(topology: Topology) -> str:
    """Under which address other machines of a fleet reach this one: that from which it would call the first of them."""
    for cluster in topology.clusters:
        if (host := host_of(cluster)) is not None:
            with contextlib.suppress(OSError):
                return address_towards(name_for_ssh(host))
    return "localhost" if topology.is_local else socket.gethostname()


def _can_listen(host: str, port: int) -> bool:
    """Whether this is a free port of this machine."""
    try:
        with socket.create_server((socket.gethostbyname(host), port)):
            return True
    except OSError:
        return False
