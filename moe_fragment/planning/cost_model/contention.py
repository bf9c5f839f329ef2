"""What flows get of links they share, and how long the slowest of several messages is late. Pure functions."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

Pair = tuple[int, int]


def fair_shares(
    flows: Sequence[Pair],
    link_bytes_per_s: Mapping[Pair, float],
    egress_bytes_per_s: Mapping[int, float] | None = None,
) -> tuple[float, ...]:
    """Bytes per second of each flow when all send at once: max-min fair, the limit of TCP flows with equal round trips.

    No flow can get more without taking from one that has no more than it. Found by filling all flows alike and
    freezing those whose link, or whose cluster's way out, is full (progressive filling; Bertsekas and Gallager, Data
    Networks, section 6.5.2).

    Args:
        flows: (source, target) of each; equal ones share the link.
        link_bytes_per_s: of each directed link that a flow takes; ``inf`` for one that is never the limit.
        egress_bytes_per_s: of all links out of a cluster together; clusters that are not in it have no such limit.

    Raises:
        ValueError: a flow without its link, or a rate that is not above zero.
    """
    missing = [flow for flow in flows if flow not in link_bytes_per_s]
    if missing:
        raise ValueError(f"link_bytes_per_s: expected the link of every flow, got none for {missing[0]}")
    left: dict[Pair | int, float] = dict(link_bytes_per_s.items())
    left.update((egress_bytes_per_s or {}).items())
    if not all(rate > 0 for rate in left.values()):
        raise ValueError("link_bytes_per_s and egress_bytes_per_s: expected rates above zero")
    limits: list[tuple[Pair | int, ...]] = [(flow, flow[0]) if flow[0] in left else (flow,) for flow in flows]
    shares = [0.0] * len(flows)
    open_flows = set(range(len(flows)))
    while open_flows:
        users: dict[Pair | int, int] = {}
        for index in open_flows:
            for limit in limits[index]:
                users[limit] = users.get(limit, 0) + 1
        tightest = min(users, key=lambda limit: left[limit] / users[limit])
        share = left[tightest] / users[tightest]
        if share == math.inf:
            for index in open_flows:
                shares[index] = math.inf
            break
        for index in [index for index in open_flows if tightest in limits[index]]:
            shares[index] = share
            open_flows.remove(index)
            for limit in limits[index]:
                left[limit] = max(0.0, left[limit] - share)
    return tuple(shares)


def jitter_at_barrier(jitter_s: float, messages: int) -> float:
    """Expected seconds by which the slowest of ``messages`` is late, each by a uniform delay from 0 to ``jitter_s``.

    All are below x with probability ``(x / j) ** n``, so that the expected maximum is the integral of
    ``1 - (x / j) ** n`` from 0 to j: ``j n / (n + 1)``. One message is late by half the jitter, many by all of it.

    Args:
        jitter_s: of the link, zero or more.
        messages: independent ones that something waits for; 0 are never late.

    Raises:
        ValueError: a negative number, or a jitter that is not finite.
    """
    if not 0 <= jitter_s < math.inf:
        raise ValueError(f"jitter_s: expected a finite duration of zero or more, got {jitter_s}")
    if messages < 0:
        raise ValueError(f"messages: expected zero or more, got {messages}")
    return jitter_s * messages / (messages + 1)
