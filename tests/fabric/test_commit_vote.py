"""A verdict that breaks off reaches some clusters and not others. All that are left come to the same all the same."""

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
from tests.patience import patient
from tests.sync.copies import AVERAGE, SIZES, Copy, synced

NEVER_S = 3600.0
"""A time-out that nobody may need."""
BOB = 1


class DeadError(Exception):
    """Bob's end."""


def break_off(fabric: Fabric, number: int, hearing: tuple[int, ...], *, dies: bool, through: Barrier) -> None:
    """Bob says his verdict of that number to some only. When he and they have heard all, he or his links are gone."""
    rail: Any = fabric._rail
    exchange, seen = rail.exchange, 0

    def partly(kind: str, *arguments: Any, **options: Any) -> Any:
        nonlocal seen
        seen += kind == "verdict"
        if kind != "verdict" or seen != number:
            return exchange(kind, *arguments, **options)
        heard = exchange(kind, *arguments, to=hearing if fabric.cluster == BOB else None)
        through.wait(patient(30.0))
        if fabric.cluster == BOB:
            if dies:
                raise DeadError
            rail.drop()
        return heard

    if fabric.cluster in (BOB, *hearing):
        rail.exchange = partly


def survivors(
    size: int, run: Callable[[Fabric], Any], number: int, hearing: tuple[int, ...], *, dies: bool
) -> list[Any]:
    """What `run` returns on those that are left."""
    through = Barrier(1 + len(hearing))

    def live(fabric: Fabric) -> Any:
        break_off(fabric, number, hearing, dies=dies, through=through)
        try:
            return run(fabric)
        except DeadError:
            fabric.leave()
            return None

    found = together(fabrics(size, timeout_s=NEVER_S), live)
    return [each for cluster, each in enumerate(found) if not (dies and cluster == BOB)]


def summed(fabric: Fabric) -> float:
    values = torch.full((8,), 2.0**fabric.cluster)
    fabric.collective(all_reduce, values, "trunk", fabric.present).wait()
    return float(values[0])


def train(fabric: Fabric, *, sums: bool, merges: str) -> list[Any]:
    """As a run does: a step is tried until it holds, a merge once. What held, and who was thought to be there then."""
    held: list[Any] = []
    for step in range(4):
        fabric.meet(step)
        for _ in range(3):
            with fabric.meeting(step) as meeting:
                total = summed(fabric) if sums else 0.0
                verdict = meeting.decide(OK, [1.0 + step])
            if verdict.outcome != FAILED:
                break
        held.append((verdict, total, fabric.present))
        if merges:
            with fabric.meeting(step + 1) as meeting:
                if meeting.decide().outcome == OK:
                    total = summed(fabric) if merges == "sum" else 0.0
                    if meeting.decide().outcome == OK:
                        held.append((step, total))
    assert [each[0].outcome for each in held if len(each) == 3] == [OK] * 4
    return held


ENDS = pytest.mark.parametrize("dies", [True, False], ids=["dies", "is cut off"])


@pytest.mark.parametrize(("size", "hearing"), [(3, (0,)), (3, ()), (4, (0, 3))])
@ENDS
@pytest.mark.parametrize("merges", ["", "sum", "verdicts only"])
@pytest.mark.parametrize("sums", [True, False], ids=["steps sum", "steps only decide"])
def test_all_take_the_same_steps(
    size: int, hearing: tuple[int, ...], dies: bool, merges: str, sums: bool
) -> None:
    """Who has heard it goes on, and fails in whatever follows, before the others learn anything."""
    for number in (1, 2, 3):
        first, *others = survivors(
            size, lambda fabric: train(fabric, sums=sums, merges=merges), number, hearing, dies=dies
        )
        assert others == [first] * len(others), number
        if hearing and number == 1:
            assert first[0][0].present == tuple(range(size))
        assert not merges or first[-1][0] == 3


@ENDS
@pytest.mark.parametrize("overlap", [0, 1])
@pytest.mark.parametrize("meets", [True, False], ids=["tokens travel", "tokens stay"])
def test_all_make_the_same_merges(dies: bool, overlap: int, meets: bool) -> None:
    """Nobody is a round apart, and the trunks are equal at the end."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = synced(fabric, copy, Rounds(every=2, outer=AVERAGE, overlap=overlap))
        merged = []
        for step in range(10):
            if not sync.is_under_way:
                fabric.meet(step)
            while meets:
                with fabric.meeting(step) as meeting:
                    summed(fabric)
                    if meeting.decide().outcome == OK:
                        break
            copy.flat += 1.0 + fabric.cluster
            reports = sync.after_step(step + 1, 10, last=step == 9)
            merged += [(report.step, report.outcome) for report in reports]
        return merged, copy.flat.tolist()

    for number in range(1, 7 if meets else 4):
        first, *others = survivors(3, run, number, (0,), dies=dies)
        assert others == [first] * len(others), number
        assert first[0][-1] == (10, "merged")
