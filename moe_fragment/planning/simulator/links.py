"""Simulates cross-cluster links as FIFO queues with bandwidth and latency.

As in real training, an exchange is an all-to-all that ends for a cluster once it has received from all peers.
Background transfers that span steps use a second queue; a message that starts while the other queue is busy gets half
the bandwidth. Latency is paid once per message, whatever its size.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from moe_fragment.planning.cost_model.contention import fair_shares, jitter_at_barrier
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.simulator.trace import Trace
from moe_fragment.settings.object_store import OBJECT_BYTES

FRAME_BYTES = 48
"""Header bytes per message. Each rail sends one message per peer, even with an empty payload."""


@dataclass(frozen=True)
class Messages:
    """The sizes and transfer times of one all-to-all's messages. Entry [i, j] is from cluster i to cluster j."""

    size: np.ndarray
    """Message bytes, including headers."""
    serial_s: np.ndarray
    """Transmission time, during which the link is busy."""
    latency_s: np.ndarray
    """Time from the end of transmission to delivery; `-inf` on the diagonal."""


class Links:
    """Tracks the queue and the bytes sent on every link. Records messages in `trace` if given.

    Entry [i, j] of each matrix describes the link from cluster i to cluster j.
    """

    def __init__(self, fleet: Fleet, trace: Trace | None = None) -> None:
        count = len(fleet.sites)
        self.rails = fleet.rails
        self.trace = trace
        self.rate = np.full((count, count), np.inf)
        self.delay = np.zeros((count, count))
        extra_s, p2p = np.zeros((count, count)), np.zeros((count, count))
        for (source, target), path in fleet.paths.items():
            self.rate[source, target] = path.bytes_per_s
            self.delay[source, target] = path.one_way_s
            jitter_s = jitter_at_barrier(path.jitter_s, max(1, (count - 1) * fleet.rails))
            extra_s[source, target] = path.message_s + jitter_s
            p2p[source, target] = path.message_s + jitter_at_barrier(path.jitter_s, fleet.rails)
        self.overhead = extra_s
        """Extra delay in an all-to-all: per-message overhead plus the expected worst jitter over all peers."""
        self.p2p_overhead = p2p
        """Extra delay of a point-to-point message: overhead plus the expected worst jitter over the rails."""
        self.egress = np.array([site.egress_bytes_per_s for site in fleet.sites])
        self.free = [np.zeros((count, count)), np.zeros((count, count))]
        """The time at which each link becomes idle, for the foreground and the background queue."""
        self.sent = np.zeros((count, count))
        """Total bytes sent on each link, including headers."""
        self._is_stored = any(path.request_s is not None for path in fleet.paths.values())
        self._off_diagonal = ~np.eye(count, dtype=bool)
        self._shares: dict[object, float] = {}

    def messages(self, payload: np.ndarray | float) -> Messages:
        """Return the message sizes and transfer times of an all-to-all with `payload` bytes per link.

        A cluster's outgoing bandwidth is divided among its messages in proportion to their sizes.
        """
        size = np.where(self._off_diagonal, payload + FRAME_BYTES * self.rails, 0.0)
        rate = self.rate
        if np.isfinite(self.egress).any():
            shares = size / np.maximum(size.sum(axis=1, keepdims=True), 1.0)
            rate = np.minimum(rate, np.maximum(shares, 1e-12) * self.egress[:, None])
        extra_s = np.where(self._off_diagonal, self.delay + self.overhead, -np.inf)
        if self._is_stored:  # A reader cannot begin before the first object is complete.
            extra_s = extra_s + np.minimum(size, OBJECT_BYTES) / rate
        return Messages(size, size / rate, extra_s)

    def exchange(
        self, starts: np.ndarray, messages: Messages, name: str = "", *, side: bool = False
    ) -> np.ndarray:
        """Simulate an all-to-all, and return the time at which each cluster has received all its messages.

        `starts` holds each cluster's start time. `side` marks a background transfer, which uses a separate queue.
        `name` labels the messages in the trace.
        """
        if len(starts) == 1:
            return starts
        queue, other = self.free[side], self.free[not side]
        begins = np.maximum(queue, starts[:, None])
        serial = messages.serial_s
        leaves = begins + serial
        leaves += np.minimum(serial, np.maximum(0.0, other - begins))
        self.free[side] = leaves
        arrives = leaves + messages.latency_s
        self.sent += messages.size
        if self.trace is not None and name:
            for link in zip(*np.nonzero(messages.size), strict=True):
                size, extra_s = messages.size[link], messages.latency_s[link]
                self.trace.message(name, link, begins[link], leaves[link], extra_s, size=size, side=side)
        return np.maximum(starts, arrives.max(axis=0))

    def send(
        self,
        start: float,
        link: tuple[int, int],
        payload: float,
        name: str,
        *,
        side: bool,
        concurrent: tuple[int, ...] = (),
    ) -> float:
        """Simulate sending `payload` bytes at time `start`, and return the arrival time.

        `link` is the (source, target) pair of clusters. `side` marks a background transfer, which uses a separate
        queue. `concurrent` lists other clusters that the source sends to at the same time. They share its outgoing
        bandwidth.
        """
        size = payload + FRAME_BYTES * self.rails
        serial = size / self._share(link, concurrent)
        begins = max(start, self.free[side][link])
        leaves = begins + serial + min(serial, max(0.0, self.free[not side][link] - begins))
        self.free[side][link] = leaves
        self.sent[link] += size
        extra_s = float(self.delay[link] + self.p2p_overhead[link])
        if self.trace is not None:
            self.trace.message(name, link, begins, leaves, extra_s, size=size, side=side)
        return float(leaves) + extra_s

    def _share(self, link: tuple[int, int], concurrent: tuple[int, ...]) -> float:
        """Return the bandwidth available on `link`, a (source, target) pair of clusters.

        `concurrent` lists other clusters that the source sends to at the same time. The source's outgoing bandwidth is
        divided fairly among all these transfers.
        """
        source = link[0]
        if (link, concurrent) not in self._shares:
            flows = [link, *((source, target) for target in concurrent)]
            rates = {flow: float(self.rate[flow]) for flow in flows}
            egress = {source: float(self.egress[source])}
            self._shares[link, concurrent] = fair_shares(flows, rates, egress)[0]
        return self._shares[link, concurrent]

    def relative(self, now: float) -> bytes:
        """Return a cache key that encodes how long each link stays busy after `now`.

        The simulator uses the key to recognize a state that it has already simulated.
        """
        return b"".join(ticks(np.maximum(0.0, free - now)) for free in self.free)


def ticks(seconds: np.ndarray) -> bytes:
    """Serialize times at a resolution of 0.1 microseconds, for use as a dictionary key."""
    return np.rint(seconds * 1e7).astype(np.int64).tobytes()
