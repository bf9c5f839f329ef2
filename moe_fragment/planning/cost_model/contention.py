"""Bandwidth sharing between concurrent flows, and the effect of jitter on a barrier."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

Pair = tuple[int, int]


def fair_shares(
    flows: Sequence[Pair],
    link_bytes_per_s: Mapping[Pair, float],
    egress_bytes_per_s: Mapping[int, float] | None = None,
) -> tuple[float, ...]:
    """Return the max-min fair bandwidth of each concurrent flow, in bytes/s.

    Progressive filling raises all rates equally and fixes a flow once its link or its cluster's egress is saturated
    (Bertsekas and Gallager, Data Networks, section 6.5.2). TCP converges to this if round-trip times are equal;
    otherwise it favours the shorter ones.

    Args:
        flows: the (source, target) of each flow.
        link_bytes_per_s: the positive capacity of each directed link in use. May be `inf`.
        egress_bytes_per_s: total outgoing capacity by cluster. Unlisted clusters are unlimited.
    """
    missing = [flow for flow in flows if flow not in link_bytes_per_s]
    if missing:
        raise ValueError(
            f"link_bytes_per_s: no bandwidth is given for the link {missing[0]}; add an entry for every (source, "
            "target) pair in `flows`"
        )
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
    """Return the expected maximum of `messages` independent delays, each uniform between 0 and `jitter_s`.

    The result is `jitter * n / (n + 1)`. Real delays have longer tails, and are correlated within a queue.
    """
    if not 0 <= jitter_s < math.inf:
        raise ValueError(f"jitter_s: expected a finite duration of zero or more, got {jitter_s}")
    if messages < 0:
        raise ValueError(f"messages: expected zero or more, got {messages}")
    return jitter_s * messages / (messages + 1)
