"""The forward of the next micro-batch, in the waits of this one's backward.

Both send as many bytes, but a backward computes twice as long. By itself a forward waits for a link that has time to
spare in the backward; together they keep it busy all the time. What one frees of its activations the other takes.
Where micro-batches have parts, a forward begins while the last rows of the one before it are on their way.

Forwards run in threads of their own, since torch keeps by thread whether a backward runs and gradients are on. Only
one of them computes at a time, and they change at the same places on all ranks: exchanges keep one order everywhere.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from dataclasses import dataclass
from typing import Generic, TypeVar

import torch

T = TypeVar("T")


@dataclass
class _Forward(Generic[T]):
    """One that has begun."""

    result: Future[T]
    goes: threading.Semaphore
    turns: int = 0
    """How many it has had."""


class Ahead(Generic[T]):
    """Runs the micro-batches of a rank.

    Args:
        device: on which it computes.
        lead: turns that a forward has in the last pause of the one before it, which lasts until no backward runs; with
            0 it begins when that one is through.
        pauses: how often a forward gives way.
    """

    def __init__(self, device: torch.device, *, lead: int = 0, pauses: int = 0) -> None:
        self._threads = ThreadPoolExecutor(2 if lead else 1, "forward", initializer=_use, initargs=(device,))
        self._lead, self._pauses = lead, pauses
        self._backward_goes = threading.Semaphore(0)
        self._begun: deque[_Forward[T]] = deque()
        """Forwards whose backward is to come."""
        self._given_up = False

    def run(self, forwards: Sequence[Callable[[], T]], backward: Callable[[int, T], None]) -> None:
        """Run all forwards in order, and `backward` with the index and the result of each."""
        self._given_up = False
        self._begun.clear()
        try:
            self._begin(forwards[0], 1)
            for index in range(len(forwards)):
                own = self._begun[0]
                self._let_go_on(own, until=self._pauses if self._lead else None)
                if index + 1 < len(forwards):
                    self._begin(forwards[index + 1], self._lead)
                self._let_go_on(own)
                backward(index, self._begun.popleft().result.result())
        except Exception:
            self._given_up = True
            for forward in self._begun:
                self._let_go_on(forward)
            raise
        except BaseException:  # an interrupt: a forward may be running, and ends at its next pause
            self._given_up = True
            for forward in self._begun:
                forward.goes.release()
            raise

    def let_forward_go_on(self) -> None:
        """Where a backward would wait: the forward, if there is one, computes until it would wait itself."""
        if self._begun and not (self._lead and self._begun[0].turns == self._pauses):
            self._let_go_on(self._begun[0], until=self._begun[0].turns + 1)

    def let_backward_go_on(self) -> None:
        """The same where a forward would wait."""
        self._backward_goes.release()
        self._wait_for_turn()

    def _wait_for_turn(self) -> None:
        _goes.get().acquire()
        if self._given_up:
            raise CancelledError

    def close(self) -> None:
        """Let the threads go."""
        self._threads.shutdown(wait=False)

    def _begin(self, forward: Callable[[], T], turns: int) -> None:
        """Give a forward its first turns, one at least."""
        context, goes = copy_context(), threading.Semaphore(0)
        context.run(ahead.set, self)
        context.run(_goes.set, goes)

        def when_it_may() -> T:
            self._wait_for_turn()
            return forward()

        begun = _Forward(self._threads.submit(context.run, when_it_may), goes)
        begun.result.add_done_callback(lambda _: self._backward_goes.release())
        self._begun.append(begun)
        self._let_go_on(begun, until=max(1, turns))

    def _let_go_on(self, forward: _Forward[T], until: int | None = None) -> None:
        """Until it has had so many turns, or is through."""
        while not forward.result.done() and (until is None or forward.turns < until):
            forward.turns += 1
            forward.goes.release()
            self._backward_goes.acquire()
        if forward.result.done() and not self._given_up:
            forward.result.result()  # if it has failed, exchanges are out of order from here on


_goes: ContextVar[threading.Semaphore] = ContextVar("goes")
"""What this forward waits for in its pauses."""
ahead: ContextVar[Ahead | None] = ContextVar("ahead", default=None)
"""Who runs this forward; None in a backward, and where micro-batches follow each other."""


def _use(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
