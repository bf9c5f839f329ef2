"""Clusters that push and pull in their own time, as threads: nobody waits for the slowest, and all end equal."""

from __future__ import annotations

import json
import threading
import time
from functools import partial
from typing import Any

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.fabric import Fabric
from moe_fragment.sync import OuterSGD
from moe_fragment.sync.async_syncer import Policy
from moe_fragment.sync.asynchronous import AsynchronousSync
from moe_fragment.sync.fragments import split
from tests.fabric.pair import back, fabrics, together
from tests.patience import patient
from tests.sync.copies import AVERAGE, SIZES, Copy, read_piece

DECOUPLED = Policy(OuterSGD(0.7, 0.9), quorum=1, grace=0.5, overlap=1)
SERVER = Policy(AVERAGE, quorum=1, grace=0.0, merge="average", staleness=2)


def asynchronous(
    fabric: Fabric,
    copy: Copy,
    policy: Policy,
    *,
    every: int = 2,
    by_pace: bool = False,
    fragments: int = 1,
    codec: Any = None,
) -> AsynchronousSync:
    """An asynchronous sync of a copy."""
    return AsynchronousSync(
        [copy.vector(fabric, part) for part in split(copy.sizes, fragments)],
        policy,
        every=every,
        by_pace=by_pace,
        masters=copy.masters,
        publish=copy.publish,
        codec=parse_codec(codec),
        error_feedback=0.9 if codec else None,
    )


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("fragments", [1, 3])
@pytest.mark.parametrize("policy", [DECOUPLED, SERVER], ids=["decoupled", "server"])
def test_copies_are_equal_at_the_end(policy: Policy, fragments: int, codec: Any) -> None:
    def run(fabric: Fabric) -> Any:
        generator = torch.Generator().manual_seed(fabric.cluster)
        copy = Copy(SIZES, torch.linspace(-1, 1, 32))
        sync = asynchronous(fabric, copy, policy, every=4, fragments=fragments, codec=codec)
        sync.begin(0)
        reports = []
        for step in range(1, 13 + 4 * fabric.cluster):
            copy.flat += 0.1 * torch.randn(32, generator=generator)
            reports += sync.after_step(step, 10)
            time.sleep(0.01)
        reports += sync.after_step(99, 10, last=True)
        return copy.flat, [report.outcome for report in reports], [r.error_feedback_norm for r in reports]

    results = together(fabrics(3), run)
    for flat, outcomes, owed in results:
        assert torch.equal(flat, results[0][0])
        assert flat.isfinite().all()
        assert set(outcomes) == {"merged"}
        assert len(outcomes) > fragments
        assert owed[-fragments:] == [None] * fragments, "the last merge is exact"
        assert all(norm is None if codec is None else 0 < norm < 0.05 for norm in owed[:-fragments])


def test_nobody_waits_for_the_slowest() -> None:
    """While one cluster sleeps, the other pushes and is answered; what the sleeper knows arrives later."""
    woken = threading.Event()

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE, quorum=1, grace=0.0))
        sync.begin(0)
        merged = 0
        if fabric.cluster:
            assert woken.wait(patient(30.0))
        for step in range(1, 9):
            copy.flat += 1.0
            merged += len(sync.after_step(step, 10))
            time.sleep(0.02)
        if not fabric.cluster:
            assert merged >= 3
            woken.set()
        sync.after_step(9, 0, last=True)
        return float(copy.flat[0])

    first, second = together(fabrics(2), run)
    assert first == second
    # 16 units of progress; a lone push moves the global copy by all of it, one that meets another by half.
    assert 8.0 <= first <= 16.0


def test_slower_clusters_push_after_fewer_steps() -> None:
    """One takes four times as long for a step, and pushes after two of its own where the other one does eight."""

    def run(fabric: Fabric) -> int:
        sync = asynchronous(fabric, Copy(SIZES), Policy(AVERAGE, grace=0.0), every=8, by_pace=True)
        sync.begin(0)
        merged = 0
        for step in range(1, 25 if fabric.cluster else 97):
            time.sleep(0.08 if fabric.cluster else 0.02)
            merged += len(sync.after_step(step, 10))
        sync.after_step(97, 10, last=True)
        return merged

    fast, slow = together(fabrics(2), run)
    assert fast <= 12
    assert 4 <= slow <= 12, "without it two or three"


def test_progress_since_a_push_is_kept() -> None:
    """Alone with outer rate 1 and no momentum, the syncer changes nothing, however late its answers come."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE), every=3)
        sync.begin(0)
        for step in range(1, 11):
            copy.flat += 1.0
            sync.after_step(step, 10, last=step == 10)
            if step == 5:
                time.sleep(0.1)
        return copy.flat

    (flat,) = together(fabrics(1), run)
    torch.testing.assert_close(flat, torch.full((32,), 10.0))


def test_poisoned_copy_gets_the_global_one() -> None:
    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE), every=2, codec="int8")
        sync.begin(0)
        reports = []
        for step in range(1, 9):
            copy.flat += torch.nan if step == 4 else 1.0
            reports += sync.after_step(step, 10)
            time.sleep(0.05)
        return [report.poisoned for report in reports], copy.flat

    ((poisoned, flat),) = together(fabrics(1), run)
    assert poisoned == [[], [0], []]
    assert flat.isfinite().all()


TOGETHER = Policy(AVERAGE, quorum=2, grace=0.0, merge="average")


class Life:
    """A cluster that trains, and meets the others when it has to."""

    def __init__(self, fabric: Fabric, policy: Policy, **options: Any) -> None:
        self.fabric = fabric
        self.copy = Copy(SIZES, 0.0)
        self.sync = asynchronous(fabric, self.copy, policy, **options)

    def look(self, step: int) -> None:
        """Let others come and go."""
        self.fabric.meet(step, apart=True)
        if self.fabric.has_met:
            self.sync.begin(step)

    def train(self, first: int, last: int) -> int:
        """Each step adds one; returns how many merges there were."""
        merged = 0
        for step in range(first, last + 1):
            self.look(step)
            self.copy.flat += 1.0
            merged += len(self.sync.after_step(step, 10))
            time.sleep(0.01)
        return merged

    def end(self, step: int) -> torch.Tensor:
        """The last merge."""
        while not self.sync.come_together(step, last=True):
            self.look(step)
        assert {report.outcome for report in self.sync.after_step(step, 0, last=True)} == {"merged"}
        return self.copy.flat


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("lost", [0, 1], ids=["syncer", "other"])
def test_a_push_that_waits_for_a_lost_cluster_counts_once(lost: int, codec: Any) -> None:
    """What the other one has pushed is taken back whole, and pushed again; of the lost one nothing is left."""
    pushed = threading.Event()

    def run(fabric: Fabric) -> Any:
        life = Life(fabric, TOGETHER, codec=codec)
        life.sync.begin(0)
        if fabric.cluster == lost:
            life.train(1, 1)
            assert pushed.wait(patient(30.0))
            return fabric.leave()
        assert not life.train(1, 5)
        pushed.set()
        merged = life.train(6, 15)
        assert fabric.present == (1 - lost,)
        return merged, life.end(15)

    merged, flat = together(fabrics(2), run)[1 - lost]
    assert merged >= 3
    torch.testing.assert_close(flat, torch.full((32,), 15.0), atol=0.0 if codec is None else 0.1, rtol=0.0)


def test_who_waits_for_others_lets_them_come_and_go() -> None:
    """One is at an evaluation, one far behind; the third is lost, and comes back with the latter."""
    returned = threading.Event()

    def run(fabric: Fabric) -> Any:
        life = Life(fabric, SERVER, every=4)
        life.sync.begin(0)
        if fabric.cluster == 2:
            time.sleep(0.3)
            fabric.leave()
            life = Life(back(fabric), SERVER, every=4)
            step, _ = life.fabric.join()
            assert step == 3
            life.sync.begin(step)
            returned.set()
        elif fabric.cluster:
            life.train(1, 3)
            while not returned.is_set():
                life.look(3)
                time.sleep(0.01)
        life.train(4 if fabric.cluster else 1, 12)
        while not life.sync.come_together(12):
            life.look(12)
        return life.fabric.present, life.end(12)

    results = together(fabrics(3), run)
    for present, flat in results:
        assert present == (0, 1, 2)
        assert torch.equal(flat, results[0][1])


@pytest.mark.parametrize("lost", [0, 2], ids=["syncer", "other"])
@pytest.mark.parametrize("policy", [DECOUPLED, SERVER, TOGETHER], ids=["decoupled", "server", "together"])
def test_a_cluster_is_lost_and_comes_back(policy: Policy, lost: int) -> None:
    """The others go on at once; it begins from what they have, pushes again, and all end equal."""
    left, returned = threading.Event(), threading.Event()

    def run(fabric: Fabric) -> Any:
        life = Life(fabric, policy, every=4, fragments=2)
        life.sync.begin(0)
        life.train(1, 12 + fabric.cluster)
        if fabric.cluster == lost:
            fabric.leave()
            left.set()
            life = Life(back(fabric), policy, every=4, fragments=2)
            step, newcomers = life.fabric.join()
            assert newcomers == (lost,)
            life.sync.begin(step)
            returned.set()
            assert life.copy.flat.min() > 0.0
            merged = life.train(step + 1, step + 20)
            return merged, life.end(99)
        assert left.wait(patient(30.0))
        step = 20
        while not returned.is_set():
            life.train(step, step)
            step += 1
        merged = life.train(step, step + 19)
        return merged, life.end(99)

    results = together(fabrics(3), run)
    for merged, flat in results:
        assert merged
        assert torch.equal(flat, results[0][1])


def saved(sync: AsynchronousSync, copy: Copy) -> tuple[Any, ...]:
    """A checkpoint: numbers through JSON, pieces, and own weights."""
    numbers = json.loads(json.dumps(sync.numbers()))
    pieces = {(kind, name): values.clone() for kind, name, _, values in sync.state()}
    return numbers, pieces, copy.flat.clone()


def resumed(
    fabric: Fabric, checkpoint: tuple[Any, ...], policy: Policy, **options: Any
) -> tuple[AsynchronousSync, Copy]:
    """A life that begins from a checkpoint."""
    numbers, pieces, flat = checkpoint
    copy = Copy(SIZES, 0.0)
    copy.flat[:] = flat
    sync = asynchronous(fabric, copy, policy, **options)
    sync.restore(partial(read_piece, pieces), numbers, holds=lambda kind, name: (kind, name) in pieces)
    sync.begin(4)
    return sync, copy


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("merged", [True, False], ids=["merged", "not-merged"])
def test_a_push_under_way_at_the_checkpoint_counts_once(merged: bool, codec: Any) -> None:
    """Cluster 0 saves while its push of 2 waits for cluster 1, which saves after or before the two are merged."""
    meeting = threading.Barrier(2)

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, TOGETHER, every=2, codec=codec)
        sync.begin(0)
        first = not fabric.cluster
        checkpoint = None
        for step in (1, 2, 3):
            copy.flat += 1.0 if first else 3.0
            if step == 2 and not first:
                if not merged:
                    checkpoint = saved(sync, copy)  # before it pushes
                meeting.wait(patient(30.0))
            sync.after_step(step, 10)
        if first:
            checkpoint = saved(sync, copy)
            assert checkpoint[0]["outstanding"] == {"fragment": 0, "healthy": True, "tokens": 20, "steps": 2}
            meeting.wait(patient(30.0))
        meeting.wait(patient(30.0))
        if not first and merged:
            while sync.numbers()["outstanding"]:
                sync.after_step(3, 0)
            checkpoint = saved(sync, copy)
        meeting.wait(patient(30.0))
        life, copy = resumed(fabric, checkpoint, TOGETHER, every=2, codec=codec)
        return copy.flat, life._fragments[0].base, life._fragments[0].tokens

    (own, base, tokens), (other, base_there, tokens_there) = together(fabrics(2), run)
    assert torch.equal(base, base_there)
    if merged:
        # The global copy has the mean of 2 and 6; of the first three steps each cluster has one that is not in it.
        torch.testing.assert_close(base, torch.full_like(base, 4.0), rtol=0.02, atol=0)
        torch.testing.assert_close(own, base + 1.0)
        torch.testing.assert_close(other, base + 3.0)
        assert (tokens, tokens_there) == (10, 10)
    else:
        assert not base.any()
        assert torch.equal(own, torch.full_like(own, 3.0))
        assert torch.equal(other, torch.full_like(other, 6.0))
        assert (tokens, tokens_there) == (30, 10)


def test_resumes_from_the_newest_copy() -> None:
    """Cluster 1 saves when cluster 0 has gone on since: nothing merged is lost, or counted as progress."""
    meeting = threading.Barrier(2)
    alone = Policy(OuterSGD(1.0, 0.5), quorum=1, grace=0.0, merge="average")

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, alone, every=2)
        sync.begin(0)
        checkpoint = None
        if not fabric.cluster:
            for step in range(2, 12, 2):
                copy.flat += 1.0
                sync.after_step(step, 10)
                while sync.numbers()["outstanding"]:
                    sync.after_step(step + 1, 0)
                if step == 4:
                    checkpoint = saved(sync, copy)
            meeting.wait(patient(30.0))
        else:
            meeting.wait(patient(30.0))
            copy.flat += 4.0
            sync.after_step(2, 10)
            while sync.numbers()["outstanding"]:
                sync.after_step(3, 0)
            copy.flat += 2.0
            checkpoint = saved(sync, copy)
        meeting.wait(patient(30.0))
        life, copy = resumed(fabric, checkpoint, alone, every=2)
        return {kind for kind, _ in checkpoint[1]}, copy.flat, life._fragments[0].base, checkpoint[1]

    (kinds, own, base, _), (kinds_there, other, base_there, pieces) = together(fabrics(2), run)
    assert kinds == {"outer_weight", "served_weight", "served_velocity"}
    assert kinds_there == {"outer_weight"}
    newest = torch.cat([pieces["outer_weight", name] for name in SIZES])
    assert torch.equal(base, newest)
    assert torch.equal(base_there, newest)
    assert newest.min() > 4.0  # five lone pushes of 1 at half weight, with momentum, and one of 4
    torch.testing.assert_close(own, torch.full_like(own, float(newest[0])))
    torch.testing.assert_close(other, torch.full_like(other, float(newest[0]) + 2.0))


def test_weights_that_are_no_numbers_do_not_come_back() -> None:
    """A life that begins from a checkpoint with NaN weights whose push was refused has the global copy."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE), every=2, codec="int8")
        sync.begin(0)
        copy.flat += torch.nan
        sync.after_step(2, 10)
        checkpoint = saved(sync, copy)
        assert not checkpoint[0]["outstanding"]["healthy"]
        _, copy = resumed(fabric, checkpoint, Policy(AVERAGE), every=2, codec="int8")
        return copy.flat

    (flat,) = together(fabrics(1), run)
    assert not flat.any()


def test_resumes_when_one_fragment_alone_has_moved() -> None:
    """The outer optimizer has momentum for that one only."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        policy = Policy(OuterSGD(1.0, 0.5), quorum=1, grace=0.0, merge="average")
        sync = asynchronous(fabric, copy, policy, every=4, fragments=2)
        sync.begin(0)
        copy.flat += 1.0
        for step in (1, 2):
            sync.after_step(step, 10)
        while sync.numbers()["outstanding"]:
            sync.after_step(3, 0)
        checkpoint = saved(sync, copy)
        life, _ = resumed(fabric, checkpoint, policy, every=4, fragments=2)
        moved = {name for kind, name in checkpoint[1] if kind == "served_velocity"}
        return moved, [bool(fragment.base.any()) for fragment in life._fragments]

    ((moved, bases),) = together(fabrics(1), run)
    assert set() < moved < set(SIZES)
    assert sorted(bases) == [False, True]
