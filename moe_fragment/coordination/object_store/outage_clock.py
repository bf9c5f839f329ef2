"""A clock that pauses while requests to an object store fail, so that an outage causes no timeouts."""

from __future__ import annotations

from collections.abc import Callable, Hashable


class OutageClock:
    """Follows the clock `now`, except during outages. Not thread-safe.

    An outage lasts until every request that has failed has succeeded or was abandoned. The success of another request
    does not end it, because a store may serve reads and deny writes, or the reverse.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._failing_since_s: dict[Hashable, float] = {}
        self._paused_at_s = 0.0
        self._resumed_at_s = now()
        self._total_pause_s = 0.0

    def now(self) -> float:
        """Return the time in seconds, less the duration of all outages."""
        return (self._paused_at_s if self._failing_since_s else self._now()) - self._total_pause_s

    @property
    def longest_failure_s(self) -> float:
        """For how long the oldest failing request has been retried, or 0."""
        now_s = self._now()
        return now_s - min(self._failing_since_s.values(), default=now_s)

    def record_failure(self, request: Hashable, began_s: float) -> bool:
        """Record that a try of `request` that began at `began_s` has failed. Return whether that begins an outage."""
        is_first = not self._failing_since_s
        if is_first:
            self._paused_at_s = max(began_s, self._resumed_at_s)
        self._failing_since_s.setdefault(request, began_s)
        return is_first

    def record_end(self, request: Hashable) -> None:
        """Record that `request` has succeeded, or will not be tried again."""
        if self._failing_since_s.pop(request, None) is not None and not self._failing_since_s:
            self._resumed_at_s = self._now()
            self._total_pause_s += self._resumed_at_s - self._paused_at_s
