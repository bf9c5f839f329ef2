"""Asynchronous sync between threads: no cluster waits for the slowest, and all replicas end equal."""

from __future__ import annotations

import json
import threading
import time
from functools import partial
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.fabric import Fabric
from moe_fragment.settings.fragments import split
from moe_fragment.sync import OuterSGD
from moe_fragment.sync.asynchronous.client import AsynchronousSync
from moe_fragment.sync.asynchronous.syncer import Policy
from tests.fabric.pair import back, fabrics, together
from tests.patience import scale_timeout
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
    """Build an `AsynchronousSync` for a replica."""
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


def wait_for_reply(sync: AsynchronousSync) -> None:
    """Wait until the pending push is answered or has failed, so that the next step sees its result."""
    if sync._pushed is not None and sync._pushed.answer is not None:
        sync._pushed.answer.exception(scale_timeout(30.0))


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("fragments", [1, 3])
@pytest.mark.parametrize("policy", [DECOUPLED, SERVER], ids=["decoupled", "server"])
def test_replicas_are_equal_at_the_end(policy: Policy, fragments: int, codec: Any) -> None:
    def run(fabric: Fabric) -> Any:
        generator = torch.Generator().manual_seed(fabric.cluster)
        copy = Copy(SIZES, torch.linspace(-1, 1, 32))
        sync = asynchronous(fabric, copy, policy, every=4, fragments=fragments, codec=codec)
        sync.begin(0)
        reports = []
        for step in range(1, 13 + 4 * fabric.cluster):
            copy.flat += 0.1 * torch.randn(32, generator=generator)
            reports += sync.after_step(step, 10)
            if step == 8:  # All other replies arrive at arbitrary steps.
                wait_for_reply(sync)
            time.sleep(0.01)
        assert sync.barrier(99, last=True)
        reports += sync.after_step(99, 10, last=True)
        return copy.flat, [report.outcome for report in reports], [r.error_feedback_norm for r in reports]

    results = together(fabrics(3), run)
    for flat, outcomes, residuals in results:
        assert torch.equal(flat, results[0][0])
        assert flat.isfinite().all()
        assert set(outcomes) == {"merged"}
        assert len(outcomes) > fragments
        assert residuals[-fragments:] == [None] * fragments, "the last merge is exact"
        assert all(norm is None if codec is None else 0 < norm < 0.05 for norm in residuals[:-fragments])


def test_straggler_does_not_block_other_clusters() -> None:
    woken = threading.Event()

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE, quorum=1, grace=0.0))
        sync.begin(0)
        merged = 0
        if fabric.cluster:
            assert woken.wait(scale_timeout(30.0))
        for step in range(1, 9):
            copy.flat += 1.0
            merged += len(sync.after_step(step, 10))
            wait_for_reply(sync)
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
    """For one cluster with outer learning rate 1 and no momentum, sync is a no-op however late the replies are."""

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


def test_nan_replica_is_reset_to_global_weights() -> None:
    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE), every=2, codec="int8")
        sync.begin(0)
        reports = []
        for step in range(1, 9):
            copy.flat += torch.nan if step == 4 else 1.0
            reports += sync.after_step(step, 10)
            wait_for_reply(sync)
        return [report.poisoned for report in reports], copy.flat

    ((poisoned, flat),) = together(fabrics(1), run)
    assert poisoned == [[], [0], []]
    assert flat.isfinite().all()


QUORUM_OF_TWO = Policy(AVERAGE, quorum=2, grace=0.0, merge="average")


class Worker:
    """A simulated cluster that trains and joins a rendezvous when needed."""

    def __init__(self, fabric: Fabric, policy: Policy, **options: Any) -> None:
        self.fabric = fabric
        self.copy = Copy(SIZES, 0.0)
        self.sync = asynchronous(fabric, self.copy, policy, **options)

    def poll_membership(self, step: int) -> None:
        """Handle clusters that joined or left."""
        self.fabric.rendezvous(step, apart=True)
        if self.fabric.has_new_quorum:
            self.sync.begin(step)

    def train(self, first: int, last: int, *, wait: bool = False) -> int:
        """Add 1 to the weights in each step and return the number of outer steps.

        With `wait`, each push is answered before the next step.
        """
        merged = 0
        for step in range(first, last + 1):
            self.poll_membership(step)
            self.copy.flat += 1.0
            merged += len(self.sync.after_step(step, 10))
            if wait:
                wait_for_reply(self.sync)
            time.sleep(0.01)
        return merged

    def end(self, step: int) -> torch.Tensor:
        """Run the final average and return the weights."""
        while not self.sync.barrier(step, last=True):
            self.poll_membership(step)
        assert {report.outcome for report in self.sync.after_step(step, 0, last=True)} == {"merged"}
        return self.copy.flat


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("lost", [0, 1], ids=["syncer", "other"])
def test_a_push_that_waits_for_a_lost_cluster_counts_once(lost: int, codec: Any) -> None:
    """The survivor's push is rolled back and sent again, and the lost cluster's update is dropped."""
    pushed = threading.Event()

    def run(fabric: Fabric) -> Any:
        worker = Worker(fabric, QUORUM_OF_TWO, codec=codec)
        worker.sync.begin(0)
        if fabric.cluster == lost:
            worker.train(1, 1)
            assert pushed.wait(scale_timeout(30.0))
            return fabric.leave()
        assert not worker.train(1, 5)
        pushed.set()
        merged = worker.train(6, 15, wait=True)
        assert fabric.present == (1 - lost,)
        return merged, worker.end(15)

    merged, flat = together(fabrics(2), run)[1 - lost]
    assert merged >= 3
    torch.testing.assert_close(flat, torch.full((32,), 15.0), atol=0.0 if codec is None else 0.1, rtol=0.0)


@pytest.mark.parametrize(("clusters", "fragments"), [(2, 2), (2, 3), (3, 3)])
def test_clusters_that_resume_at_different_fragments_keep_syncing(clusters: int, fragments: int) -> None:
    def run(fabric: Fabric) -> Any:
        worker = Worker(fabric, QUORUM_OF_TWO, every=fragments, fragments=fragments)
        worker.sync.begin(fabric.cluster)
        merged = worker.train(fabric.cluster + 1, fabric.cluster + 7, wait=True)
        return merged, worker.end(99)

    results = together(fabrics(clusters), run)
    for merged, flat in results:
        assert merged == 6
        assert torch.equal(flat, results[0][1])


def test_membership_can_change_during_a_barrier() -> None:
    """One cluster waits at an evaluation and one lags. The third is lost and rejoins at the lagging one's step."""
    returned = threading.Event()

    def run(fabric: Fabric) -> Any:
        worker = Worker(fabric, SERVER, every=4)
        worker.sync.begin(0)
        if fabric.cluster == 2:
            time.sleep(0.3)
            fabric.leave()
            worker = Worker(back(fabric), SERVER, every=4)
            step, _ = worker.fabric.join()
            assert step == 3
            worker.sync.begin(step)
            returned.set()
        elif fabric.cluster:
            worker.train(1, 3)
            while not returned.is_set():
                worker.poll_membership(3)
                time.sleep(0.01)
        worker.train(4 if fabric.cluster else 1, 12)
        while not worker.sync.barrier(12):
            worker.poll_membership(12)
        return worker.fabric.present, worker.end(12)

    results = together(fabrics(3), run)
    for present, flat in results:
        assert present == (0, 1, 2)
        assert torch.equal(flat, results[0][1])


@pytest.mark.parametrize("lost", [0, 2], ids=["syncer", "other"])
@pytest.mark.parametrize(
    "policy", [DECOUPLED, SERVER, QUORUM_OF_TWO], ids=["decoupled", "server", "together"]
)
def test_a_cluster_is_lost_and_comes_back(policy: Policy, lost: int) -> None:
    """The survivors continue immediately. The lost cluster rejoins from their weights, and all end equal."""
    returned = threading.Event()

    def run(fabric: Fabric) -> Any:
        worker = Worker(fabric, policy, every=4, fragments=2)
        worker.sync.begin(0)
        worker.train(1, 12 + fabric.cluster, wait=fabric.cluster == lost)
        if fabric.cluster == lost:
            fabric.leave()
            worker = Worker(back(fabric), policy, every=4, fragments=2)
            step, newcomers = worker.fabric.join()
            assert newcomers == (lost,)
            worker.sync.begin(step)
            returned.set()
            assert worker.copy.flat.min() > 0.0
            merged = worker.train(step + 1, step + 20, wait=True)
            return merged, worker.end(99)
        deadline_s = time.monotonic() + scale_timeout(30.0)
        step = 20
        while not returned.is_set():
            assert time.monotonic() < deadline_s, "the lost cluster did not return"
            worker.train(step, step)
            step += 1
        merged = worker.train(step, step + 19, wait=True)
        return merged, worker.end(99)

    results = together(fabrics(3), run)
    for merged, flat in results:
        assert merged
        assert torch.equal(flat, results[0][1])


def saved(sync: AsynchronousSync, copy: Copy) -> tuple[Any, ...]:
    """Return an in-memory checkpoint: JSON metadata, sync tensors and local weights."""
    metadata = json.loads(json.dumps(sync.metadata()))
    pieces = {(kind, name): values.clone() for kind, name, _, values in sync.state()}
    return metadata, pieces, copy.flat.clone()


def resumed(
    fabric: Fabric, checkpoint: tuple[Any, ...], policy: Policy, **options: Any
) -> tuple[AsynchronousSync, Copy]:
    """Build a new sync and replica from a checkpoint."""
    metadata, pieces, flat = checkpoint
    copy = Copy(SIZES, 0.0)
    copy.flat[:] = flat
    sync = asynchronous(fabric, copy, policy, **options)
    sync.restore(partial(read_piece, pieces), metadata, holds=lambda kind, name: (kind, name) in pieces)
    sync.begin(4)
    return sync, copy


@pytest.mark.parametrize("codec", [None, "int8"])
@pytest.mark.parametrize("merged", [True, False], ids=["merged", "not-merged"])
def test_push_in_flight_at_a_checkpoint_is_applied_once(merged: bool, codec: Any) -> None:
    """Cluster 0 saves while its push of 2 waits for cluster 1, which saves after or before the two are merged."""
    meeting = threading.Barrier(2)

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, QUORUM_OF_TWO, every=2, codec=codec)
        sync.begin(0)
        first = not fabric.cluster
        checkpoint = None
        for step in (1, 2, 3):
            copy.flat += 1.0 if first else 3.0
            if step == 2 and not first:
                if not merged:
                    checkpoint = saved(sync, copy)  # before it pushes
                meeting.wait(scale_timeout(30.0))
            sync.after_step(step, 10)
        if first:
            checkpoint = saved(sync, copy)
            assert checkpoint[0]["outstanding"] == {"fragment": 0, "healthy": True, "tokens": 20, "steps": 2}
            meeting.wait(scale_timeout(30.0))
        meeting.wait(scale_timeout(30.0))
        if not first and merged:
            while sync.metadata()["outstanding"]:
                sync.after_step(3, 0)
            checkpoint = saved(sync, copy)
        meeting.wait(scale_timeout(30.0))
        worker, copy = resumed(fabric, checkpoint, QUORUM_OF_TWO, every=2, codec=codec)
        return copy.flat, worker._fragments[0].base, worker._fragments[0].tokens

    (local, base, tokens), (other, base_there, tokens_there) = together(fabrics(2), run)
    assert torch.equal(base, base_there)
    if merged:
        # The global copy has the mean of 2 and 6; of the first three steps each cluster has one that is not in it.
        torch.testing.assert_close(base, torch.full_like(base, 4.0), rtol=0.02, atol=0)
        torch.testing.assert_close(local, base + 1.0)
        torch.testing.assert_close(other, base + 3.0)
        assert (tokens, tokens_there) == (10, 10)
    else:
        assert not base.any()
        assert torch.equal(local, torch.full_like(local, 3.0))
        assert torch.equal(other, torch.full_like(other, 6.0))
        assert (tokens, tokens_there) == (30, 10)


def test_resume_uses_the_newest_global_weights() -> None:
    """Cluster 1 saves later than cluster 0. No applied update is lost or applied twice."""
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
                while sync.metadata()["outstanding"]:
                    sync.after_step(step + 1, 0)
                if step == 4:
                    checkpoint = saved(sync, copy)
            meeting.wait(scale_timeout(30.0))
        else:
            meeting.wait(scale_timeout(30.0))
            copy.flat += 4.0
            sync.after_step(2, 10)
            while sync.metadata()["outstanding"]:
                sync.after_step(3, 0)
            copy.flat += 2.0
            checkpoint = saved(sync, copy)
        meeting.wait(scale_timeout(30.0))
        worker, copy = resumed(fabric, checkpoint, alone, every=2)
        return {kind for kind, _ in checkpoint[1]}, copy.flat, worker._fragments[0].base, checkpoint[1]

    (kinds, local, base, _), (kinds_there, other, base_there, pieces) = together(fabrics(2), run)
    assert kinds == {"outer_weight", "served_weight", "served_velocity"}
    assert kinds_there == {"outer_weight"}
    newest = torch.cat([pieces["outer_weight", name] for name in SIZES])
    assert torch.equal(base, newest)
    assert torch.equal(base_there, newest)
    assert newest.min() > 4.0  # five lone pushes of 1 at half weight, with momentum, and one of 4
    torch.testing.assert_close(local, torch.full_like(local, float(newest[0])))
    torch.testing.assert_close(other, torch.full_like(other, float(newest[0]) + 2.0))


def test_nan_weights_are_not_restored() -> None:
    """Resuming from NaN weights whose push was rejected falls back to the global weights."""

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


def test_resume_from_per_gateway_counts_loses_no_push() -> None:
    """Version 0.1 saved counts for each gateway. A push that only some rails had applied is sent again."""

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        sync = asynchronous(fabric, copy, Policy(AVERAGE))
        sync.begin(0)
        metadata, pieces, _ = saved(sync, copy)
        metadata["counts"] = [{"own": [[0]], "served": [[2]]}, None, {"own": [[0]], "served": [[0]]}]
        metadata["outstanding"] = {"fragment": 0, "healthy": True, "tokens": 20, "steps": 2}
        pieces |= {("pushed_weight", name): torch.full((size,), 2.0) for name, size in SIZES.items()}
        worker, copy = resumed(fabric, (metadata, pieces, torch.full((32,), 3.0)), Policy(AVERAGE))
        return copy.flat, worker.metadata()["fragments"]

    ((flat, fragments),) = together(fabrics(1), run)
    assert flat.tolist() == [3.0] * 32
    assert [(fragment["tokens"], fragment["steps"]) for fragment in fragments] == [(20, 2)]


def test_resume_with_an_empty_fragment() -> None:
    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 1.0)

        def build() -> AsynchronousSync:
            vectors = [copy.vector(fabric, SIZES), copy.vector(fabric, {})]
            options = {"masters": copy.masters, "publish": copy.publish, "codec": parse_codec("int8")}
            return AsynchronousSync(vectors, Policy(AVERAGE), every=2, **options)

        first = build()
        second = build()
        first.begin(0)
        metadata, pieces, _ = saved(first, copy)
        second.restore(partial(read_piece, pieces), metadata, holds=lambda *key: key in pieces)
        second.begin(0)
        for step in range(1, 7):
            second.after_step(step, 10, last=step == 6)
            second.metadata()
        return copy.flat

    (flat,) = together(fabrics(1), run)
    assert flat.tolist() == [1.0] * 32


def test_background_error_is_raised_in_training(monkeypatch: pytest.MonkeyPatch) -> None:
    [fabric] = fabrics(1)
    copy = Copy(SIZES, 0.0)
    sync = asynchronous(fabric, copy, SERVER, every=1)
    monkeypatch.setattr(OuterSGD, "step_in_place", mock.Mock(side_effect=MemoryError("out of memory")))
    sync.begin(0)
    sync.after_step(1, 10)
    assert sync._pushed.answer.exception() is not None
    with pytest.raises(MemoryError, match="out of memory"):
        sync.after_step(2, 10)


def test_resume_with_momentum_for_only_one_fragment() -> None:

    def run(fabric: Fabric) -> Any:
        copy = Copy(SIZES, 0.0)
        policy = Policy(OuterSGD(1.0, 0.5), quorum=1, grace=0.0, merge="average")
        sync = asynchronous(fabric, copy, policy, every=4, fragments=2)
        sync.begin(0)
        copy.flat += 1.0
        for step in (1, 2):
            sync.after_step(step, 10)
        while sync.metadata()["outstanding"]:
            sync.after_step(3, 0)
        checkpoint = saved(sync, copy)
        worker, _ = resumed(fabric, checkpoint, policy, every=4, fragments=2)
        moved = {name for kind, name in checkpoint[1] if kind == "served_velocity"}
        return moved, [bool(fragment.base.any()) for fragment in worker._fragments]

    ((moved, bases),) = together(fabrics(1), run)
    assert set() < moved < set(SIZES)
    assert sorted(bases) == [False, True]
