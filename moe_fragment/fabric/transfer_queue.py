"""The threads that run the main rail's transfers in submission order.

One thread sends and another receives, so several token transfers can be in flight. Other traffic on the same rail waits
for those transfers.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait

import torch

from moe_fragment.codecs import HostCopy
from moe_fragment.fabric.routes import TwoPhase
from moe_fragment.fabric.transfer import Transfer, WaitClock


def run_timed[T](job: Callable[[], T]) -> tuple[T, float]:
    """Return the result of `job()` and its duration in seconds."""
    started_s = time.monotonic()
    result = job()
    return result, time.monotonic() - started_s


class TransferQueue:
    """Runs transfers in the background. The time spent waiting for them is recorded on `clock`."""

    def __init__(self, clock: WaitClock) -> None:
        self.clock = clock
        self._sender = ThreadPoolExecutor(max_workers=1, thread_name_prefix="fabric")
        self._receiver = ThreadPoolExecutor(max_workers=1, thread_name_prefix="arrivals")
        self._in_flight: Future[None] | None = None
        """The receive phase of the latest token transfer. Accessed only from `_sender`."""
        self._arrived_s = 0.0
        """The monotonic time at which the last token transfer completed."""

    def submit[T](self, job: Callable[[], T]) -> Transfer[T]:
        """Run `job` once all earlier transfers have finished."""

        def start() -> tuple[T, float]:
            if self._in_flight is not None:
                wait([self._in_flight])
            return run_timed(job)

        return Transfer(self._sender.submit(start), self.clock)

    def submit_two_phase[T](
        self, act: Callable[[torch.Tensor, HostCopy], TwoPhase[T]], rows: torch.Tensor | HostCopy
    ) -> Transfer[T]:
        """Start a token transfer, which may send while earlier ones are still receiving.

        `act` is called with `rows` in host memory, and with the `HostCopy` that brought them there.
        """
        copy = rows if isinstance(rows, HostCopy) else HostCopy.of(rows)
        done: Future[tuple[T, float]] = Future()
        self._sender.submit(self._send_phase, act, copy, done)
        return Transfer(done, self.clock)

    def all_sent(self) -> Future[None]:
        """Return a future that completes when all transfers submitted so far have sent their data."""
        return self._sender.submit(lambda: None)

    def close(self) -> None:
        """Wait for pending transfers and stop the threads."""
        self._sender.shutdown(wait=True)
        self._receiver.shutdown(wait=True)

    def _send_phase[T](
        self,
        act: Callable[[torch.Tensor, HostCopy], TwoPhase[T]],
        copy: HostCopy,
        done: Future[tuple[T, float]],
    ) -> None:
        try:
            host = copy.wait()
            began_s = time.monotonic()
            phases = act(host, copy)
            send = next(phases)
        except BaseException as error:
            done.set_exception(error)
            return
        self._in_flight = self._receiver.submit(self._receive_phase, phases, began_s, done)
        if send is not None:
            send()

    def _receive_phase[T](self, phases: TwoPhase[T], began_s: float, done: Future[tuple[T, float]]) -> None:
        """Run the receiving half of a cross-cluster transfer.

        `phases` is a generator that has already sent its data and receives when resumed. `done` is set to the
        generator's return value and the transfer's duration in seconds.

        The duration starts at `began_s` or at the end of the previous transfer, whichever is later. This avoids
        counting time twice when transfers overlap.
        """
        try:
            next(phases)
        except StopIteration as end:
            began_s = max(began_s, self._arrived_s)
            self._arrived_s = time.monotonic()
            done.set_result((end.value, self._arrived_s - began_s))
        except BaseException as error:
            done.set_exception(error)
