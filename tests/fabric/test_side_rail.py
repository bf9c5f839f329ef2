"""Tests that queued background syncs use matching links on all clusters, whenever a rendezvous happens."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, Fabric
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.fabric.intra_cluster import ClusterGroup
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fabric.side_rail import RunCollective
from tests.fabric.pair import fabrics, together
from tests.fabric.test_commit_vote import BOB, NEVER_S
from tests.patience import scale_timeout


def summing(
    before: Callable[[], object] = lambda: None, after: Callable[[], object] = lambda: None
) -> Callable[[ClusterGroup, RunCollective], float | None]:
    """Return a job that sums a one from each of two clusters, and gives None on failure."""

    def job(_: ClusterGroup, run: RunCollective) -> float | None:
        values = torch.ones(4)
        before()
        succeeded, _ = run(all_reduce, values, "trunk", (0, 1))
        after()
        return float(values[0]) if succeeded else None

    return job


def wait_for(event: threading.Event) -> None:
    assert event.wait(scale_timeout(30.0))


def reconnect(fabric: Fabric, step: int) -> None:
    fabric.request_rendezvous()
    fabric.begin_step(step)


@pytest.mark.parametrize("second", ["in_background", "collective"])
def test_rendezvous_between_two_queued_syncs(second: str) -> None:
    """Ada starts her second sync before the rendezvous, and bob starts his after it."""
    started, reconnected = threading.Event(), threading.Event()

    def sum_on_rail(*arguments: Any) -> float:
        started.set()
        values = torch.ones(4)
        all_reduce(*arguments, values, "trunk", (0, 1))  # type: ignore[call-arg]
        return float(values[0])

    def run(fabric: Fabric) -> list[Any]:
        fabric.begin_step(0)
        is_slow = fabric.cluster == BOB
        first = fabric.in_background(summing(after=lambda: is_slow and reconnected.wait()), 0)
        queued: Any = (
            fabric.collective(sum_on_rail, side_step=0)
            if second == "collective"
            else fabric.in_background(lambda _, run: run(sum_on_rail), 0)
        )
        wait_for(started)
        reconnect(fabric, 1)
        if is_slow:
            reconnected.set()
        results = [first.wait(), queued.wait()]
        return [*results, fabric.in_background(summing(), 1).wait()]

    assert together(fabrics(2, timeout_s=NEVER_S), run) == [[2.0, (True, 2.0), 2.0]] * 2


def test_each_queued_sync_keeps_the_links_of_its_quorum() -> None:
    """Bob queues three syncs, each after another rendezvous, before he runs any of them."""
    queued = threading.Event()

    def run(fabric: Fabric) -> list[Any]:
        transfers = []
        for step in range(3):
            reconnect(fabric, step)
            transfers.append(fabric.in_background(summing(lambda: fabric.cluster and queued.wait()), step))
        if fabric.cluster == BOB:
            queued.set()
        return [transfer.wait() for transfer in transfers]

    assert together(fabrics(2, timeout_s=NEVER_S), run) == [[2.0] * 3] * 2


def test_a_lost_cluster_fails_a_sync_that_is_still_queued() -> None:
    lost = threading.Event()

    def run(fabric: Fabric) -> Any:
        fabric.begin_step(0)
        if fabric.cluster == BOB:
            return reconnect(fabric, 1)
        fabric.in_background(lambda *_: lost.wait(), 0)
        reconnect(fabric, 1)
        transfer = fabric.in_background(summing(), 1)
        fabric.abort_links(BOB, "it is frozen")
        lost.set()
        return transfer.wait()

    pair = fabrics(2, timeout_s=NEVER_S)
    assert together(pair, run) == [None, None]


def test_interrupted_vote_between_two_syncs() -> None:
    """Bob misses the vote that starts the second sync while he still decodes the first. Ada waits for the second."""
    decoding, in_rendezvous = threading.Event(), threading.Event()

    def run(fabric: Fabric) -> list[Any]:
        fabric.begin_step(0)
        if fabric.cluster == BOB:
            first = fabric.in_background(summing(after=lambda: (decoding.set(), in_rendezvous.wait())), 0)
            miss_next_vote(fabric, in_rendezvous)
        else:
            first = fabric.in_background(summing(), 0)
        wait_for(decoding)
        with fabric.commit_scope(1) as scope:
            assert scope.vote().outcome == OK
            second = fabric.in_background(summing(), 1)
        results = [first.wait(), second.wait()]
        with fabric.commit_scope(2) as scope:
            assert scope.vote(FAILED).outcome == FAILED
        with fabric.commit_scope(2):
            return [*results, fabric.in_background(summing(), 2).wait()]

    assert together(fabrics(2, timeout_s=NEVER_S), run) == [[2.0, None, 2.0]] * 2


def test_interrupted_vote_after_a_mailbox() -> None:
    """A catch-up has used the side rail before the vote that starts a sync."""

    def run(fabric: Fabric) -> float | None:
        fabric.begin_step(0)
        fabric.mailbox(outlasts=True)
        fabric.release_mailbox()
        if fabric.cluster == BOB:
            miss_next_vote(fabric, threading.Event())
        with fabric.commit_scope(1) as scope:
            assert scope.vote().outcome == OK
            result = fabric.in_background(summing(), 1).wait()
        with fabric.commit_scope(2) as scope:
            assert scope.vote().outcome == OK
        return result

    assert together(fabrics(2, timeout_s=NEVER_S), run) == [None, None]


def miss_next_vote(fabric: Fabric, in_rendezvous: threading.Event) -> None:
    """Deliver this cluster's next vote, but lose the answer. Set the event in the rendezvous that follows."""
    rail: Any = fabric._gateway.rail
    member: Any = fabric._gateway.member
    exchange, rendezvous = rail.exchange, member.rendezvous

    def lose_answer(*arguments: Any) -> None:
        rail.exchange = exchange
        exchange(*arguments)
        raise ExchangeError("the link broke")

    def notify(*arguments: Any, **options: Any) -> Any:
        in_rendezvous.set()
        return rendezvous(*arguments, **options)

    rail.exchange, member.rendezvous = lose_answer, notify
