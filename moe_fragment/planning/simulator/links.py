"""The paths between clusters while they are used: FIFO queues with a rate, delays, and a second queue beside.

What an exchange takes follows the fabric: every cluster sends to all others at once and goes on when it has received
from all. Messages wait for what is queued on their link; a transfer that outlasts a step (overlap) has a queue of its
own and shares the rate with the other. A message takes one trip, however large.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from moe_fragment.planning.cost_model.contention import fair_shares, jitter_at_barrier
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.simulator.trace import Trace

FRAME_BYTES = 48
"""Size of the frame of every message, one per rail and peer, empty ones too."""


@dataclass(frozen=True)
class Messages:
    """What an exchange puts on the links: [C, C] by source and target; nothing on the diagonal."""

    size: np.ndarray
    """Bytes, frames included."""
    serial_s: np.ndarray
    """Seconds on the link."""
    late_s: np.ndarray
    """Seconds from the link's end to who waits for it; ``-inf`` on the diagonal."""


class Links:
    """State of all links. Matrices are [C, C] by source and target, clocks [C], seconds.

    Args:
        fleet: the paths; rails share them.
        trace: gets a span per message; None for none.
    """

    def __init__(self, fleet: Fleet, trace: Trace | None = None) -> None:
        count = len(fleet.sites)
        self.rails = fleet.rails
        self.trace = trace
        self.rate = np.full((count, count), np.inf)
        self.delay = np.zeros((count, count))
        late, alone = np.zeros((count, count)), np.zeros((count, count))
        for (source, target), path in fleet.paths.items():
            self.rate[source, target] = path.bytes_per_s
            self.delay[source, target] = path.one_way_s
            all_of_them = jitter_at_barrier(path.jitter_s, max(1, (count - 1) * fleet.rails))
            late[source, target] = path.message_s + all_of_them
            alone[source, target] = path.message_s + jitter_at_barrier(path.jitter_s, fleet.rails)
        self.late = late
        """Seconds per message: software, and the expected jitter of the slowest of those a cluster waits for."""
        self.late_alone = alone
        """The same where a cluster waits for one other."""
        self.egress = np.array([site.egress_bytes_per_s for site in fleet.sites])
        self.free = [np.zeros((count, count)), np.zeros((count, count))]
        """When each queue has sent what is in it: ordinary, and of transfers that outlast steps."""
        self.sent = np.zeros((count, count))
        """Bytes since the start, frames included."""
        self._away = ~np.eye(count, dtype=bool)
        self._shares: dict[object, float] = {}

    def messages(self, payload: np.ndarray | float) -> Messages:
        """The messages that carry [C, C] bytes, all rails together; a cluster's way out is shared by size."""
        size = np.where(self._away, payload + FRAME_BYTES * self.rails, 0.0)
        rate = self.rate
        if np.isfinite(self.egress).any():
            shares = size / np.maximum(size.sum(axis=1, keepdims=True), 1.0)
            rate = np.minimum(rate, np.maximum(shares, 1e-12) * self.egress[:, None])
        late = np.where(self._away, self.delay + self.late, -np.inf)
        return Messages(size, size / rate, late)

    def exchange(
        self, starts: np.ndarray, messages: Messages, name: str = "", *, side: bool = False
    ) -> np.ndarray:
        """Send messages between all clusters; returns [C] when each has received from all others.

        Args:
            starts: [C] when each sends.
            messages: to send.
            side: in the queue of transfers that outlast steps.
        """
        if len(starts) == 1:
            return starts
        own, other = self.free[side], self.free[not side]
        begins = np.maximum(own, starts[:, None])
        serial = messages.serial_s
        leaves = begins + serial
        leaves += np.minimum(serial, np.maximum(0.0, other - begins))
        self.free[side] = leaves
        arrives = leaves + messages.late_s
        self.sent += messages.size
        if self.trace is not None and name:
            for link in zip(*np.nonzero(messages.size), strict=True):
                size, late = messages.size[link], messages.late_s[link]
                self.trace.message(name, link, begins[link], leaves[link], late, size=size, side=side)
        return np.maximum(starts, arrives.max(axis=0))

    def send(
        self,
        start: float,
        link: tuple[int, int],
        payload: float,
        name: str,
        *,
        side: bool,
        beside: tuple[int, ...] = (),
    ) -> float:
        """Send one message; returns when it has arrived.

        Args:
            start: when it is sent.
            link: source and target.
            payload: bytes, all rails together.
            name: in the trace.
            side: in the queue of transfers that outlast steps.
            beside: whom the source sends to at the same time; its way out is shared fairly.
        """
        size = payload + FRAME_BYTES * self.rails
        serial = size / self._share(link, beside)
        begins = max(start, self.free[side][link])
        leaves = begins + serial + min(serial, max(0.0, self.free[not side][link] - begins))
        self.free[side][link] = leaves
        self.sent[link] += size
        late = float(self.delay[link] + self.late_alone[link])
        if self.trace is not None:
            self.trace.message(name, link, begins, leaves, late, size=size, side=side)
        return float(leaves) + late

    def _share(self, link: tuple[int, int], beside: tuple[int, ...]) -> float:
        """Bytes per second of one of several flows out of a cluster."""
        source = link[0]
        if (link, beside) not in self._shares:
            flows = [link, *((source, target) for target in beside)]
            rates = {flow: float(self.rate[flow]) for flow in flows}
            egress = {source: float(self.egress[source])}
            self._shares[link, beside] = fair_shares(flows, rates, egress)[0]
        return self._shares[link, beside]

    def relative(self, now: float) -> bytes:
        """The queues seen from ``now``: equal states go on alike."""
        return b"".join(ticks(np.maximum(0.0, free - now)) for free in self.free)


def ticks(seconds: np.ndarray) -> bytes:
    """Seconds, rounded to a tenth of a microsecond, such that equal ones have equal bytes."""
    return np.rint(seconds * 1e7).astype(np.int64).tobytes()
