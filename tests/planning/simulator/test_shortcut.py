"""Tests the prediction for a model whose routed experts bypass some layers."""

from dataclasses import replace

import numpy as np
import pytest

from moe_fragment.planning.architecture import to_transformers
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.design.architecture import Design
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.simulator.passes import passes
from moe_fragment.planning.simulator.step import Simulator
from tests.planning.simulator.test_fast import fleet_of

DESIGN = Design(hidden_size=1024, num_layers=12, vocab_size=1024, sparse_step=6, latent_size=256)
PLAN = Candidate(
    strategy="local_sgd",
    every=100,
    batches=(96,) * 3,
    pinned=(DESIGN.shape.num_experts // 3,) * 3,
    replicated=DESIGN.shape.num_experts % 3,
    micro_batches=4,
)


def job_of(shortcut):
    return Job(model=replace(DESIGN, shortcut=shortcut).shape, sequence_length=1024, batch=288)


def step(shortcut, rate, plan=PLAN):
    simulator = Simulator(job_of(shortcut), fleet_of(rate=rate, uneven=False), plan)
    simulator.step(0)
    return simulator


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("shortcut", [1, 2, 5, 6])
def test_shortcut_only_reorders_work(shortcut, recompute):
    plan = replace(PLAN, recompute=recompute)
    plain, early = (step(layers, 1e9, plan) for layers in (0, shortcut))
    np.testing.assert_allclose(early.links.sent, plain.links.sent)
    stages = [passes(each.traffic, plan, each.links, exchanges=True)[0] for each in (plain, early)]
    for direction in "FB":
        np.testing.assert_allclose(*(stage[direction].compute_s for stage in stages))


def test_longer_shortcut_hides_more_until_the_link_is_full():
    waits_s = [step(shortcut, 1e7).waits["exchange"] for shortcut in (0, 2, 4, 6)]
    assert waits_s == sorted(waits_s, reverse=True)
    assert waits_s[-1] < 0.05 * waits_s[0]
    slow = step(6, 1e6)
    assert slow.now.max() >= slow.links.sent.max() / 1e6


@pytest.mark.parametrize("overlaps", [False, True])
@pytest.mark.parametrize("rate", [1e6, 1e7, 1e8])
def test_screening_formula_follows_the_simulator(rate, overlaps):
    plan = replace(PLAN, overlap_forward_backward=overlaps)
    screened_s = Screen(job_of(4), fleet_of(rate=rate, uneven=False), plan).passes_s(plan)
    assert screened_s == pytest.approx(step(4, rate, plan).now.max(), rel=0.1)


def test_overlapped_passes_hide_transfers_behind_dense_layers_and_a_shortcut_hides_more():
    overlapped = replace(PLAN, overlap_forward_backward=True)
    compute_s = step(0, 1e15).now.max()
    rate = step(0, 1e15).links.sent.max() / (0.5 * compute_s)
    alone_s, paired_s, early_s = (
        step(shortcut, rate, plan).now.max() - compute_s
        for shortcut, plan in ((0, PLAN), (0, overlapped), (4, overlapped))
    )
    assert 0 <= early_s < 0.5 * paired_s < 0.3 * alone_s


def test_plans_have_no_more_stages_than_the_shortcuts_allow():
    fleet = fleet_of(rate=1e8, uneven=False)
    stages = [max(each.stages for each in Layouts(job_of(n)).every(fleet, PLAN)) for n in (0, 6)]
    assert stages[0] > stages[1] == 2


def test_shape_is_written_with_its_shortcut():
    shape = job_of(4).model.model_copy(update={"router_bias": False})
    assert to_transformers(shape)[1]["moe_shortcut"] == 4
