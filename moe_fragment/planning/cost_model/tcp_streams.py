"""Chooses how many TCP connections are needed to saturate a link."""

from __future__ import annotations

import math

from moe_fragment.planning.cost_model.network import WINDOW_BYTES, lossy_rate
from moe_fragment.topology import Topology

MAX_STREAMS = 16
"""Upper limit on the automatically chosen number of connections per rail and peer."""
_HEADROOM = 2
"""Overprovisioning factor, because a connection slows down for several round trips after a packet loss."""


def streams_between(topology: Topology, one: str, other: str, rails: int) -> int:
    """Return the number of TCP connections that each rail opens between the clusters `one` and `other`."""
    links = topology.link(one, other), topology.link(other, one)
    rtt_s = sum(link.one_way_s for link in links)
    per_stream = min(
        WINDOW_BYTES / rtt_s / _HEADROOM if rtt_s else math.inf,
        *(lossy_rate(link.loss, rtt_s) for link in links),
    )
    rate = max(link.bandwidth_bytes_per_s for link in links)
    if math.isinf(rate) or math.isinf(per_stream):  # The bandwidth is unknown, or one stream is enough.
        return 1
    return min(MAX_STREAMS, max(1, math.ceil(rate / rails / per_stream)))
