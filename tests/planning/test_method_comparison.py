"""Tests the method comparison: required bandwidth and timelines."""

from __future__ import annotations

import math
from dataclasses import replace

import numpy as np
import pytest

from moe_fragment.planning.method_comparison import (
    METHODS,
    choose_layouts,
    required_bandwidth,
    utilisation,
    utilisation_at,
)
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.simulator.compatibility import check
from moe_fragment.planning.simulator.spans import spans
from tests.planning.search.fleets import fleet, job, site

FLEET = fleet(site("a"), site("b"))
JOB = job(batch=4096, sequence_length=4096)
RATES = np.logspace(5, 12, 43)


def test_methods_that_do_not_fit_are_left_out() -> None:
    """Methods that replicate all experts are dropped if a cluster cannot hold them."""
    assert list(choose_layouts(JOB, FLEET)) == list(METHODS)
    small = replace(FLEET, sites=tuple(replace(one, memory_bytes=1.8e9) for one in FLEET.sites))
    assert list(choose_layouts(JOB, small)) == [name for name, method in METHODS.items() if method.pinned]


@pytest.mark.parametrize("every", [1, 2, 5, 30, 500])
def test_every_method_is_valid_at_every_interval(every: int) -> None:
    """Streaming uses fewer than eight fragments if H is too small."""
    for name, layout in choose_layouts(JOB, FLEET).items():
        candidate = METHODS[name].at(every, layout, JOB.model.num_layers)
        check(JOB, candidate)
        assert predict(JOB, FLEET, candidate).compute_utilisation > 0


def test_required_bandwidth_reaches_the_target() -> None:
    """The bandwidth is interpolated from six points per decade."""
    layout = choose_layouts(JOB, FLEET)
    for name in ("DiLoCo", "streaming DiLoCo"):
        candidate = METHODS[name].at(30, layout[name], JOB.model.num_layers)
        used = np.array([utilisation_at(JOB, FLEET, candidate, rate) for rate in RATES])
        assert used[0] < 0.1 < 0.9 < used[-1]
        for target in (0.5, 0.8):
            rate = required_bandwidth(RATES, used, target)
            result = predict(JOB, FLEET.at(rate), candidate)
            assert utilisation(result) == pytest.approx(target, abs=0.02), name
    assert required_bandwidth(RATES, used, 0.9999) == math.inf
    assert required_bandwidth(RATES, used, used[0] / 2) == RATES[0]


def test_utilisation_is_at_most_one() -> None:
    """This includes decoupled clusters on a slow link."""
    layout = choose_layouts(JOB, FLEET)["DiLoCo"]
    for strategy in ("allreduce", "diloco", "decoupled", "parameter_server"):
        every = 1 if strategy == "allreduce" else 24
        result = predict(JOB, FLEET.at(1e7), replace(layout, strategy=strategy, every=every))
        assert result.compute_utilisation <= utilisation(result) <= 1


def test_fleet_at_another_rate_keeps_proportions() -> None:
    """The slowest path gets the given rate; other paths and egress limits scale with it."""
    uneven = replace(
        FLEET,
        paths={(0, 1): replace(FLEET.paths[0, 1], bytes_per_s=1e9), (1, 0): FLEET.paths[1, 0]},
        sites=(replace(FLEET.sites[0], egress_bytes_per_s=2e9), FLEET.sites[1]),
    )
    result = uneven.at(1e8)
    assert result.slowest_bytes_per_s == pytest.approx(1e8)
    assert result.paths[1, 0].bytes_per_s == pytest.approx(1.25e8)
    assert result.sites[0].egress_bytes_per_s == pytest.approx(2e8)
    assert result.sites[1].egress_bytes_per_s == math.inf


def test_spans_of_whole_rounds_add_up_to_the_prediction() -> None:
    """DiLoCo computes for H steps and then waits while its link is in use."""
    slow = FLEET.at(2e7)
    candidate = METHODS["DiLoCo"].at(10, choose_layouts(JOB, slow)["DiLoCo"], JOB.model.num_layers)
    result = predict(JOB, slow, candidate)
    round_s = 10 * result.step_s
    timeline = spans(JOB, slow, candidate, before=10, seconds=2 * round_s)
    total = {
        doing: sum(one.end_s - one.start_s for one in timeline if one.doing == doing)
        for doing in ("computes", "sync", "exchange", "sends")
    }
    assert total["exchange"] == 0
    assert total["computes"] + total["sync"] == pytest.approx(2 * round_s, rel=1e-3)
    assert total["sync"] == pytest.approx(20 * result.terms["sync"], rel=0.02)
    sent_s = 20 * result.wan_bytes[0, 1] / slow.paths[0, 1].bytes_per_s
    assert total["sends"] == pytest.approx(sent_s, rel=0.02)
    assert [one.doing for one in timeline if one.doing != "sends"].count("computes") == 2


def test_overlapped_transfers_continue_while_clusters_compute() -> None:
    """Streaming DiLoCo keeps the link busy with little waiting."""
    candidate = METHODS["streaming DiLoCo"].at(
        30, choose_layouts(JOB, FLEET)["streaming DiLoCo"], JOB.model.num_layers
    )
    result = predict(JOB, FLEET, candidate)
    timeline = spans(JOB, FLEET, candidate, before=30, seconds=30 * result.step_s)
    sends = [one for one in timeline if one.doing == "sends"]
    assert len(sends) == pytest.approx(8, abs=1)
    waits = sum(one.end_s - one.start_s for one in timeline if one.doing == "sync")
    assert waits < 0.2 * 30 * result.step_s
    assert all(0 <= one.start_s < one.end_s <= 30 * result.step_s for one in timeline)


def test_token_dispatch_dominates_on_a_slow_link() -> None:
    name = "token dispatch (DiLoCo)"
    candidate = METHODS[name].at(30, choose_layouts(JOB, FLEET)[name], JOB.model.num_layers)
    step_s = predict(JOB, FLEET, candidate).step_s
    timeline = spans(JOB, FLEET, candidate, before=5, seconds=4 * step_s)
    waits = sum(one.end_s - one.start_s for one in timeline if one.doing == "exchange")
    assert waits > 0.8 * 4 * step_s
