"""A transfer under way, and the clock that tells waits the caller felt from those it did not.

Work for an accelerator is queued, and a wait of the thread that queues it costs nothing as long as the queue is not
empty. So what is felt there is the time between the end of what was queued before the wait and the beginning of what
comes after it, as the device's own events tell.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Generic, Protocol, TypeVar

import torch

T = TypeVar("T")
_LOOK_S = 1e-4
"""How often a wait that may be filled looks whether the accelerator has run out of work."""


class Filler(Protocol):
    """Pieces of work that may be done at any time."""

    def __len__(self) -> int: ...

    def do_one(self) -> None:
        """Do the next piece."""


class Moment:
    """Now; on an accelerator, when everything that has been queued for it is done."""

    def __init__(self, device: torch.device | None = None) -> None:
        self._at_s = time.monotonic()
        self._event: torch.Event | None = None
        if device is not None and device.type != "cpu":
            self._event = torch.Event(device, enable_timing=True)
            self._event.record()

    @property
    def has_come(self) -> bool:
        """Whether it is past."""
        return self._event is None or self._event.query()

    def seconds_to(self, later: Moment) -> float:
        """From here to a later one; waits for it to come."""
        if self._event is None or later._event is None:
            return later._at_s - self._at_s
        later._event.synchronize()
        return self._event.elapsed_time(later._event) / 1e3


@dataclass
class WaitClock:
    """Seconds since the last `reset`: waits for other clusters that the caller felt, and those it did not."""

    exposed_s: float = 0.0
    hidden_s: float = 0.0
    local_s: float = 0.0
    device: torch.device | None = None
    """Where the work is done that waits keep up; None for the host."""
    filler: Filler | None = None
    """What is done instead of waiting for a transfer, as long as there is any of it."""
    _queued: list[tuple[Moment, Moment, float | None]] = field(default_factory=list, repr=False)
    """Waits of an accelerator that may be to come, and how long each transfer took; None for a local one."""

    def reset(self) -> WaitClock:
        """Returns what was counted and starts at zero; waits for the accelerator to come here."""
        for before, after, took_s in self._queued:
            self._book(before.seconds_to(after), took_s)
        self._queued.clear()
        counted = WaitClock(self.exposed_s, self.hidden_s, self.local_s)
        self.exposed_s = self.hidden_s = self.local_s = 0.0
        return counted

    def wait(self, future: Future[tuple[T, float]]) -> T:
        """Result of a transfer that took so many seconds."""
        # An accelerator gets one piece at a time: all of them would hold up what comes after the wait.
        before = Moment(self.device)
        while self.filler and not future.done():
            if before.has_come:
                self.filler.do_one()
                before = Moment(self.device)
            else:
                wait([future], _LOOK_S)
        result, took_s = future.result()
        self._felt(before, took_s)
        return result

    @contextmanager
    def waiting(self, *, local: bool = False) -> Iterator[None]:
        """What happens inside is a wait for other clusters, or for other ranks of this one."""
        before = Moment(self.device)
        yield
        self._felt(before, None if local else 0.0)

    def _felt(self, before: Moment, took_s: float | None) -> None:
        after = Moment(self.device)
        if self.device is None:
            self._book(before.seconds_to(after), took_s)
        else:
            self._queued.append((before, after, took_s))

    def _book(self, felt_s: float, took_s: float | None) -> None:
        if took_s is None:
            self.local_s += felt_s
            return
        self.exposed_s += felt_s
        self.hidden_s += max(0.0, took_s - felt_s)


class Transfer(Generic[T]):
    """A running transfer; `wait()` returns its result and books the time."""

    def __init__(self, future: Future[tuple[T, float]], clock: WaitClock) -> None:
        self._future = future
        self._clock = clock

    def is_through(self) -> bool:
        """Whether `wait` would return at once."""
        return self._future.done()

    def wait(self) -> T:
        """Block until the transfer is through; only programming errors raise."""
        return self._clock.wait(self._future)
