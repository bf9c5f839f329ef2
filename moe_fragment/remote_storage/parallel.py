"""Runs the requests of a transfer on several connections."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

STREAMS = 8
"""Concurrent requests per transfer. One connection to a cloud bucket carries less than 1 Gbit/s."""


def in_parallel[T, R](function: Callable[[T], R], items: Iterable[T]) -> Iterator[R]:
    """Yield `function(item)` for each item in order. At most `STREAMS` results are pending or held in memory."""
    pending: deque[Future[R]] = deque()
    with ThreadPoolExecutor(STREAMS, thread_name_prefix="remote storage") as threads:
        for item in items:
            if len(pending) == STREAMS:
                yield pending.popleft().result()
            pending.append(threads.submit(function, item))
        while pending:
            yield pending.popleft().result()
