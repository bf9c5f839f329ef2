"""The forward of the next micro-batch, in the waits of this one's backward.

Both send as many bytes, but a backward computes twice as long. By itself a forward waits for a link that has time to
spare in the backward; together they keep it busy all the time. What one frees of its activations the other takes.

Forwards run in a thread of their own, since torch keeps by thread whether a backward runs and gradients are on. Only
one of the two computes at a time, and they change at the same places on all ranks: exchanges keep one order everywhere.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextvars import ContextVar, copy_context
from typing import Generic, TypeVar

import torch

T = TypeVar("T")


class Ahead(Generic[T]):
    """Runs the micro-batches of a rank that computes on `device`."""

    def __init__(self, device: torch.device) -> None:
        self._thread = ThreadPoolExecutor(1, "forward", initializer=_use, initargs=(device,))
        self._forward_goes, self._backward_goes = threading.Semaphore(0), threading.Semaphore(0)
        self._running: Future[T] | None = None
        self._given_up = False

    def run(self, forwards: Sequence[Callable[[], T]], backward: Callable[[int, T], None]) -> None:
        """Run all forwards in order, and `backward` with the index and the result of each."""
        self._given_up = False
        try:
            running = self._begin(forwards[0])
            for index in range(len(forwards)):
                self._finish()
                found = running.result()
                if index + 1 < len(forwards):
                    running = self._begin(forwards[index + 1])
                backward(index, found)
        except Exception:
            self._given_up = True
            self._finish()
            raise
        except BaseException:  # an interrupt: the forward may be running, and ends at its next pause
            self._given_up = True
            self._forward_goes.release()
            raise
        self._running = None

    def let_forward_go_on(self) -> None:
        """Where a backward would wait: the forward, if there is one, computes until it would wait itself."""
        if self._running is not None and not self._running.done():
            self._forward_goes.release()
            self._backward_goes.acquire()
            if self._running.done() and not self._given_up:
                self._running.result()  # if it has failed, exchanges are out of order from here on

    def let_backward_go_on(self) -> None:
        """The same where a forward would wait."""
        self._backward_goes.release()
        self._forward_goes.acquire()
        if self._given_up:
            raise CancelledError

    def close(self) -> None:
        """Let the thread go."""
        self._thread.shutdown(wait=False)

    def _begin(self, forward: Callable[[], T]) -> Future[T]:
        """Give a forward its first turn."""
        context = copy_context()
        context.run(ahead.set, self)
        self._running = self._thread.submit(context.run, forward)
        self._running.add_done_callback(lambda _: self._backward_goes.release())
        self._backward_goes.acquire()
        return self._running

    def _finish(self) -> None:
        while self._running is not None and not self._running.done():
            self.let_forward_go_on()


ahead: ContextVar[Ahead | None] = ContextVar("ahead", default=None)
"""Who runs this forward; None in a backward, and where micro-batches follow each other."""


def _use(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
