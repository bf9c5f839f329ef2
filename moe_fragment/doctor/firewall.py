"""The inbound ports that a fleet needs between its sites."""

from __future__ import annotations

from dataclasses import dataclass

from moe_fragment.coordination.network import is_loopback
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Cluster
from moe_fragment.topology.address import (
    COORDINATOR_PORT,
    GATEWAY_PORT,
    join_address,
    split_address,
    split_advertised,
)


@dataclass(frozen=True, kw_only=True)
class FirewallRule:
    """A range of TCP ports that a host must accept from the gateway hosts of the other clusters."""

    cluster: str
    """Empty for the coordinator."""
    host: str
    """Empty if the topology does not name the host."""
    first_port: int
    last_port: int
    forwarded_from: str = ""
    """The public `host:port` that must be forwarded to `first_port`, and likewise for the following ports."""

    def __str__(self) -> str:
        count = self.last_port - self.first_port
        ports = f"{self.first_port}-{self.last_port}" if count else str(self.first_port)
        owner = f"cluster {self.cluster}" if self.cluster else "the coordinator"
        place = f"{self.host} ({owner})" if self.host else f"the host{'s' * bool(self.cluster)} of {owner}"
        if not self.forwarded_from:
            return f"TCP {ports} to {place}"
        last = f"-{split_address(self.forwarded_from)[1] + count}" if count else ""
        return f"TCP {ports} to {place}, forwarded from {self.forwarded_from}{last}"


def firewall_rules(config: FleetConfig, coordinator: str | None) -> list[FirewallRule]:
    """Return the rules for all hosts. There are none for a fleet on one machine or with an object store."""
    topology = config.fleet()
    host, port = split_address(coordinator) if coordinator else ("", COORDINATOR_PORT)
    if config.object_store_path is not None or (topology.is_local and (not host or is_loopback(host))):
        return []
    rules = [FirewallRule(cluster="", host=host, first_port=port, last_port=port)]
    if len(topology.clusters) > 1:
        for cluster in topology.clusters:
            groups = config.mode.rail_groups(config.stages_of(cluster.name))
            rules += _gateway_rules(cluster, topology.num_rails, groups)
    return rules


def _gateway_rules(cluster: Cluster, rails: int, stages: int) -> list[FirewallRule]:
    """The gateways are the first ranks of each pipeline stage, so the rails of one host are consecutive."""
    per_stage = max(1, rails // stages)
    ranks = [rail // per_stage * (cluster.size // stages) + rail % per_stage for rail in range(rails)]
    hosts = [(host.host.rpartition("@")[2], host.slots) for host in cluster.hosts] or [("", cluster.size)]
    port = cluster.port or GATEWAY_PORT
    public_host, public_port = split_advertised(cluster.advertised_address or "-")
    rules, first_rank = [], 0
    for name, slots in hosts:
        if here := [rail for rail, rank in enumerate(ranks) if first_rank <= rank < first_rank + slots]:
            public = join_address(public_host, (public_port or port) + here[0])
            rules.append(
                FirewallRule(
                    cluster=cluster.name,
                    host=name,
                    first_port=port + here[0],
                    last_port=port + here[-1],
                    forwarded_from=public if cluster.advertised_address else "",
                )
            )
        first_rank += slots
    return rules
