"""A fleet in one process: each cluster is a thread, on the real fabric.

To try something out where there is no launcher, in a notebook above all: does `fragment` take this model, and does it
compute what it computed before? Training needs processes; threads share a device, a random state and Python itself.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import torch
import torch.distributed as dist

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.fabric.connect import connect
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.vote_result import OK
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology

T = TypeVar("T")


def in_threads(topology: Topology, act: Callable[[Fabric], T]) -> dict[str, T]:
    """Run `act` once on every cluster, all together, as one step of a fleet.

    Args:
        topology: clusters of one process on this machine; their links are as fast as memory.
        act: gets the fabric of its cluster. Gradients are on, whatever the caller's mode is: that belongs to a thread.

    Returns:
        what `act` returned, by cluster.

    Raises:
        ValueError: the topology has other machines or larger clusters.
        FleetError: the clusters lost each other.
    """
    if not topology.is_local or set(topology.sizes) != {1}:
        raise ValueError(
            "a fleet in threads has clusters of one process on this machine; this topology has others"
        )
    own_group = not dist.is_initialized()
    if own_group:  # each cluster's world is its one process, which they share
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    coordinator = Coordinator(len(topology.names))

    def run(cluster: str) -> T:
        fabric = connect(topology, FabricConfig(), cluster=cluster, coordinator=coordinator.address, facts={})
        try:
            # A GPU's backward passes would all run in one thread, where clusters cannot wait for each other.
            with torch.autograd.set_multithreading_enabled(False), fabric.meeting(0) as meeting:
                result = act(fabric)
                if meeting.decide().outcome != OK:  # also: nobody leaves before all have what they need
                    raise FleetError(fabric.cause() or "another cluster failed")
            return result
        finally:
            fabric.close()

    try:
        with ThreadPoolExecutor(len(topology.names), thread_name_prefix="cluster") as threads:
            running = {name: threads.submit(run, name) for name in topology.names}
        failed = [error for future in running.values() if (error := future.exception()) is not None]
        if failed:  # what a cluster says of the others is not the cause
            raise min(failed, key=lambda error: isinstance(error, FleetError))
        return {name: future.result() for name, future in running.items()}
    finally:
        coordinator.close()
        if own_group:
            dist.destroy_process_group()
