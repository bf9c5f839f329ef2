"""Tests for the debounced background worker."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from moe_fragment.viz.views import background
from moe_fragment.viz.views.background import BackgroundWorker
from tests.patience import scale_timeout


def test_superseded_request_is_aborted() -> None:
    begun, results, aborted = threading.Event(), [], []

    def work(request: int, check: Callable[[], None]) -> int:
        begun.set()
        try:
            while request == 1:
                check()
                time.sleep(0.001)
        except background.Superseded:
            aborted.append(request)
            raise
        return 10 * request

    search = BackgroundWorker(work, lambda request, result: results.append((request, result)))
    search.submit(1)
    assert begun.wait(scale_timeout(10))
    for request in (2, 3, 4):
        search.submit(request)
    assert search.wait(scale_timeout(10))
    assert results == [(4, 40)]
    assert aborted == [1]


def test_duplicate_and_cancelled_requests_are_not_processed() -> None:
    worked, proceed = [], threading.Event()

    def work(request: int, check: Callable[[], None]) -> None:
        worked.append(request)
        proceed.wait(scale_timeout(10))
        check()

    search = BackgroundWorker(work, lambda request, result: None)
    search.submit(1)
    while not worked:
        time.sleep(0.001)
    search.submit(1)
    proceed.set()
    assert search.wait(scale_timeout(10))
    assert worked == [1]
    search.submit(1)
    search.cancel()
    assert search.wait(scale_timeout(10))
    assert worked == [1]
    assert not [thread for thread in threading.enumerate() if thread.name == "moe-fragment-plan"]
