"""Handles for background transfers, and accounting of exposed and hidden communication time.

On an accelerator, blocking the launching thread costs nothing while kernels are still queued. Exposed time is
therefore measured with device events, from the last kernel before a wait to the first kernel after it.
"""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

import torch

from moe_fragment._attribute_alias import Alias
from moe_fragment.fabric.phase_clock import PhaseClock
from moe_fragment.fabric.timestamp import Timestamp
from moe_fragment.observe.step_time import LOCAL_WAIT, WAN_WAIT, Phase

_POLL_S = 1e-4
"""How often to check, while waiting for a transfer, whether the accelerator is idle and can run deferred work."""


class Filler(Protocol):
    """A queue of deferred backward work, such as weight gradients, that can run while waiting for a transfer."""

    def __len__(self) -> int: ...

    def do_one(self) -> None:
        """Run the next item of deferred work."""


class _Wait(NamedTuple):
    before: Timestamp
    after: Timestamp
    transfer_s: float | None
    """The duration of the awaited transfer, or None for a wait within the cluster."""
    phase: Phase | None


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
    phases: PhaseClock = field(default_factory=PhaseClock, compare=False, repr=False)
    """Times the work between the waits. Each wait is deducted from the phase that it interrupts."""
    _queued: list[_Wait] = field(default_factory=list, repr=False)
    """Waits whose device events are not yet resolved."""
    is_blocked: bool = field(default=False, compare=False, repr=False)
    """Whether the rank is waiting for another cluster at this moment. Other threads may read it."""

    def reset(self) -> WaitClock:
        """Return the accumulated communication times and reset them to zero.

        On an accelerator, the times are measured with device events. This call blocks until those events complete.
        """
        # Once the last event has completed, no earlier one needs a wait.
        for queued in reversed(self._queued):
            self._record(queued)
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
                with self.phases.phase(Phase.BACKWARD):
                    self.filler.do_one()
                before = Timestamp(self.device)
            else:
                wait([future], _POLL_S)
        with self.blocked(), self.phases.labelled(WAN_WAIT):
            result, duration_s = future.result()
        self._end_wait(before, duration_s)
        return result

    @contextmanager
    def waiting(self, *, local: bool = False) -> Iterator[None]:
        """Record the duration of a `with` block as time spent waiting for communication.

        The wait counts as intra-cluster if `local` is True, and as cross-cluster otherwise.
        """
        before = Timestamp(self.device)
        with (
            nullcontext() if local else self.blocked(),
            self.phases.labelled(LOCAL_WAIT if local else WAN_WAIT),
        ):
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
        ended = _Wait(before, Timestamp(self.device), duration_s, self.phases.current)
        if self.device is None:
            self._record(ended)
        else:
            self._queued.append(ended)

    def _record(self, ended: _Wait) -> None:
        waited_s = ended.before.seconds_to(ended.after)
        self.phases.deduct(ended.phase, waited_s)
        if ended.transfer_s is None:
            self.local_s += waited_s
            return
        self.exposed_s += waited_s
        self.hidden_s += max(0.0, ended.transfer_s - waited_s)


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
