"""An implausible update is left out before it is merged, and a healthy one never is."""

from __future__ import annotations

import json
from functools import partial

import pytest
import torch

from moe_fragment.codecs import parse_codec
from moe_fragment.sync import AsynchronousSync, MixingSync, OuterSGD, ParameterSync, Policy, Rounds
from moe_fragment.sync.cluster_health import ClusterHealth, HealthReport, find_exclusions
from moe_fragment.sync.update_check import Fault, UpdateHistory, UpdateNorms, check_updates
from tests.fabric.pair import fabrics, together
from tests.sync.copies import AVERAGE, SIZES, Copy, read_piece, stored
from tests.sync.test_asynchronous import wait_for_reply

RATE = 0.01
FLIPPED = 6.6e37


def left_out(*norms, reach=1.0, recent=0.0):
    updates = {cluster: UpdateNorms(norm**2, 100.0, reach, recent) for cluster, norm in enumerate(norms)}
    return [exclusion.cluster for exclusion in check_updates(updates, updates)]


def test_peers_and_history_decide():
    assert left_out(0.5, 50.0) == [1]
    assert left_out(0.5, 50.0, recent=6.0) == [], "the larger update is the usual one"
    assert left_out(0.5, 0.4, 50.0, 0.6) == [2]
    assert left_out(50.0, 0.4, 60.0, recent=0.5) == [], "most clusters have jumped"
    assert left_out(50.0, recent=0.5) == [0]
    assert left_out(50.0) == [], "nothing is known"


def test_impossible_update_needs_no_evidence():
    assert left_out(FLIPPED) == [0]
    assert left_out(FLIPPED, FLIPPED, reach=0.0) == [0, 1]


def test_update_within_the_reach_of_the_learning_rate_is_plausible():
    assert left_out(1e-6, 7.9, recent=1e-6) == []
    assert left_out(1e-6, 8.1, recent=1e-6) == [1]


def test_history_grows_with_the_learning_rate_but_does_not_shrink():
    history = UpdateHistory()
    history.accept([UpdateNorms(square=4.0, reach=0.1), UpdateNorms(square=1.0, reach=0.1)])
    assert history.expected(5.0) == pytest.approx(100.0)
    assert history.expected(0.001) == 2.0


def test_gradients_are_a_fault_only_beside_a_healthy_cluster():
    healthy = HealthReport(10.0, Fault.NONE, 0)
    skipping = HealthReport(0.0, Fault.GRADIENTS, 2)
    (exclusion,) = find_exclusions({0: healthy, 1: skipping})
    assert (exclusion.cluster, exclusion.earlier) == (1, 2)
    assert find_exclusions({0: skipping, 1: skipping}) == []


@pytest.mark.parametrize("beta2", [0.95, 0.999])
@pytest.mark.parametrize("every", [1, 10, 100])
def test_adam_stays_within_the_limit_after_a_gradient_spike(beta2, every):
    """All gradients grow a millionfold for one step, or for good, which gives the largest steps that Adam takes."""
    for is_lasting in (False, True):
        weights = torch.nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.Adam([weights], lr=RATE, betas=(0.9, beta2))
        optimizer.state[weights] = {
            "step": torch.tensor(1e4),
            "exp_avg": torch.zeros(1),
            "exp_avg_sq": torch.zeros(1),
        }
        for step in range(every):
            weights.grad = torch.tensor([1e6 if is_lasting or not step else 0.0])
            optimizer.step()
        assert left_out(1e-9, abs(weights.item()), reach=RATE * every) == []


class Replica:
    """A cluster whose weights all move by the learning rate in each step."""

    def __init__(self, fabric, rounds, *, codec=None):
        self.copy = Copy(SIZES)
        self.health = ClusterHealth()
        self.sync = ParameterSync(
            [self.copy.vector(fabric, SIZES)],
            rounds,
            masters=self.copy.masters,
            publish=self.copy.publish,
            codec=parse_codec(codec),
            error_feedback=1.0 if codec else None,
            health=self.health,
        )
        self.reports = []

    def train(self, first, last):
        for step in range(first, last + 1):
            self.copy.flat += RATE
            self.health.record_step(RATE, is_finite=True)
            self.reports += self.sync.after_step(step, 10)

    @property
    def faults(self):
        return [
            (report.step, each.cluster, each.fault) for report in self.reports for each in report.exclusions
        ]


@pytest.mark.parametrize(("value", "step"), [(FLIPPED, 1), (50.0, 1), (50.0, 5)])
@pytest.mark.parametrize("overlap", [0, 1])
def test_bad_update_leaves_no_trace(value, step, overlap):
    rounds = Rounds(every=4, outer=OuterSGD(0.7, 0.9), overlap=overlap, check_every=1)

    def run(fabric):
        replicas = [Replica(fabric, rounds, codec="sign") for _ in range(2)]
        for replica, is_disturbed in zip(replicas, (True, False), strict=True):
            replica.train(1, step)
            if is_disturbed and fabric.cluster:
                replica.copy.flat[3] = value
            replica.train(step + 1, 12)
        return replicas

    for disturbed, undisturbed in together(fabrics(2), run):
        assert disturbed.faults == [(step + 3, 1, Fault.UPDATE)]
        assert undisturbed.faults == []
        torch.testing.assert_close(disturbed.copy.flat, undisturbed.copy.flat)


def test_resumed_cluster_that_is_alone_is_judged_by_its_history():
    def run(fabric):
        saved, resumed = (Replica(fabric, Rounds(every=2, outer=AVERAGE)) for _ in range(2))
        saved.train(1, 3)
        pieces = {(kind, name): values for kind, name, _, values in saved.sync.state()}
        resumed.sync.restore(partial(read_piece, pieces), json.loads(json.dumps(saved.sync.metadata())))
        resumed.copy.flat[3] = 50.0
        resumed.train(4, 6)
        return resumed

    (replica,) = together(fabrics(1), run)
    assert [report.outcome for report in replica.reports] == ["empty", "merged"]
    torch.testing.assert_close(replica.copy.flat, torch.full((32,), 1 + 4 * RATE))


@pytest.mark.parametrize("value", [FLIPPED, 50.0])
@pytest.mark.parametrize("state", ["outer", "velocity"])
def test_corrupt_global_state_is_not_taken_for_a_bad_update(state, value):
    def run(fabric):
        replica = Replica(fabric, Rounds(every=2, outer=OuterSGD(0.7, 0.9), check_every=0))
        replica.train(1, 2)
        if fabric.cluster == 0:
            fragment = replica.sync.fragments[0]
            {"outer": fragment.global_weights, **fragment.optimizer_state.tensors}[state][3] = value
        replica.train(3, 6)
        return replica

    faulty, healthy = together(fabrics(2), run)
    assert faulty.faults == healthy.faults
    assert healthy.faults[0] == (4 if state == "outer" else 6, 0, Fault.STATE)
    assert faulty.health.fault == Fault.STATE
    assert healthy.copy.flat.max() < 2


def test_corrupt_residual_is_reset_and_no_update_is_lost():
    def run(fabric):
        replica = Replica(fabric, Rounds(every=2, outer=AVERAGE), codec="sign")
        if fabric.cluster:
            replica.sync.fragments[0].feedback.state[3] = FLIPPED
        replica.train(1, 3)
        return replica

    for replica in together(fabrics(2), run):
        assert [report.outcome for report in replica.reports] == ["failed", "merged"]
        torch.testing.assert_close(stored(replica.sync)["outer_weight"], torch.full((32,), 1 + 3 * RATE))


def test_asynchronous_cluster_sends_no_implausible_push():
    def run(fabric):
        copy = Copy(SIZES)
        health = ClusterHealth()
        options = {"masters": copy.masters, "publish": copy.publish, "codec": parse_codec(None)}
        sync = AsynchronousSync(
            [copy.vector(fabric, SIZES)], Policy(AVERAGE), every=2, health=health, **options
        )
        sync.begin(0)
        reports = []
        for step in range(1, 9):
            copy.flat += RATE
            if step == 4:
                copy.flat[3] = 50.0
            health.record_step(RATE, is_finite=True)
            reports += sync.after_step(step, 10, last=step == 8)
            wait_for_reply(sync)
        return [report.step for report in reports if report.poisoned], copy.flat

    ((steps, flat),) = together(fabrics(1), run)
    assert steps == [5]
    torch.testing.assert_close(flat, torch.full((32,), 1 + 5 * RATE))


def test_gossip_does_not_spread_a_flipped_weight():
    def run(fabric):
        copy = Copy(SIZES)
        sync = MixingSync(copy.vector(fabric, SIZES), every=1, masters=copy.masters, publish=copy.publish)
        if fabric.cluster:
            copy.flat[3] = FLIPPED
        (report,) = sync.after_step(1)
        return report.poisoned, float(copy.flat.max())

    assert together(fabrics(2), run)[0] == ([1], 1.0)
