"""Waits are told from hidden time by the clock of whatever computes."""

from __future__ import annotations

import time
from concurrent.futures import Future
from unittest import mock

import pytest
import torch

from moe_fragment.fabric import Transfer, WaitClock, transfer


class Queue:
    """An accelerator's: its events come when it is through with what was queued before them."""

    def __init__(self) -> None:
        self.busy_until_s = self.now_s = 0.0

    def work(self, seconds: float) -> None:
        """Queue some."""
        self.busy_until_s = max(self.busy_until_s, self.now_s) + seconds

    def event(self, *_: object, **_options: object) -> mock.Mock:
        """Stands for `torch.Event`."""
        event = mock.Mock()

        def record() -> None:
            event.at_s = max(self.busy_until_s, self.now_s)

        event.record.side_effect = record
        event.query.side_effect = lambda: event.at_s <= self.now_s
        event.elapsed_time.side_effect = lambda later: 1e3 * (later.at_s - event.at_s)
        return event


class Later(Future):
    """The result comes when the host has waited so long for it."""

    def __init__(self, queue: Queue, took_s: float) -> None:
        super().__init__()
        self._queue, self._took_s = queue, took_s

    def result(self, timeout: float | None = None) -> tuple[str, float]:
        """The host waits, the accelerator works on."""
        self._queue.now_s += self._took_s
        return "rows", self._took_s


@pytest.mark.parametrize(("queued_s", "exposed_s"), [(0.0, 2.0), (1.5, 0.5), (5.0, 0.0)])
def test_an_accelerator_feels_a_wait_only_when_it_has_nothing_to_do(
    queued_s: float, exposed_s: float
) -> None:
    queue, clock = Queue(), WaitClock(device=torch.device("cuda"))
    with mock.patch.object(torch, "Event", queue.event):
        queue.work(queued_s)
        assert Transfer(Later(queue, 2.0), clock).wait() == "rows"
        queue.work(1.0)
        with clock.waiting(local=True):
            queue.now_s += 4.0
        counted = clock.reset()
    assert (counted.exposed_s, counted.hidden_s) == pytest.approx((exposed_s, 2.0 - exposed_s))
    assert counted.local_s == pytest.approx(4.0 - 1.0 - max(0.0, queued_s - 2.0))
    assert clock.reset() == WaitClock()


class Pieces(list):
    """Work that fills waits: each piece is a function."""

    def do_one(self) -> None:
        """The first."""
        self.pop(0)()


def test_a_wait_is_filled_until_its_transfer_is_through() -> None:
    future: Future = Future()
    pieces = Pieces([lambda: None, lambda: future.set_result(("rows", 1.0)), lambda: None])
    clock = WaitClock(filler=pieces)
    assert [Transfer(future, clock).wait() for _ in range(2)] == ["rows", "rows"]
    assert len(pieces) == 1


def test_an_accelerator_gets_a_piece_when_it_has_run_out_of_work() -> None:
    """With 1 s queued, a transfer of 2.5 s leaves room to begin two pieces of 1 s; nothing of it is felt."""
    queue, future = Queue(), Future()

    def look(*_: object) -> None:
        queue.now_s += 0.25
        if queue.now_s >= 2.5:
            future.set_result(("rows", 2.5))

    pieces = Pieces([lambda: queue.work(1.0)] * 5)
    clock = WaitClock(device=torch.device("cuda"), filler=pieces)
    with mock.patch.object(torch, "Event", queue.event), mock.patch.object(transfer, "wait", look):
        queue.work(1.0)
        assert Transfer(future, clock).wait() == "rows"
        counted = clock.reset()
    assert (len(pieces), counted.exposed_s, counted.hidden_s) == (3, 0.0, 2.5)


def test_the_host_feels_all_of_it() -> None:
    clock = WaitClock()
    with clock.waiting():
        time.sleep(0.02)
    counted = clock.reset()
    assert counted.exposed_s >= 0.02
    assert counted.hidden_s == counted.local_s == 0
