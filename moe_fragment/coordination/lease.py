"""A cluster's proof that it still belongs to the fleet. This module does no I/O.

The coordinator acknowledges a heartbeat only from a current member, and lets no other group of clusters train until one
heartbeat timeout later. The cluster counts from the moment at which it sent that heartbeat, so its lease ends first,
however long the messages took. Clocks need to agree only in their rate.
"""

from __future__ import annotations

import math
import sys
import time
from collections import deque
from collections.abc import Callable

_LINUX_CLOCK_BOOTTIME = 7
"""The value of `time.CLOCK_BOOTTIME`, which some of conda's Python builds lack."""
_CLOCK = _LINUX_CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC


def lease_clock() -> float:
    """Return a monotonic time in seconds that, unlike `time.monotonic`, also advances while the machine sleeps."""
    return time.clock_gettime(_CLOCK)


class Lease:
    """The time until which a cluster may commit without hearing from the coordinator again."""

    def __init__(self, now: Callable[[], float] = lease_clock) -> None:
        self.now = now
        self._is_revoked = False
        self._duration_s = 0.0
        self._expires_at_s = -math.inf
        self._sent_at_s: deque[float] = deque()
        """When the unacknowledged heartbeats of the current connection were sent. They are acknowledged in order."""

    @property
    def is_valid(self) -> bool:
        """Whether the cluster may commit now."""
        return not self._is_revoked and self.now() < self._expires_at_s

    def begin_connection(self, duration_s: float) -> None:
        """Switch to a new connection, to a coordinator whose heartbeat timeout is `duration_s`."""
        self._duration_s = duration_s
        self._sent_at_s.clear()

    def record_heartbeat(self) -> None:
        """Record that a heartbeat is about to be sent."""
        self._sent_at_s.append(self.now())

    def acknowledge_heartbeat(self) -> None:
        """Renew the lease from the oldest unacknowledged heartbeat."""
        if self._sent_at_s:
            self.renew(self._sent_at_s.popleft())

    def renew(self, sent_at_s: float) -> None:
        """Renew the lease, because the coordinator has acknowledged a message that was sent at `sent_at_s`."""
        self._expires_at_s = max(self._expires_at_s, sent_at_s + self._duration_s)

    def record_no_coordinator(self, tried_at_s: float) -> None:
        """Record that the coordinator's host has refused a connection, so that no coordinator can drop this cluster.

        That does not revive a lease, because the cluster may have been dropped before the coordinator ended.
        """
        if self.is_valid:
            self.renew(tried_at_s)

    def revoke(self) -> None:
        """End the lease for good."""
        self._is_revoked = True
