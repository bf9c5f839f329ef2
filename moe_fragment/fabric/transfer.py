"""Handles for background transfers, and accounting of exposed and hidden communication time.

On an accelerator, blocking the launching thread costs nothing while kernels are still queued. Exposed time is
therefore measured with device events, from the last kernel before a wait to the first kernel after it.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Protocol

import torch

from moe_fragment._attribute_alias import Alias

_POLL_S = 1e-4
"""How often to check, while waiting for a transfer, whether the accelerator is idle and can run deferred work."""


class Filler(Protocol):
    """A queue of deferred work, such as weight gradients, that can run while waiting for a transfer."""

    def __len__(self) -> int: ...

    def do_one(self) -> None:
        """Run the next item of deferred work."""


class Timestamp:
    """A point in time: the host's current time or, on an accelerator, an event recorded on the current stream."""

    def __init__(self, device: torch.device | None = None) -> None:
        self._at_s = time.monotonic()
        self._event: torch.Event | None = None
        if device is not None and device.type != "cpu":
            self._event = torch.Event(device, enable_timing=True)
            self._event.record()

    @property
    def is_reached(self) -> bool:
        """Whether the device has finished all work queued before this timestamp."""
        return self._event is None or self._event.query()

    def seconds_to(self, later: Timestamp) -> float:
        """Return the seconds from this timestamp to `later`, waiting for the device to reach it."""
        if self._event is None or later._event is None:
            return later._at_s - self._at_s
        if not later.is_reached:
            later._event.synchronize()
        return self._event.elapsed_time(later._event) / 1e3


@dataclass
class WaitClock:
    """Accumulates the time that a rank spends on communication.

    Cross-cluster time is split into two parts: `exposed_s` stalls computation, and `hidden_s` overlaps with
    computation. Waits within the cluster are counted in `local_s`.
    """

    exposed_s: float = 0.0
    hidden_s: float = 0.0
    local_s: float = 0.0
    device: torch.device | None = None
    """The accelerator whose idle time is measured, or None to use the host's clock."""
    filler: Filler | None = None
    """Deferred work to run instead of blocking on a transfer."""
    _queued: list[tuple[Timestamp, Timestamp, float | None]] = field(default_factory=list, repr=False)
    """Waits whose device events are not yet resolved: (start, end, transfer duration or None if intra-cluster)."""
    is_blocked: bool = field(default=False, compare=False, repr=False)
    """Whether the rank is waiting for another cluster at this moment. Other threads may read it."""

    def reset(self) -> WaitClock:
        """Return the accumulated communication times and reset them to zero.

        On an accelerator, the times are measured with device events. This call blocks until those events complete.
        """
        # Once the last event has completed, no earlier one needs a wait.
        for before, after, duration_s in reversed(self._queued):
            self._record(before.seconds_to(after), duration_s)
        self._queued.clear()
        counted = WaitClock(self.exposed_s, self.hidden_s, self.local_s)
        self.exposed_s = self.hidden_s = self.local_s = 0.0
        return counted

    def wait[T](self, future: Future[tuple[T, float]]) -> T:
        """Wait for a background transfer and return its result.

        `future` resolves to (result, transfer duration in seconds). The time that computation stalls is added to
        `exposed_s`. The rest of the transfer overlapped with computation and is added to `hidden_s`.
        """
        # Queue one item at a time. Queuing all of them would delay the kernels that follow the wait.
        before = Timestamp(self.device)
        while self.filler and not future.done():
            if before.is_reached:
                self.filler.do_one()
                before = Timestamp(self.device)
            else:
                wait([future], _POLL_S)
        with self.blocked():
            result, duration_s = future.result()
        self._end_wait(before, duration_s)
        return result

    @contextmanager
    def waiting(self, *, local: bool = False) -> Iterator[None]:
        """Record the duration of a `with` block as time spent waiting for communication.

        The wait counts as intra-cluster if `local` is True, and as cross-cluster otherwise.
        """
        before = Timestamp(self.device)
        with nullcontext() if local else self.blocked():
            yield
        self._end_wait(before, None if local else 0.0)

    @contextmanager
    def blocked(self) -> Iterator[None]:
        """Set `is_blocked` during a `with` block, without recording its duration."""
        was_blocked = self.is_blocked
        self.is_blocked = True
        try:
            yield
        finally:
            self.is_blocked = was_blocked

    def _end_wait(self, before: Timestamp, duration_s: float | None) -> None:
        after = Timestamp(self.device)
        if self.device is None:
            self._record(before.seconds_to(after), duration_s)
        else:
            self._queued.append((before, after, duration_s))

    def _record(self, waited_s: float, duration_s: float | None) -> None:
        if duration_s is None:
            self.local_s += waited_s
            return
        self.exposed_s += waited_s
        self.hidden_s += max(0.0, duration_s - waited_s)


class Transfer[T]:
    """A handle to a background transfer. `wait()` returns its result and records the time spent waiting."""

    def __init__(self, future: Future[tuple[T, float]], clock: WaitClock) -> None:
        self._future = future
        self._clock = clock

    def done(self) -> bool:
        """Return whether the transfer has finished, so that `wait` would not block."""
        return self._future.done()

    def wait(self) -> T:
        """Block until the transfer finishes and return its result.

        A link failure does not raise. The result is then empty, zero-filled or marked as failed.
        """
        return self._clock.wait(self._future)

    is_through = Alias("done")
