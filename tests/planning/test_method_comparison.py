"""Methods side by side: what they need of the links, and how a round of them looks."""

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
    """A model of which one cluster cannot hold all experts is not copied to every cluster."""
    assert list(choose_layouts(JOB, FLEET)) == list(METHODS)
    small = replace(FLEET, sites=tuple(replace(one, memory_bytes=3.5e9) for one in FLEET.sites))
    assert list(choose_layouts(JOB, small)) == ["token dispatch (DiLoCo)", "local routing (streaming)"]


@pytest.mark.parametrize("every", [1, 2, 5, 30, 500])
def test_every_method_composes_at_every_h(every: int) -> None:
    """Streaming has fewer fragments where H has no room for eight."""
    for name, settled in choose_layouts(JOB, FLEET).items():
        candidate = METHODS[name].at(every, settled, JOB.model.num_layers)
        check(JOB, candidate)
        assert predict(JOB, FLEET, candidate).compute_utilisation > 0


def test_needed_bandwidth_gives_the_utilisation_that_was_asked_for() -> None:
    """Read off a curve of six points a decade, and predicted again: within one per cent of a step."""
    settled = choose_layouts(JOB, FLEET)
    for name in ("DiLoCo", "streaming DiLoCo"):
        candidate = METHODS[name].at(30, settled[name], JOB.model.num_layers)
        used = np.array([utilisation_at(JOB, FLEET, candidate, rate) for rate in RATES])
        assert used[0] < 0.1 < 0.9 < used[-1]
        for target in (0.5, 0.8):
            rate = required_bandwidth(RATES, used, target)
            found = predict(JOB, FLEET.at(rate), candidate)
            assert utilisation(found) == pytest.approx(target, abs=0.02), name
    assert required_bandwidth(RATES, used, 0.9999) == math.inf
    assert required_bandwidth(RATES, used, used[0] / 2) == RATES[0]


def test_utilisation_is_a_share_whatever_the_strategy() -> None:
    """Also of decoupled clusters, which go at their own pace over a link that holds them up."""
    settled = choose_layouts(JOB, FLEET)["DiLoCo"]
    for strategy in ("allreduce", "diloco", "decoupled", "parameter_server"):
        every = 1 if strategy == "allreduce" else 24
        found = predict(JOB, FLEET.at(1e7), replace(settled, strategy=strategy, every=every))
        assert found.compute_utilisation <= utilisation(found) <= 1


def test_fleet_at_another_rate_keeps_proportions() -> None:
    """The slowest path gets the rate, ways out of clusters follow."""
    uneven = replace(
        FLEET,
        paths={(0, 1): replace(FLEET.paths[0, 1], bytes_per_s=1e9), (1, 0): FLEET.paths[1, 0]},
        sites=(replace(FLEET.sites[0], egress_bytes_per_s=2e9), FLEET.sites[1]),
    )
    found = uneven.at(1e8)
    assert found.slowest_bytes_per_s == pytest.approx(1e8)
    assert found.paths[1, 0].bytes_per_s == pytest.approx(1.25e8)
    assert found.sites[0].egress_bytes_per_s == pytest.approx(2e8)
    assert found.sites[1].egress_bytes_per_s == math.inf


def test_spans_of_whole_rounds_add_up_to_the_prediction() -> None:
    """DiLoCo computes for H steps and then waits while its link is in use."""
    slow = FLEET.at(2e7)
    candidate = METHODS["DiLoCo"].at(10, choose_layouts(JOB, slow)["DiLoCo"], JOB.model.num_layers)
    found = predict(JOB, slow, candidate)
    round_s = 10 * found.step_s
    drawn = spans(JOB, slow, candidate, before=10, seconds=2 * round_s)
    total = {
        doing: sum(one.end_s - one.start_s for one in drawn if one.doing == doing)
        for doing in ("computes", "sync", "exchange", "sends")
    }
    assert total["exchange"] == 0
    assert total["computes"] + total["sync"] == pytest.approx(2 * round_s, rel=1e-3)
    assert total["sync"] == pytest.approx(20 * found.terms["sync"], rel=0.02)
    sent_s = 20 * found.wan_bytes[0, 1] / slow.paths[0, 1].bytes_per_s
    assert total["sends"] == pytest.approx(sent_s, rel=0.02)
    assert [one.doing for one in drawn if one.doing != "sends"].count("computes") == 2


def test_overlapped_transfers_go_on_while_clusters_compute() -> None:
    """Streaming DiLoCo hides them: the link is in use, and nobody waits for long."""
    candidate = METHODS["streaming DiLoCo"].at(
        30, choose_layouts(JOB, FLEET)["streaming DiLoCo"], JOB.model.num_layers
    )
    found = predict(JOB, FLEET, candidate)
    drawn = spans(JOB, FLEET, candidate, before=30, seconds=30 * found.step_s)
    sends = [one for one in drawn if one.doing == "sends"]
    assert len(sends) == pytest.approx(8, abs=1)
    waits = sum(one.end_s - one.start_s for one in drawn if one.doing == "sync")
    assert waits < 0.2 * 30 * found.step_s
    assert all(0 <= one.start_s < one.end_s <= 30 * found.step_s for one in drawn)


def test_travelling_tokens_are_waited_for() -> None:
    """Over a slow link most of the time."""
    name = "token dispatch (DiLoCo)"
    candidate = METHODS[name].at(30, choose_layouts(JOB, FLEET)[name], JOB.model.num_layers)
    step_s = predict(JOB, FLEET, candidate).step_s
    drawn = spans(JOB, FLEET, candidate, before=5, seconds=4 * step_s)
    waits = sum(one.end_s - one.start_s for one in drawn if one.doing == "exchange")
    assert waits > 0.8 * 4 * step_s
