"""Run functions in daemon threads, so that a blocked check cannot keep the process from exiting."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial


def run_in_thread[T](function: Callable[[], T]) -> Future[T]:
    """Call a function in a daemon thread and return a future for its result."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    threading.Thread(target=run, name="doctor", daemon=True).start()
    return future


def map_in_threads[S, T](function: Callable[[S], T], items: Iterable[S]) -> list[T]:
    """Apply a function to all items concurrently and return the results in order."""
    return [future.result() for future in [run_in_thread(partial(function, item)) for item in items]]
