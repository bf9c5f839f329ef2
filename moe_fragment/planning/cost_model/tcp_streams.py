"""How many TCP connections it takes to fill a path."""

from __future__ import annotations

import math

from moe_fragment.planning.cost_model.network import WINDOW_BYTES, lossy_rate
from moe_fragment.topology import Topology

MAX_STREAMS = 16
"""Connections of one rail to one cluster, where nobody asks for more."""
_HEADROOM = 2
"""How many times more than the windows need: a connection that has lost a packet sends little for some round trips."""


def streams_between(topology: Topology, one: str, other: str, rails: int) -> int:
    """Connections that each rail opens between two clusters, the same for both.

    Args:
        topology: has the links.
        one, other: names of the clusters.
        rails: how many share these links.
    """
    ways = topology.link(one, other), topology.link(other, one)
    rtt_s = sum(way.one_way_s for way in ways)
    each = min(
        WINDOW_BYTES / rtt_s / _HEADROOM if rtt_s else math.inf,
        *(lossy_rate(way.loss, rtt_s) for way in ways),
    )
    rate = max(way.bandwidth_bytes_per_s for way in ways)
    if math.isinf(rate) or math.isinf(each):  # nobody has said how much it carries, or one carries all
        return 1
    return min(MAX_STREAMS, max(1, math.ceil(rate / rails / each)))
