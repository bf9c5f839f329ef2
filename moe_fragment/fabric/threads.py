"""Runs a fleet inside one process, with one thread per cluster.

The threads use the same communication code as a real run, but need no launcher. In a notebook, for example, you can
check that a model gives the same outputs after `fragment()` splits its experts across clusters.

Training needs separate processes, because threads share the device, the RNG state and the GIL.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import torch
import torch.distributed as dist

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.fabric.connect import connect
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.vote_result import OK
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology


def in_threads[T](topology: Topology, act: Callable[[Fabric], T]) -> dict[str, T]:
    """Run `act` in one thread per cluster, and return the results by cluster name.

    Each call receives a `Fabric`, the cluster's connection to the other clusters. All communication in `act` counts as
    a single training step. The topology's bandwidth limits and latencies are not emulated.

    Gradients are enabled even if the caller uses `torch.no_grad()`, because grad mode is thread-local.

    Raises:
        ValueError: the topology has remote hosts, or a cluster with more than one rank.
        FleetError: communication between the clusters failed.
    """
    if not topology.is_local or set(topology.sizes) != {1}:
        raise ValueError(
            "in_threads runs each cluster as one local thread; pass a topology with one rank per cluster "
            "and no remote hosts"
        )
    own_group = not dist.is_initialized()
    if own_group:  # all clusters share one single-rank process group
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    coordinator = Coordinator(len(topology.names))

    def run(cluster: str) -> T:
        fabric = connect(topology, FabricConfig(), cluster=cluster, coordinator=coordinator.address, facts={})
        try:
            # Autograd would run all backward passes for a GPU on one thread, where the clusters would deadlock.
            with torch.autograd.set_multithreading_enabled(False), fabric.commit_scope(0) as scope:
                result = act(fabric)
                if scope.vote().outcome != OK:  # also a barrier, so that no cluster disconnects early
                    raise FleetError(fabric.failure_reason() or "another cluster failed")
            return result
        finally:
            fabric.close()

    try:
        with ThreadPoolExecutor(len(topology.names), thread_name_prefix="cluster") as threads:
            running = {name: threads.submit(run, name) for name in topology.names}
        failed = [error for future in running.values() if (error := future.exception()) is not None]
        if failed:  # prefer the root cause to the FleetErrors that it triggered
            raise min(failed, key=lambda error: isinstance(error, FleetError))
        return {name: future.result() for name, future in running.items()}
    finally:
        coordinator.close()
        if own_group:
            dist.destroy_process_group()
