"""Tests that the surviving clusters agree when an interrupted commit vote reaches only some of them."""

from __future__ import annotations

from collections.abc import Callable
from threading import Barrier
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FAILED, OK, Fabric
from moe_fragment.fabric.collectives import all_reduce
from moe_fragment.sync import Rounds
from tests.fabric.pair import fabrics, together
from tests.patience import scale_timeout
from tests.sync.copies import AVERAGE, SIZES, Copy, synced

NEVER_S = 3600.0
"""A timeout so long that no test can pass by waiting for it."""
BOB = 1


class DeadError(Exception):
    """Simulates the crash of cluster bob."""


def interrupt_vote(
    fabric: Fabric, number: int, recipients: tuple[int, ...], *, dies: bool, barrier: Barrier
) -> None:
    """Deliver bob's `number`-th vote only to `recipients`, and then crash bob or drop its links."""
    rail: Any = fabric._gateway.rail
    exchange, seen = rail.exchange, 0

    def partly(kind: str, *arguments: Any, **options: Any) -> Any:
        nonlocal seen
        seen += kind == "verdict"
        if kind != "verdict" or seen != number:
            return exchange(kind, *arguments, **options)
        received = exchange(kind, *arguments, to=recipients if fabric.cluster == BOB else None)
        barrier.wait(scale_timeout(30.0))
        if fabric.cluster == BOB:
            if dies:
                raise DeadError
            rail.drop()
        return received

    if fabric.cluster in (BOB, *recipients):
        rail.exchange = partly


def survivors(
    size: int, run: Callable[[Fabric], Any], number: int, recipients: tuple[int, ...], *, dies: bool
) -> list[Any]:
    """Run `run` with an interrupted vote, and return the results of the surviving clusters."""
    barrier = Barrier(1 + len(recipients))

    def live(fabric: Fabric) -> Any:
        interrupt_vote(fabric, number, recipients, dies=dies, barrier=barrier)
        try:
            return run(fabric)
        except DeadError:
            fabric.leave()
            return None

    results = together(fabrics(size, timeout_s=NEVER_S), live)
    return [result for cluster, result in enumerate(results) if not (dies and cluster == BOB)]


def summed(fabric: Fabric) -> float:
    values = torch.full((8,), 2.0**fabric.cluster)
    fabric.collective(all_reduce, values, "trunk", fabric.present).wait()
    return float(values[0])


def train(fabric: Fabric, *, sums: bool, merges: str) -> list[Any]:
    """Retry each step until it commits, and try each outer step once. Return the committed results and quorums."""
    committed: list[Any] = []
    for step in range(4):
        fabric.rendezvous(step)
        for _ in range(3):
            with fabric.commit_scope(step) as scope:
                total = summed(fabric) if sums else 0.0
                vote = scope.vote(OK, [1.0 + step])
            if vote.outcome != FAILED:
                break
        committed.append((vote, total, fabric.present))
        if merges:
            with fabric.commit_scope(step + 1) as scope:
                if scope.vote().outcome == OK:
                    total = summed(fabric) if merges == "sum" else 0.0
                    if scope.vote().outcome == OK:
                        committed.append((step, total))
    assert [result[0].outcome for result in committed if len(result) == 3] == [OK] * 4
    return committed


FAILURE_MODES = pytest.mark.parametrize("dies", [True, False], ids=["dies", "is cut off"])


@pytest.mark.parametrize(("size", "recipients"), [(3, (0,)), (3, ()), (4, (0, 3))])
@FAILURE_MODES
@pytest.mark.parametrize("merges", ["", "sum", "votes only"])
@pytest.mark.parametrize("sums", [True, False], ids=["with all-reduce", "without all-reduce"])
@pytest.mark.slow
def test_survivors_commit_the_same_steps(
    size: int, recipients: tuple[int, ...], dies: bool, merges: str, sums: bool
) -> None:
    """Clusters that completed the vote continue, and fail in their next exchange before their peers recover."""
    for number in (1, 2, 3):
        first, *others = survivors(
            size, lambda fabric: train(fabric, sums=sums, merges=merges), number, recipients, dies=dies
        )
        assert others == [first] * len(others), number
        if recipients and number == 1:
            assert first[0][0].present == tuple(range(size))
        assert not merges or first[-1][0] == 3


@FAILURE_MODES
@pytest.mark.parametrize("overlap", [0, 1])
@pytest.mark.parametrize("dispatches", [True, False], ids=["cross-cluster dispatch", "local routing"])
@pytest.mark.slow
def test_survivors_apply_the_same_outer_steps(dies: bool, overlap: int, dispatches: bool) -> None:
    """No cluster skips or repeats a round, and the final trunk weights are equal."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = synced(fabric, copy, Rounds(every=2, outer=AVERAGE, overlap=overlap))
        merged = []
        for step in range(10):
            if not sync.is_under_way:
                fabric.rendezvous(step)
            while dispatches:
                with fabric.commit_scope(step) as scope:
                    summed(fabric)
                    if scope.vote().outcome == OK:
                        break
            copy.flat += 1.0 + fabric.cluster
            reports = sync.after_step(step + 1, 10, last=step == 9)
            merged += [(report.step, report.outcome) for report in reports]
        return merged, copy.flat.tolist()

    for number in range(1, 7 if dispatches else 4):
        first, *others = survivors(3, run, number, (0,), dies=dies)
        assert others == [first] * len(others), number
        assert first[0][-1] == (10, "merged")
