"""Topologies for the planner view: a homogeneous fleet, or an existing topology with rescaled links."""

from __future__ import annotations

import itertools
import math

from moe_fragment.schema import FieldError
from moe_fragment.topology import Cluster, Host, Link, Topology

PER_NODE = 8
"""Maximum number of accelerators per node."""
LOCAL_BYTES_PER_S, LOCAL_ONE_WAY_S = 50e9, 6e-6
"""Inter-node bandwidth (a typical 400 Gbit/s per accelerator) and latency within a cluster."""


def even_fleet(*, clusters: int, size: int, accelerator: str) -> Topology:
    """Build a topology of identical clusters with `size` accelerators each. Host names are placeholders."""
    if size < 1 or size % min(size, PER_NODE):
        raise FieldError(
            "size",
            f"expected 1 to {PER_NODE} accelerators per cluster or a multiple of {PER_NODE}, got {size}",
        )
    slots = min(size, PER_NODE)
    names = [f"lab-{number}" for number in range(1, clusters + 1)]
    return Topology(
        clusters=tuple(
            Cluster(
                name=name,
                hosts=tuple(
                    Host(host=f"{name}-node-{node}", slots=slots) for node in range(1, size // slots + 1)
                ),
                accelerator=accelerator,
                bandwidth_bytes_per_s=LOCAL_BYTES_PER_S,
                one_way_s=LOCAL_ONE_WAY_S,
            )
            for name in names
        ),
        links=tuple(
            Link(source=a, target=b, bandwidth_bytes_per_s=1e9, one_way_s=0.0)
            for a, b in itertools.permutations(names, 2)
        ),
    )


def slowest_bytes_per_s(topology: Topology) -> float:
    """Return the bandwidth of the slowest cross-cluster link."""
    return min(link.bandwidth_bytes_per_s for link in topology.links)


def longest_rtt_s(topology: Topology) -> float:
    """Return the longest round-trip time between any two clusters."""
    return max(link.one_way_s + topology.link(link.target, link.source).one_way_s for link in topology.links)


def scale_links(topology: Topology, *, bytes_per_s: float, rtt_s: float) -> Topology:
    """Return `topology` with rescaled link bandwidths and latencies.

    The lowest bandwidth becomes `bytes_per_s`, and the longest round-trip time becomes `rtt_s`. The other links are
    scaled in proportion. If the links change, their stored measurements no longer apply and are dropped.
    """
    rate, rtt = slowest_bytes_per_s(topology), longest_rtt_s(topology)
    if math.isclose(rate, bytes_per_s) and math.isclose(rtt, rtt_s, abs_tol=1e-9):
        return topology
    links = tuple(
        Link(
            **{
                **dict(link),
                "bandwidth_bytes_per_s": link.bandwidth_bytes_per_s * bytes_per_s / rate
                if rate < math.inf
                else bytes_per_s,
                "one_way_s": link.one_way_s * rtt_s / rtt if rtt else rtt_s / 2,
                "measured": None,
            }
        )
        for link in topology.links
    )
    return Topology(
        clusters=topology.clusters, links=links, rails=topology.rails, coordinator=topology.coordinator
    )
