"""Tests for the accounting of exposed and hidden communication time."""

from __future__ import annotations

import time
from concurrent.futures import Future
from unittest import mock

import pytest
import torch

from moe_fragment.fabric import Transfer, WaitClock, transfer


class FakeStream:
    """A simulated accelerator stream whose events complete after the work queued before them."""

    def __init__(self) -> None:
        self.busy_until_s = self.now_s = 0.0

    def work(self, seconds: float) -> None:
        """Queue a kernel that runs for `seconds`."""
        self.busy_until_s = max(self.busy_until_s, self.now_s) + seconds

    def event(self, *_: object, **_options: object) -> mock.Mock:
        """Create a mock `torch.Event` on this stream."""
        event = mock.Mock()

        def record() -> None:
            event.at_s = max(self.busy_until_s, self.now_s)

        event.record.side_effect = record
        event.query.side_effect = lambda: event.at_s <= self.now_s
        event.elapsed_time.side_effect = lambda later: 1e3 * (later.at_s - event.at_s)
        return event


class DelayedFuture(Future):
    """A future that completes after `took_s` of simulated time."""

    def __init__(self, queue: FakeStream, took_s: float) -> None:
        super().__init__()
        self._queue, self._took_s = queue, took_s

    def result(self, timeout: float | None = None) -> tuple[str, float]:
        """Advance the simulated clock while the accelerator keeps running."""
        self._queue.now_s += self._took_s
        return "rows", self._took_s


@pytest.mark.parametrize(("queued_s", "exposed_s"), [(0.0, 2.0), (1.5, 0.5), (5.0, 0.0)])
def test_wait_is_exposed_only_while_the_accelerator_is_idle(queued_s: float, exposed_s: float) -> None:
    queue, clock = FakeStream(), WaitClock(device=torch.device("cuda"))
    with mock.patch.object(torch, "Event", queue.event):
        queue.work(queued_s)
        assert Transfer(DelayedFuture(queue, 2.0), clock).wait() == "rows"
        queue.work(1.0)
        with clock.waiting(local=True):
            queue.now_s += 4.0
        counted = clock.reset()
    assert (counted.exposed_s, counted.hidden_s) == pytest.approx((exposed_s, 2.0 - exposed_s))
    assert counted.local_s == pytest.approx(4.0 - 1.0 - max(0.0, queued_s - 2.0))
    assert clock.reset() == WaitClock()


class DeferredWork(list):
    """A queue of deferred work in which each item is a function."""

    def do_one(self) -> None:
        self.pop(0)()


def test_deferred_work_runs_until_the_transfer_finishes() -> None:
    future: Future = Future()
    pieces = DeferredWork([lambda: None, lambda: future.set_result(("rows", 1.0)), lambda: None])
    clock = WaitClock(filler=pieces)
    assert [Transfer(future, clock).wait() for _ in range(2)] == ["rows", "rows"]
    assert len(pieces) == 1


def test_deferred_work_is_queued_only_when_the_accelerator_is_idle() -> None:
    """With 1 s already queued, two 1 s items start during a 2.5 s transfer and hide it completely."""
    queue, future = FakeStream(), Future()

    def poll(*_: object) -> None:
        queue.now_s += 0.25
        if queue.now_s >= 2.5:
            future.set_result(("rows", 2.5))

    pieces = DeferredWork([lambda: queue.work(1.0)] * 5)
    clock = WaitClock(device=torch.device("cuda"), filler=pieces)
    with mock.patch.object(torch, "Event", queue.event), mock.patch.object(transfer, "wait", poll):
        queue.work(1.0)
        assert Transfer(future, clock).wait() == "rows"
        counted = clock.reset()
    assert (len(pieces), counted.exposed_s, counted.hidden_s) == (3, 0.0, 2.5)


def test_host_wait_is_fully_exposed() -> None:
    clock = WaitClock()
    with clock.waiting():
        time.sleep(0.02)
    counted = clock.reset()
    assert counted.exposed_s >= 0.02
    assert counted.hidden_s == counted.local_s == 0
