"""Counts the bytes transferred between clusters, by peer and traffic category (channel).

Payload bytes are counted separately from message headers, so that they can be compared exactly with the predicted
traffic. TCP/IP overhead is not counted. The channels are:

* `dispatch`: tokens sent to experts, with their expert ids and routing weights. Includes the backward pass.
* `combine`: the experts' outputs. Includes the backward pass.
* `trunk`: synchronization of the trunk.
* `control`: votes on whether to apply a step, and changes in fleet membership.
* `heal`: backups, and recovery after a failure.
"""

from __future__ import annotations

import threading
from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass


@dataclass
class PeerBytes:
    """The bytes exchanged with one peer cluster in one traffic category (channel), such as `dispatch`."""

    sent: int = 0
    received: int = 0
    sent_framing: int = 0
    received_framing: int = 0
    messages: int = 0
    """The number of messages sent."""
    receiving_s: float = 0.0
    """The total time from first to last byte over all received messages."""


class ByteMeter:
    """Thread-safe traffic counters. `drain()` returns and resets them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._counts: dict[tuple[int, str], PeerBytes] = defaultdict(PeerBytes)

    def count(
        self,
        peer: int,
        channel: str,
        *,
        sent: int = 0,
        received: int = 0,
        sent_framing: int = 0,
        received_framing: int = 0,
    ) -> None:
        """Count one message to or from cluster `peer`: payload and framing bytes."""
        with self._lock:
            traffic = self._counts[peer, channel]
            traffic.sent += sent
            traffic.received += received
            traffic.sent_framing += sent_framing
            traffic.received_framing += received_framing
            traffic.messages += sent_framing > 0

    def time(self, peer: int, channel: str, receiving_s: float) -> None:
        """Record how long it took to receive a message from cluster `peer`."""
        with self._lock:
            self._counts[peer, channel].receiving_s += receiving_s

    def sent(self, channels: Collection[str]) -> dict[int, int]:
        """Return the payload bytes sent to each cluster on `channels` since the last `drain`."""
        with self._lock:
            totals: dict[int, int] = defaultdict(int)
            for (peer, channel), traffic in self._counts.items():
                totals[peer] += traffic.sent * (channel in channels)
            return totals

    def drain(self, without: str = "") -> dict[tuple[int, str], PeerBytes]:
        """Return the traffic counters and reset them.

        The keys are (peer cluster index, traffic category). The category named by `without` is neither returned nor
        reset.
        """
        with self._lock:
            counts = {key: traffic for key, traffic in self._counts.items() if key[1] != without}
            for key in counts:
                del self._counts[key]
        return counts
