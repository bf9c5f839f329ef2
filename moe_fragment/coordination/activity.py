"""Progress reports that distinguish a slow cluster from a stalled one.

A gateway can be silent towards one peer for a good reason: it is receiving a large message from another peer, writing a
checkpoint or loading a model. It reports that work in its heartbeats, the coordinator relays the reports, and waiting
peers restart their time-outs. A transfer counts only while bytes move, and other work only up to a limit, so every wait
still ends.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager


class Activity:
    """Tracks when this gateway and its peers last made progress. Shared by the transfer and heartbeat threads."""

    def __init__(self) -> None:
        self.peer_progress_at_s = -math.inf
        """Monotonic time at which the coordinator last relayed the progress of another gateway."""
        self.is_loading = False
        """Whether a model or checkpoint is being read. Native readers can hold the GIL and delay heartbeats."""
        self.send_heartbeat: Callable[[], None] = lambda: None
        self._transferred = False
        self._deadlines_s: list[float] = []

    def record_transfer(self) -> None:
        """Record that part of a message was sent or received."""
        self._transferred = True

    @contextmanager
    def busy(self, limit_s: float) -> Iterator[None]:
        """Keep peers from timing out by reporting progress during the `with` block, for at most `limit_s` seconds."""
        deadline_s = time.monotonic() + limit_s
        self._deadlines_s.append(deadline_s)
        try:
            yield
        finally:
            self._deadlines_s.remove(deadline_s)

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Tell the coordinator to tolerate late heartbeats during the `with` block.

        Use this while loading a model or checkpoint. Loading can hold the GIL and delay the heartbeat thread.
        """
        self.is_loading = True
        self.send_heartbeat()
        try:
            yield
        finally:
            self.is_loading = False
            self.send_heartbeat()

    def poll(self, *, waiting: bool) -> bool:
        """Return whether this gateway has made progress since the last call.

        Sending or receiving data always counts as progress. Local work inside `with self.busy(...)` counts only if the
        gateway is not `waiting` for other clusters. Otherwise, two clusters that wait for each other would keep
        extending each other's time-outs.
        """
        transferred, self._transferred = self._transferred, False
        return transferred or (not waiting and time.monotonic() < max(self._deadlines_s, default=-math.inf))

    def remaining_s(self, since_s: float, timeout_s: float) -> float:
        """Return the seconds left until a wait for other clusters times out.

        The wait began at the monotonic time `since_s`. The time-out restarts whenever another gateway reports progress.
        """
        return max(since_s, self.peer_progress_at_s) + timeout_s - time.monotonic()
