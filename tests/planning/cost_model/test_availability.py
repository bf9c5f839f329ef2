"""Tests the goodput formulas against derived values and the failure simulator."""

from __future__ import annotations

from typing import Any

import pytest

from moe_fragment.planning import Absence, predict, replay, simulate
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import (
    NOTICE_S,
    availability,
    catch_up_s,
    elastic_goodput,
    rejoin_stall_s,
    restart_goodput,
)
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.schema import FieldError
from tests.planning.search.fleets import fleet, job, site

INSTANT_LINK = {"bytes_per_s": 1e15, "one_way_s": 0.0}
UNRELIABLE = {"interruptions_per_hour": 0.5, "recovery_s": 600.0}


def make_candidate(strategy: str = "allreduce", **changes: Any) -> Candidate:
    """Return a candidate for three clusters with fully replicated experts."""
    given = {"batches": (84, 86, 86), "pinned": (0,) * 3, "replicated": 16, "exchange": "local"}
    return Candidate(strategy=strategy, **(given | changes))


@pytest.mark.parametrize(
    "how",
    [
        make_candidate("diloco", every=50),
        make_candidate("diloco", every=5000),
        make_candidate("streaming_diloco", every=5000, fragments=7),
        make_candidate("decoupled", every=24),
    ],
)
def test_formula_matches_simulation(how: Candidate) -> None:
    clusters = fleet(*(site(name, **UNRELIABLE) for name in "abc"), **INSTANT_LINK)
    saves = job(checkpoint_every=10_000)
    step_s = predict(saves, clusters, how).step_s
    history = simulate(saves, clusters, how, rounds=6_000_000 // how.every)
    assert history.interruptions > 100
    assert history.goodput == pytest.approx(availability(saves, clusters, how, step_s), abs=0.03)


def test_restart_costs_recovery_and_half_a_checkpoint_interval() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=300.0), site("b"))
    assert restart_goodput(clusters, 60.0) == pytest.approx(1 / (1 + 330 / 3600))
    assert restart_goodput(clusters, 60.0, checkpoint_every=20) == pytest.approx(1 / (1 + 900 / 3600))
    assert restart_goodput(fleet(site("a"), site("b")), 60.0) == 1.0


def test_survivors_lose_half_a_step_and_the_grace_period() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=0.0), site("b"))
    both = {"batches": (4, 4), "pinned": (0, 0)}
    paused = 30 + NOTICE_S
    assert elastic_goodput(clusters, make_candidate(**both), 60.0) == pytest.approx(1 / (1 + paused / 3600))


def test_local_steps_since_the_last_outer_step_are_lost() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=0.0), site("b"))
    both = {"batches": (4, 4), "pinned": (0, 0), "every": 60}
    notice = 1 / (1 + NOTICE_S / 3600)
    # With local routing, the cluster rejoins at an outer step and survivors lose no step. Catch-up is free here.
    stays = elastic_goodput(clusters, make_candidate("diloco", **both), 10.0)
    assert stays == pytest.approx((0.5 + 0.5 / (1 + 600 / 3600)) * notice)
    parts = elastic_goodput(clusters, make_candidate("streaming_diloco", **both, fragments=3), 10.0)
    assert parts == pytest.approx((0.5 + 0.5 / (1 + (300 + 100) / 3600)) * notice)
    meets = elastic_goodput(clusters, make_candidate("diloco", **both | {"exchange": "tokens"}), 10.0)
    assert meets == pytest.approx((0.5 + 0.5 / (1 + 300 / 3600)) / (1 + (5 + NOTICE_S) / 3600))


def test_single_cluster_restarts() -> None:
    alone = fleet(site("a", interruptions_per_hour=1.0, recovery_s=300.0))
    config = make_candidate(batches=(8,), pinned=(0,))
    saves = job(checkpoint_every=20)
    assert availability(saves, alone, config, 60.0) == pytest.approx(1 / (1 + 900 / 3600))


def test_catch_up_and_stall_times() -> None:
    parameters = count(job().model)
    summed = make_candidate(pinned=(5, 5, 6), replicated=0, exchange="tokens")
    merged = make_candidate("diloco", every=9, pinned=(5, 5, 6), replicated=0, exchange="tokens")
    clusters = fleet(site("a"), site("b"), site("c"), bytes_per_s=1e9, rail_bytes_per_s=1e8, one_way_s=0.5)
    # Under all-reduce, catch-up uses half of each step.
    assert catch_up_s(job(), clusters, summed, 0) == pytest.approx(parameters.trunk * 12 / 1e9 * 2)
    # With outer steps, the global weights and momentum are sent between syncs.
    assert catch_up_s(job(), clusters, merged, 2) == pytest.approx(parameters.trunk * 8 / 1e9)
    assert catch_up_s(job(), clusters, make_candidate("diloco"), 2) == pytest.approx(
        parameters.total * 8 / 1e9
    )
    # The state is stable only while no fragment is in flight: 4 of 10 steps.
    parts = make_candidate("streaming_diloco", every=10, fragments=2, overlap=3)
    assert catch_up_s(job(), clusters, parts, 2) == pytest.approx(parameters.total * 8 / 1e9 / 0.4)
    assert [rejoin_stall_s(job(), clusters, config, 0) for config in (summed, merged)] == [0, 0]
    # Asynchronous clusters all-reduce their weights after a failure (if two remain) and after the rejoin.
    pushed, copy_s = make_candidate("decoupled"), parameters.total * 4 / 1e9
    assert rejoin_stall_s(job(), clusters, pushed, 0) == pytest.approx(
        2 * (0.5 + copy_s / 2) + 2 * (0.5 + copy_s / 3)
    )
    pair = fleet(site("a"), site("b"), bytes_per_s=1e9, one_way_s=0.5)
    assert rejoin_stall_s(job(), pair, pushed, 0) == pytest.approx(2 * (0.5 + copy_s / 2))
    assert catch_up_s(job(), clusters, pushed, 0) == 0
    assert rejoin_stall_s(job(), fleet(site("a")), make_candidate(), 0) == 0


@pytest.mark.parametrize(("least", "tokens"), [(1, 2 / 3), (2, 2 / 3), (3, 0.0)])
def test_outage_trace_is_replayed(least: int, tokens: float) -> None:
    """One of three equal clusters is down half of the time, in two overlapping outages."""
    # With slower hosts, two clusters would sync faster than three.
    clusters = fleet(*(site(name, host_speed=1e3) for name in "abc"), **INSTANT_LINK)
    config = make_candidate(batches=(80,) * 3)
    step_s = predict(job(batch=240), clusters, config).step_s
    absences = [
        Absence(site=1, from_s=0.0, until_s=3000 * step_s),
        Absence(site=1, from_s=2000 * step_s, until_s=5000 * step_s),
    ]
    result = replay(job(batch=240), clusters, config, absences, seconds=10_000 * step_s, min_clusters=least)
    assert result.seconds == pytest.approx(10_000 * step_s)
    assert result.goodput == pytest.approx((1 + tokens) / 2, abs=0.01)


def test_stopped_fleet_rolls_back_to_the_last_checkpoint() -> None:
    saves, config = job(batch=240, checkpoint_every=100), make_candidate(batches=(80,) * 3)
    clusters = fleet(*(site(name) for name in "abc"), **INSTANT_LINK)
    step_s = predict(saves, clusters, config).step_s
    lost = Absence(site=1, from_s=190.5 * step_s, until_s=200 * step_s)
    result = replay(saves, clusters, config, [lost], seconds=250.1 * step_s, min_clusters=3)
    assert result.tokens == (100 + 50) * 240 * 2048


def test_endless_repetition_is_refused() -> None:
    clusters = fleet(site("a", interruptions_per_hour=60.0, recovery_s=1.0))
    config = make_candidate(batches=(256,), pinned=(0,))
    with pytest.raises(FieldError, match="interruptions"):
        simulate(job(checkpoint_every=10**6), clusters, config, rounds=10**6)


def test_unsynced_tokens_of_a_lost_cluster_are_discarded() -> None:
    clusters = fleet(site("a"), site("b"), **INSTANT_LINK)
    config = make_candidate("diloco", every=100, batches=(80, 80), pinned=(0, 0))
    step_s = predict(job(batch=160), clusters, config).step_s
    lost = Absence(site=0, from_s=190.5 * step_s, until_s=1e9)
    result = replay(job(batch=160), clusters, config, [lost], seconds=190.6 * step_s)
    assert result.tokens == (100 + 190) * 80 * 2048


def test_cluster_serves_experts_during_catch_up() -> None:
    """The survivor's step time is unchanged, although the rejoining cluster consumes no data."""
    clusters = fleet(site("a"), site("b"), bytes_per_s=1e8)
    config = make_candidate(
        "diloco", every=100, batches=(128, 128), pinned=(8, 8), replicated=0, exchange="tokens"
    )
    step_s = predict(job(), clusters, config).step_s
    lost = Absence(site=1, from_s=0.5 * step_s, until_s=0.5 * step_s)
    result = replay(job(), clusters, config, [lost], seconds=90 * step_s)
    assert result.tokens / 128 / 2048 == pytest.approx(89, abs=2)
