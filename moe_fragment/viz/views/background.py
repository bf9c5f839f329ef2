"""A debounced background worker that processes only the most recent request."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from functools import partial

SETTLE_S = 0.15
"""Debounce delay in seconds before work starts, because dragging a slider submits many requests."""


class Superseded(Exception):
    """Raised inside the worker to abort a request that was superseded or cancelled."""


class BackgroundWorker[Request, Result]:
    """Processes the most recent request on a background thread, which exits when idle.

    Args:
        work: called as `work(request, check)` to compute the result. It must call `check()` frequently, which raises
            `Superseded` if the request has been replaced or cancelled.
        on_result: called as `on_result(request, result)` on the worker thread. Skipped if the request was replaced or
            cancelled before `work` returned.
    """

    def __init__(
        self,
        work: Callable[[Request, Callable[[], None]], Result],
        on_result: Callable[[Request, Result], None],
    ) -> None:
        self._work, self._on_result = work, on_result
        self._condition = threading.Condition()
        self._request: Request | None = None
        self._generation = 0
        self._thread: threading.Thread | None = None

    def submit(self, request: Request) -> None:
        """Schedule `request` in place of any unfinished request. Do nothing if the two are equal."""
        with self._condition:
            if request == self._request:
                return
            self._request = request
            self._generation += 1
            self._condition.notify_all()
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="moe-fragment-plan", daemon=True)
                self._thread.start()

    def cancel(self) -> None:
        """Cancel the pending request."""
        with self._condition:
            self._request = None
            self._generation += 1
            self._condition.notify_all()

    def wait(self, timeout_s: float | None = None) -> bool:
        """Wait until the worker is idle, and return False on timeout."""
        with self._condition:
            return self._condition.wait_for(lambda: self._thread is None, timeout_s)

    def _run(self) -> None:
        try:
            while (newest := self._next()) is not None:
                with contextlib.suppress(Superseded):
                    self._process(*newest)
        finally:
            with self._condition:
                if self._thread is threading.current_thread():
                    self._thread = None
                self._condition.notify_all()

    def _next(self) -> tuple[int, Request] | None:
        """Wait until requests stop arriving, and return the latest as (generation, request).

        The generation is a counter that lets the worker detect a newer request or a cancellation. Returns None if no
        request is pending.
        """
        with self._condition:
            while self._request is not None:
                generation = self._generation
                if not self._condition.wait_for(partial(self._is_superseded, generation), SETTLE_S):
                    return generation, self._request
            self._thread = None  # cleared under the lock, so that the next submit starts a new thread
            return None

    def _process(self, generation: int, request: Request) -> None:
        result = self._work(request, partial(self._check, generation))
        self._check(generation)
        self._on_result(request, result)
        with self._condition:
            if self._generation == generation:
                self._request = None

    def _is_superseded(self, generation: int) -> bool:
        return self._generation != generation

    def _check(self, generation: int) -> None:
        if self._is_superseded(generation):
            raise Superseded
