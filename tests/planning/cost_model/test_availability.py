"""What interruptions cost: by hand, and in closed form against the simulator's clusters that fail and return."""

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

AT_ONCE = {"bytes_per_s": 1e15, "one_way_s": 0.0}
OFTEN = {"interruptions_per_hour": 0.5, "recovery_s": 600.0}


def way(strategy: str = "allreduce", **changes: Any) -> Candidate:
    """On three clusters that hold all experts."""
    given = {"batches": (84, 86, 86), "pinned": (0,) * 3, "replicated": 16, "exchange": "local"}
    return Candidate(strategy=strategy, **(given | changes))


@pytest.mark.parametrize(
    "how",
    [
        way("diloco", every=50),
        way("diloco", every=5000),
        way("streaming_diloco", every=5000, fragments=7),
        way("decoupled", every=24),
    ],
)
def test_as_simulated(how: Candidate) -> None:
    clusters = fleet(*(site(name, **OFTEN) for name in "abc"), **AT_ONCE)
    saves = job(checkpoint_every=10_000)
    step_s = predict(saves, clusters, how).step_s
    history = simulate(saves, clusters, how, rounds=6_000_000 // how.every)
    assert history.interruptions > 100
    assert history.goodput == pytest.approx(availability(saves, clusters, how, step_s), abs=0.03)


def test_everyone_stops_for_the_recovery_and_half_a_step() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=300.0), site("b"))
    assert restart_goodput(clusters, 60.0) == pytest.approx(1 / (1 + 330 / 3600))
    assert restart_goodput(clusters, 60.0, checkpoint_every=20) == pytest.approx(1 / (1 + 900 / 3600))
    assert restart_goodput(fleet(site("a"), site("b")), 60.0) == 1.0


def test_others_lose_half_a_step_and_the_notice() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=0.0), site("b"))
    both = {"batches": (4, 4), "pinned": (0, 0)}
    paused = 30 + NOTICE_S
    assert elastic_goodput(clusters, way(**both), 60.0) == pytest.approx(1 / (1 + paused / 3600))


def test_work_since_the_last_merge_is_lost_with_a_cluster() -> None:
    clusters = fleet(site("a", interruptions_per_hour=1.0, recovery_s=0.0), site("b"))
    both = {"batches": (4, 4), "pinned": (0, 0), "every": 60}
    notice = 1 / (1 + NOTICE_S / 3600)
    # Where tokens stay it comes in at a merge, and nobody else loses a step; the trunk takes no time.
    stays = elastic_goodput(clusters, way("diloco", **both), 10.0)
    assert stays == pytest.approx((0.5 + 0.5 / (1 + 600 / 3600)) * notice)
    parts = elastic_goodput(clusters, way("streaming_diloco", **both, fragments=3), 10.0)
    assert parts == pytest.approx((0.5 + 0.5 / (1 + (300 + 100) / 3600)) * notice)
    meets = elastic_goodput(clusters, way("diloco", **both | {"exchange": "tokens"}), 10.0)
    assert meets == pytest.approx((0.5 + 0.5 / (1 + 300 / 3600)) / (1 + (5 + NOTICE_S) / 3600))


def test_a_cluster_alone_waits_for_itself() -> None:
    alone = fleet(site("a", interruptions_per_hour=1.0, recovery_s=300.0))
    how = way(batches=(8,), pinned=(0,))
    saves = job(checkpoint_every=20)
    assert availability(saves, alone, how, 60.0) == pytest.approx(1 / (1 + 900 / 3600))


def test_who_returns_gets_what_others_hold() -> None:
    parameters = count(job().model)
    summed = way(pinned=(5, 5, 6), replicated=0, exchange="tokens")
    merged = way("diloco", every=9, pinned=(5, 5, 6), replicated=0, exchange="tokens")
    clusters = fleet(site("a"), site("b"), site("c"), bytes_per_s=1e9, rail_bytes_per_s=1e8, one_way_s=0.5)
    # Nobody waits where gradients are summed: it comes in half of the steps' time.
    assert catch_up_s(job(), clusters, summed, 0) == pytest.approx(parameters.trunk * 12 / 1e9 * 2)
    # Nor where trunks are merged: the global copy and its momentum come between merges.
    assert catch_up_s(job(), clusters, merged, 2) == pytest.approx(parameters.trunk * 8 / 1e9)
    assert catch_up_s(job(), clusters, way("diloco"), 2) == pytest.approx(parameters.total * 8 / 1e9)
    # They stand still while no fragment is under way: 4 of 10 steps.
    parts = way("streaming_diloco", every=10, fragments=2, overlap=3)
    assert catch_up_s(job(), clusters, parts, 2) == pytest.approx(parameters.total * 8 / 1e9 / 0.4)
    assert [rejoin_stall_s(job(), clusters, how, 0) for how in (summed, merged)] == [0, 0]
    # Clusters that push sum their newest copies when one is lost, if two are left, and when it returns.
    pushed, copy_s = way("decoupled"), parameters.total * 4 / 1e9
    assert rejoin_stall_s(job(), clusters, pushed, 0) == pytest.approx(
        2 * (0.5 + copy_s / 2) + 2 * (0.5 + copy_s / 3)
    )
    pair = fleet(site("a"), site("b"), bytes_per_s=1e9, one_way_s=0.5)
    assert rejoin_stall_s(job(), pair, pushed, 0) == pytest.approx(2 * (0.5 + copy_s / 2))
    assert catch_up_s(job(), clusters, pushed, 0) == 0
    assert rejoin_stall_s(job(), fleet(site("a")), way(), 0) == 0


@pytest.mark.parametrize(("least", "tokens"), [(1, 2 / 3), (2, 2 / 3), (3, 0.0)])
def test_a_record_is_replayed(least: int, tokens: float) -> None:
    """Half of the time one of three equal clusters is away; overlapping absences are one."""
    clusters, how = (
        fleet(*(site(name) for name in "abc"), **AT_ONCE),
        way(batches=(80,) * 3),
    )
    step_s = predict(job(batch=240), clusters, how).step_s
    absences = [
        Absence(site=1, from_s=0.0, until_s=3000 * step_s),
        Absence(site=1, from_s=2000 * step_s, until_s=5000 * step_s),
    ]
    found = replay(job(batch=240), clusters, how, absences, seconds=10_000 * step_s, min_clusters=least)
    assert found.seconds == pytest.approx(10_000 * step_s)
    assert found.goodput == pytest.approx((1 + tokens) / 2, abs=0.01)


def test_who_stops_goes_back_to_the_last_checkpoint() -> None:
    saves, how = job(batch=240, checkpoint_every=100), way(batches=(80,) * 3)
    clusters = fleet(*(site(name) for name in "abc"), **AT_ONCE)
    step_s = predict(saves, clusters, how).step_s
    lost = Absence(site=1, from_s=190.5 * step_s, until_s=200 * step_s)
    found = replay(saves, clusters, how, [lost], seconds=250.1 * step_s, min_clusters=3)
    assert found.tokens == (100 + 50) * 240 * 2048


def test_endless_repetition_is_refused() -> None:
    clusters = fleet(site("a", interruptions_per_hour=60.0, recovery_s=1.0))
    how = way(batches=(256,), pinned=(0,))
    with pytest.raises(FieldError, match="interruptions"):
        simulate(job(checkpoint_every=10**6), clusters, how, rounds=10**6)


def test_what_a_lost_cluster_had_not_merged_does_not_count() -> None:
    clusters = fleet(site("a"), site("b"), **AT_ONCE)
    how = way("diloco", every=100, batches=(80, 80), pinned=(0, 0))
    step_s = predict(job(batch=160), clusters, how).step_s
    lost = Absence(site=0, from_s=190.5 * step_s, until_s=1e9)
    found = replay(job(batch=160), clusters, how, [lost], seconds=190.6 * step_s)
    assert found.tokens == (100 + 190) * 80 * 2048


def test_experts_of_who_lacks_the_trunk_serve() -> None:
    """Until the next merge the other one's steps take as long as before, though it reads nothing."""
    clusters = fleet(site("a"), site("b"), bytes_per_s=1e8)
    how = way("diloco", every=100, batches=(128, 128), pinned=(8, 8), replicated=0, exchange="tokens")
    step_s = predict(job(), clusters, how).step_s
    lost = Absence(site=1, from_s=0.5 * step_s, until_s=0.5 * step_s)
    found = replay(job(), clusters, how, [lost], seconds=90 * step_s)
    assert found.tokens / 128 / 2048 == pytest.approx(89, abs=2)
