"""Run the coordinator inside a job whose cluster is the whole fleet, so that it needs no other machine."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from moe_fragment.coordination import Coordinator
from moe_fragment.launch.nodes.identity import find_node
from moe_fragment.launch.processes import free_port, termination_signals_blocked
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Topology
from moe_fragment.topology.address import COORDINATOR_PORT, join_address, split_address


def own_coordinator_address(topology: Topology) -> str | None:
    """Return an address on node 0 if the fleet is a single cluster on SkyPilot or Kubernetes, or else None."""
    cluster = topology.clusters[0]
    if len(topology.clusters) > 1 or not cluster.is_on_platform:
        return None
    node = find_node(cluster)
    return join_address(node.first_host, COORDINATOR_PORT if node.count > 1 else free_port())


@contextlib.contextmanager
def own_coordinator(config: FleetConfig, address: str | None) -> Iterator[None]:
    """Serve as the coordinator at `address` during the block. Do nothing if `address` is None."""
    if address is None:
        yield
        return
    host, port = split_address(address)
    with termination_signals_blocked():  # the server's thread inherits the mask
        server = Coordinator(1, host=host, port=port, heartbeat_timeout_s=config.fabric.heartbeat_timeout_s)
    with contextlib.closing(server):
        yield
