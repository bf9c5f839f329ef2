"""Overlap the forward of the next micro-batch with the backward of the current one.

Both passes send the same number of bytes between clusters, but backward computes twice as long. On its own, forward
waits for the link, while backward leaves the link partly idle. Overlapping them keeps the link busy. Forward reuses the
activation memory that backward frees.

Each micro-batch can also be split into parts that take turns computing and communicating. In that mode, consecutive
forwards overlap too: the next forward starts while the current forward waits for its last transfer.

Forwards run in their own threads because torch's autograd state is thread-local. Only one thread computes at a time,
and all ranks switch threads at the same points. Transfers therefore have the same order on all ranks and cannot
deadlock.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar, copy_context
from dataclasses import dataclass

import torch


@dataclass
class _Forward[T]:
    """A forward pass that has been started in a worker thread."""

    result: Future[T]
    resume: threading.Semaphore
    segments: int = 0
    """Number of times this forward has been scheduled. Each time it runs to its next yield point."""


class ForwardBackwardOverlap[T]:
    """Runs a rank's micro-batches, overlapping each backward pass with the next forward pass.

    When a pass would wait for a cross-cluster transfer, it pauses and another pass computes.

    Two consecutive forwards can also overlap. The earlier forward then waits at its last pause until the running
    backward has ended. Next, the later forward gets a head start. Finally, the earlier forward finishes.

    Args:
        lead: the length of the head start, as a number of pauses. With 0, forwards do not overlap each other.
        pauses: how many times one forward pauses in total.
        forward_turn: returns a context manager that surrounds each turn of a forward, in the thread that waits for it.
    """

    def __init__(
        self,
        device: torch.device,
        *,
        lead: int = 0,
        pauses: int = 0,
        forward_turn: Callable[[], AbstractContextManager[None]] = nullcontext,
    ) -> None:
        self._forward_turn = forward_turn
        self._threads = ThreadPoolExecutor(
            2 if lead else 1, "forward", initializer=_set_device, initargs=(device,)
        )
        self._lead, self._pauses = lead, pauses
        self._resume_backward = threading.Semaphore(0)
        self._started: deque[_Forward[T]] = deque()
        """Started forwards whose backward has not begun, oldest first."""
        self._aborted = False

    def run(self, forwards: Sequence[Callable[[], T]], backward: Callable[[int, T], None]) -> None:
        """Run the forward and backward passes of all micro-batches, in order.

        Args:
            forwards: one function per micro-batch, which runs the forward pass.
            backward: runs a backward pass, given the micro-batch's index and the result of its forward pass.
        """
        self._aborted = False
        self._started.clear()
        try:
            self._start(forwards[0], 1)
            for index in range(len(forwards)):
                current = self._started[0]
                self._advance(current, until=self._pauses if self._lead else None)
                if index + 1 < len(forwards):
                    self._start(forwards[index + 1], self._lead)
                self._advance(current)
                backward(index, self._started.popleft().result.result())
        except Exception:
            self._aborted = True
            for forward in self._started:
                self._advance(forward)
            raise
        except BaseException:  # On an interrupt, a running forward stops at its next yield point.
            self._aborted = True
            for forward in self._started:
                forward.resume.release()
            raise

    def yield_to_forward(self) -> None:
        """Let the next micro-batch's forward pass, if any, compute until it has to wait for a transfer.

        The backward pass calls this before waiting for a transfer of its own, so that the device stays busy.
        """
        if self._started and not (self._lead and self._started[0].segments == self._pauses):
            self._advance(self._started[0], until=self._started[0].segments + 1)

    def yield_to_backward(self) -> None:
        """Pause the calling forward pass so that another pass can compute.

        A forward pass calls this before waiting for a transfer. The call returns when it is this pass's turn again.
        """
        self._resume_backward.release()
        self._wait_until_scheduled()

    def _wait_until_scheduled(self) -> None:
        _resume.get().acquire()
        if self._aborted:
            raise CancelledError

    def close(self) -> None:
        """Shut down the worker threads."""
        self._threads.shutdown(wait=False)

    def _start(self, forward: Callable[[], T], segments: int) -> None:
        """Start a forward pass in a worker thread, and wait while it runs its first `segments` segments.

        A segment is the computation up to the next wait for a cross-cluster transfer. At least one segment always runs.
        An unfinished pass then stays paused until it is resumed.
        """
        context, resume = copy_context(), threading.Semaphore(0)
        context.run(current_overlap.set, self)
        context.run(_resume.set, resume)

        def run_when_scheduled() -> T:
            self._wait_until_scheduled()
            return forward()

        started = _Forward(self._threads.submit(context.run, run_when_scheduled), resume)
        started.result.add_done_callback(lambda _: self._resume_backward.release())
        self._started.append(started)
        self._advance(started, until=max(1, segments))

    def _advance(self, forward: _Forward[T], until: int | None = None) -> None:
        """Resume a paused forward pass, and block while it runs.

        A pass consists of segments of computation, separated by waits for cross-cluster transfers. The pass pauses
        again once it has run `until` segments in total. With None, it runs to the end.
        """
        while not forward.result.done() and (until is None or forward.segments < until):
            forward.segments += 1
            with self._forward_turn():
                forward.resume.release()
                self._resume_backward.acquire()
        if forward.result.done() and not self._aborted:
            forward.result.result()  # Raise now: after a failure, later exchanges would be out of order.


_resume: ContextVar[threading.Semaphore] = ContextVar("resume")
"""Semaphore on which the current forward's thread waits while another forward or backward pass runs."""
current_overlap: ContextVar[ForwardBackwardOverlap | None] = ContextVar("current_overlap", default=None)
"""The scheduler that runs the current forward. None in backward, and without forward/backward overlap."""


def _set_device(device: torch.device) -> None:
    if device.type != "cpu":
        torch.accelerator.set_device_index(device)
