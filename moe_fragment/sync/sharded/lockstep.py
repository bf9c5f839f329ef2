"""Runs concurrent tasks in the background on all ranks of a cluster, in the same order everywhere.

A task is a generator. It calls collectives directly, and yields a future when it must wait for anything else, such as a
message from another cluster. Each rank has one thread, which works in rounds:

1. The ranks all-reduce the state of the futures that their tasks wait for.
2. They resume the tasks whose futures are done on all ranks, in the order in which the tasks were started.

All ranks therefore issue the same collectives in the same order, and no collective waits for another cluster, so they
cannot deadlock or time out. Only the first rank sleeps between rounds. The others wait for it in the all-reduce.
"""

from __future__ import annotations

import atexit
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

import torch

from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.sync.sharded.device import background_stream

type Task[T] = Generator[Future[Any], None, T]
"""A generator that returns a `T`. If a yielded future fails on any rank, `ExchangeError` is raised in it on all."""

_MIN_PAUSE_S, _MAX_PAUSE_S = 0.001, 0.1
"""The pause between rounds doubles within these limits, because the first rank is not told of other ranks' events."""
_CLOSE_TIMEOUT_S = 30.0
_STOPPED = "the asynchronous sync has stopped"


def completed[T](value: T) -> Future[T]:
    """Return a future that already has the result `value`."""
    future: Future[T] = Future()
    future.set_result(value)
    return future


@dataclass(eq=False)
class _Running:
    task: Task[Any] | None
    """The task's generator, or None for the request to stop."""
    result: Future[Any] = field(default_factory=Future)
    awaited: Future[Any] = field(default_factory=lambda: completed(None))


class LockstepLoop:
    """One rank's background thread for tasks that all ranks of a cluster run together.

    Args:
        group: all ranks of the cluster. No other thread may use it until `stop` or `close` returns.
        device: where the tasks compute.
        after_round: runs on all ranks after each round. It may return the `now_s` at which it must run again.
        on_error: runs if a task or collective raises anything but `ExchangeError`, which ends the loop.
    """

    def __init__(
        self,
        group: ClusterGroup,
        device: torch.device,
        *,
        after_round: Callable[[], float | None],
        on_error: Callable[[], None],
    ) -> None:
        self._group, self._device = group, device
        self._after_round, self._on_error = after_round, on_error
        self.now_s = 0.0
        """The first rank's monotonic time at the start of the current round."""
        self.error: Exception | None = None
        """The exception that ended the loop."""
        self._queued: deque[_Running] = deque()
        self._running: list[_Running] = []
        self._wake, self._lock = threading.Event(), threading.Lock()
        self._closing = self._ended = False
        self._thread = threading.Thread(target=self._run, name="async-sync", daemon=True)
        self._thread.start()
        atexit.register(self.close)  # the interpreter must not exit during a collective

    def start[T](self, task: Task[T]) -> Future[T]:
        """Queue a task, and return a future for its result. All ranks must start the same tasks in the same order.

        The future fails with `ExchangeError` if the loop ends first.
        """
        return self._enqueue(_Running(task))

    def _enqueue(self, entry: _Running) -> Future[Any]:
        with self._lock:
            if self._ended:
                entry.result.set_exception(ExchangeError(_STOPPED))
            else:
                self._queued.append(entry)
        self._wake.set()
        return entry.result

    def stop(self) -> None:
        """End the loop once all earlier tasks have run up to their first `yield`. Collective over the cluster."""
        self._enqueue(_Running(None))
        self._thread.join()
        atexit.unregister(self.close)

    def close(self) -> None:
        """End the loop on all ranks after the current round. Not collective."""
        self._closing = True
        self._wake.set()
        self._thread.join(_CLOSE_TIMEOUT_S)  # another rank may have stopped responding
        atexit.unregister(self.close)

    def _run(self) -> None:
        try:
            with background_stream(self._device):
                pause_s = _MIN_PAUSE_S
                while (progressed := self._round()) is not None:
                    deadline_s = self._after_round()
                    woken = progressed or self._sleep(pause_s, deadline_s)
                    pause_s = _MIN_PAUSE_S if woken else min(2 * pause_s, _MAX_PAUSE_S)
        except Exception as error:
            self.error = error
            self._on_error()
        finally:
            with self._lock:
                self._ended = True
            for entry in (*self._running, *self._queued):
                entry.result.set_exception(ExchangeError(_STOPPED))
            self._running.clear()
            self._queued.clear()

    def _sleep(self, pause_s: float, deadline_s: float | None) -> bool:
        """Wait until the next round is due, and return whether an event on this rank ended the wait."""
        if self._group.local_rank:
            return False
        limits_s = [pause_s] if self._group.local_ranks > 1 else []
        limits_s += [] if deadline_s is None else [max(0.0, deadline_s - time.monotonic())]
        return self._wake.wait(min(limits_s, default=None))

    def _round(self) -> bool | None:
        """Resume the tasks that are ready on all ranks. Return whether there were any, or None to end the loop."""
        self._wake.clear()
        group, running = self._group, [*self._running]
        status = [0.0 if group.local_rank else time.monotonic(), self._closing, not self._queued]
        for entry in running:
            is_done = entry.awaited.done()
            status += [not is_done, is_done and entry.awaited.exception() is not None]
        self.now_s, closing, unqueued, *ranks = group.cluster_sum(
            torch.tensor(status, dtype=torch.float64)
        ).tolist()
        if closing:
            return None
        ready = [
            (entry, bool(failed))
            for entry, waiting, failed in zip(running, ranks[::2], ranks[1::2], strict=True)
            if failed or not waiting
        ]
        if not unqueued:
            if self._queued[0].task is None:
                return None
            self._running.append(self._queued.popleft())
            ready.append((self._running[-1], False))
        for entry, failed in ready:
            self._resume(entry, failed)
        return bool(ready)

    def _resume(self, entry: _Running, failed: bool) -> None:
        assert entry.task is not None
        try:
            if failed:
                cause = entry.awaited.exception() if entry.awaited.done() else None
                entry.awaited = entry.task.throw(
                    cause or ExchangeError("the transfer on another rail failed")
                )
            else:
                entry.awaited = next(entry.task)
        except StopIteration as end:
            self._running.remove(entry)
            entry.result.set_result(end.value)
        except ExchangeError as error:
            self._running.remove(entry)
            entry.result.set_exception(error.with_traceback(None))  # the frames would keep buffers alive
        else:
            entry.awaited.add_done_callback(lambda _: self._wake.set())
