"""Overlapped local SGD loses no step, waits for one vote per sync, and resumes with an outer step in flight."""

import json
from collections import Counter
from functools import partial

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.fabric.wire import Frame, kind_name
from moe_fragment.sync import Rounds
from moe_fragment.sync.local_steps.overlapped import OverlappedSync
from moe_fragment.sync.state import PUSHED
from tests.fabric.pair import ends_of, fabrics, together
from tests.sync.copies import AVERAGE, SIZES, Copy, read_piece

STEPS = 8


def overlapped(fabric, copy, *, every=1, codec=None):
    return OverlappedSync(
        [copy.vector(fabric, copy.sizes)],
        Rounds(every=every, outer=AVERAGE, check_every=1, requantize=True),
        masters=copy.masters,
        publish=copy.publish,
        codec=parse_codec(codec),
        error_feedback=1.0 if codec else None,
    )


def take_step(sync, copy, step, cluster):
    """Each step of each cluster moves a weight of its own, so the global weights count how often it was merged."""
    copy.flat[4 * (step - 1) + cluster] += 1.0
    sync.advance(step, 10, last=step == STEPS)
    return [*sync.outer_steps(step, last=step == STEPS)]


def finish(sync):
    while not sync.ended:
        sync.advance(STEPS, 0, last=True)
        list(sync.outer_steps(STEPS, last=True))


def assert_every_step_once(flat, clusters):
    expected = torch.zeros(STEPS, 4)
    expected[:, :clusters] = 1 / clusters
    torch.testing.assert_close(flat.view(STEPS, 4), expected)


@pytest.mark.parametrize("every", [1, 3])
def test_a_cluster_keeps_its_progress_during_the_transfer(every):
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy, every=every)
        reports = [report for step in range(1, 7) for report in take_step(sync, copy, step, fabric.cluster)]
        before_the_end = copy.flat.view(STEPS, 4).clone()
        for step in (7, 8):
            take_step(sync, copy, step, fabric.cluster)
        return [(report.captured, report.step) for report in reports], before_the_end, copy.flat

    for cluster, (merges, weights, final) in enumerate(together(fabrics(2), run)):
        assert merges == [(step - every, step) for step in range(2 * every, 7, every)]
        expected = torch.zeros(STEPS, 4)
        expected[: 6 - every, :2] = 0.5
        expected[6 - every : 6, cluster] = 1.0
        assert torch.equal(weights, expected)
        assert_every_step_once(final, 2)


@pytest.mark.parametrize(("clusters", "exchanges"), [(2, 1), (4, 2)])
def test_a_sync_takes_one_vote_and_sends_its_payloads_in_the_background(clusters, exchanges):
    def run(fabric):
        counts = Counter()

        def count(rail, message):
            frame = Frame.decode(message)
            if frame.step == 3:
                counts[rail, kind_name(frame.kind)] += 1
            return message

        ends_of(fabric).tamper(partial(count, "main"))
        ends_of(fabric, side=True).tamper(partial(count, "side"))
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy, codec={"int8": {"block": 8}})
        for step in range(1, STEPS + 1):
            take_step(sync, copy, step, fabric.cluster)
        return counts

    for counts in together(fabrics(clusters), run):
        assert counts == {("main", "verdict"): clusters - 1, ("side", "trunk"): exchanges * (clusters - 1)}


@pytest.mark.slow
@pytest.mark.parametrize("is_side", [False, True], ids=["vote", "payload"])
@pytest.mark.parametrize("faulty_step", [1, 2, STEPS - 1, STEPS])
def test_a_lost_message_loses_no_step(faulty_step, is_side):
    def drop(message):
        return None if Frame.decode(message).step == faulty_step else message

    def run(fabric):
        if fabric.cluster == 1:
            ends_of(fabric, side=is_side).tamper(drop)
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy)
        for step in range(1, STEPS + 1):
            take_step(sync, copy, step, fabric.cluster)
        finish(sync)
        return copy.flat

    results = together(fabrics(3, timeout_s=0.5), run)
    for flat in results:
        assert torch.equal(flat, results[0])
        assert_every_step_once(flat, 3)


def test_one_cluster_can_make_an_outer_step_block():
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy)
        in_flight = []
        for step in range(1, 5):
            sync.must_block = (step, fabric.cluster) == (3, 1)
            take_step(sync, copy, step, fabric.cluster)
            in_flight.append(sync.in_flight)
            if step == 3:
                weights = copy.flat.clone()
        return in_flight, weights

    for in_flight, weights in together(fabrics(2), run):
        assert in_flight == [True, True, False, True]
        assert weights.view(STEPS, 4)[:3, :2].eq(0.5).all()


def test_an_update_that_is_not_finite_is_left_out_at_once():
    def run(fabric):
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy, codec={"int8": {"block": 8}})
        take_step(sync, copy, 1, fabric.cluster)
        if fabric.cluster == 2:
            copy.flat[-1] = torch.nan
        reports = take_step(sync, copy, 2, fabric.cluster)
        return [(report.captured, report.contributors, report.poisoned) for report in reports], copy.flat

    results = together(fabrics(4), run)
    for reports, flat in results:
        assert reports == [(1, (0, 1, 2, 3), []), (2, (0, 1, 3), [2])]
        assert torch.equal(flat, results[0][1])


@pytest.mark.parametrize("is_rebuilt", [False, True], ids=["kept", "dropped"])
def test_a_restored_outer_step_is_kept_only_if_all_clusters_have_it(is_rebuilt):
    def save(fabric):
        copy = Copy(SIZES, 0.0)
        sync = overlapped(fabric, copy)
        for step in range(1, 4):
            take_step(sync, copy, step, fabric.cluster)
        metadata = json.loads(json.dumps(sync.metadata()))
        return copy.flat, metadata, {(kind, name): values for kind, name, _, values in sync.state()}

    checkpoints = together(fabrics(2), save)

    def resume(fabric):
        weights, metadata, pieces = checkpoints[fabric.cluster]
        if is_rebuilt and fabric.cluster == 1:
            pieces = {key: values for key, values in pieces.items() if key[0] != PUSHED}
        copy = Copy(SIZES, weights)
        sync = overlapped(fabric, copy)
        sync.restore_with_unfinished(partial(read_piece, pieces), metadata, lambda *key: key in pieces)
        schedule = sync.schedule()
        sync.agree_on_unfinished()
        in_flight = sync.in_flight
        for step in range(4, STEPS + 1):
            take_step(sync, copy, step, fabric.cluster)
        return schedule, in_flight, copy.flat

    results = together(fabrics(2), resume)
    for schedule, in_flight, flat in results:
        assert schedule == results[0][0], "the clusters compare their schedules before they agree"
        assert in_flight != is_rebuilt
        assert_every_step_once(flat, 2)
