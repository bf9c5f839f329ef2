"""Tests the search on fleets with a known best plan, and its input validation."""

from __future__ import annotations

import json
import math
from dataclasses import replace
from pathlib import Path as File
from typing import Any

import pytest

from moe_fragment.planning import Plan, plan
from moe_fragment.planning.cost_model.parameters import training_flops_per_token
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.search.advice import dispatches_tokens, summarize
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.recipe_writer import write_recipe
from moe_fragment.planning.search.render import as_json
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.search.search import Search, with_stage_rails
from moe_fragment.planning.search.strategies import PLANNED
from moe_fragment.planning.simulator import predict
from moe_fragment.schema import FieldError
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Topology
from tests.planning.search.fleets import fleet, fleet_with_straggler, job, site

LARGE = {  # 42 billion parameters: two clusters of eight hold it, one does not
    "hidden_size": 4096,
    "num_layers": 20,
    "num_heads": 32,
    "num_kv_heads": 8,
    "vocab_size": 32000,
    "num_experts": 80,
    "top_k": 2,
    "moe_intermediate_size": 2048,
}


@pytest.fixture(scope="module")
def ordinary() -> Plan:
    return plan(job(tokens=1e9), fleet(site("a"), site("b", ranks=4)))


def test_plans_are_self_consistent(ordinary: Plan) -> None:
    assert len(ordinary.rows) > 10
    for row in ordinary.rows:
        c = row.candidate
        assert row.prediction.step_s > 0
        assert 0 < row.prediction.compute_utilisation <= 1
        assert len(c.batches) == len(row.clusters) == len(row.fleet.sites)
        assert sum(c.batches) == 256
        assert sum(c.pinned) + c.replicated == 16
        assert row.usd_per_billion_tokens is not None
        assert row.goodput in (row.goodput_apart, row.goodput_stopped)
        assert 0 < row.goodput <= 1
        assert row.min_clusters in (1, len(row.clusters))


def test_every_choice_of_clusters_is_priced() -> None:
    """Two clusters have the same hourly price; a third is slow but nearly free."""
    slow = site("c", flops=4e13, usd_per_hour=0.01)
    result = plan(job(tokens=1e9), fleet(site("a"), site("b", flops=2e14), slow))
    choices = {row.clusters: row for row in result.choices}
    assert {("a",), ("b",), ("c",), ("a", "b")} <= set(choices)
    cheapest = min(result.choices, key=lambda row: row.usd_per_billion_useful_tokens or 0.0)
    assert cheapest.clusters == ("c",)
    assert any(message.startswith("Cheapest for the same loss: c ") for message in result.advice)
    for row, choice in zip(result.choices, as_json(result)["choices"], strict=True):
        assert choice["target_s"] == pytest.approx(1e9 / row.useful_tokens_per_s)
        hours = choice["target_s"] / 3600
        assert row.usd_per_hour is not None
        assert choice["target_usd"] == pytest.approx(hours * row.usd_per_hour)


@pytest.mark.slow
def test_free_plans_are_ranked_by_speed() -> None:
    free = fleet(site("a", usd_per_hour=0), site("b", usd_per_hour=0))
    result = plan(job(tokens=1e10), free, objective="cheapest")
    assert result.best.clusters == plan(job(tokens=1e10), free).best.clusters == ("a", "b")


@pytest.mark.parametrize("others", [2, 3])
def test_a_good_pair_is_found_among_bad_neighbours(others: int) -> None:
    """The pair is found even if dropping any single cluster does not help."""
    names = ("a", "b", *(f"far-{index}" for index in range(others)))
    far = Path(bytes_per_s=1e4, one_way_s=0.1)
    near = Path(bytes_per_s=1e10, one_way_s=0.001)
    whole = fleet(*map(site, names))
    paths = {pair: near if set(pair) == {0, 1} else far for pair in whole.paths}
    assert plan(job(tokens=1e9), replace(whole, paths=paths)).best.clusters == ("a", "b")


def test_measured_steps_and_rates_are_compared_in_one_unit() -> None:
    """A cluster with a measured step time matches its twin with the equivalent FLOP/s."""
    job_ = job(tokens=1e9)
    per_token = 4 / 3 * training_flops_per_token(job_.model, job_.sequence_length)
    measured = site("b", step_s_per_token=per_token / 4e14)
    result = plan(job_, fleet(site("a"), measured), exchange=["tokens"], together=True)
    assert all(row.candidate.pinned[0] == row.candidate.pinned[1] for row in result.rows)
    assert all(row.candidate.batches[0] == pytest.approx(128, abs=8) for row in result.rows)


def test_rows_are_ranked(ordinary: Plan) -> None:
    paces = [row.useful_tokens_per_s for row in ordinary.rows if not row.too_full]
    assert paces == sorted(paces, reverse=True)


@pytest.mark.slow
def test_baselines_are_included(ordinary: Plan) -> None:
    """The baselines are synchronous data parallelism, a pipeline, each exchange mode and a single cluster."""
    kinds = {(row.candidate.strategy, row.candidate.exchange) for row in ordinary.rows}
    assert ("allreduce", "local") in kinds
    assert "pipeline" in {strategy for strategy, _ in kinds}
    assert {"tokens", "weights", "replicas", "local"} == {exchange for _, exchange in kinds}
    assert any(len(row.clusters) == 1 for row in ordinary.rows)
    assert not any(row.obstacles for row in ordinary.rows)
    assert not ordinary.launch_warnings


@pytest.mark.slow
def test_search_is_deterministic(ordinary: Plan) -> None:
    again = plan(job(tokens=1e9), fleet(site("a"), site("b", ranks=4)))
    assert [row.candidate for row in again.rows] == [row.candidate for row in ordinary.rows]
    assert again.advice == ordinary.advice


def test_faster_clusters_get_more_sequences() -> None:
    result = plan(job(), fleet(site("a"), site("b", flops=1.3e14)), together=True, exchange=["local"])
    batches = result.best.candidate.batches
    assert batches[0] > 2 * batches[1]
    assert sum(batches) == 256


@pytest.mark.parametrize("speed", [0.02, 0.1, 0.5])
@pytest.mark.parametrize("rate", [1e6, 1e9, 1e11])
def test_another_cluster_never_makes_the_plan_slower(speed: float, rate: float) -> None:
    two = fleet(site("a"), site("b"), bytes_per_s=rate)
    three = fleet(site("a"), site("b"), site("old", flops=speed * 4e14, ranks=4), bytes_per_s=rate)
    before, after = plan(job(), replace(two, rails=4)), plan(job(), three)
    assert after.best.useful_tokens_per_s >= 0.999 * before.best.useful_tokens_per_s
    if "old" not in after.best.clusters:
        assert any("Leave out old" in message for message in after.advice)
    assert not any(" 0% slower" in message for message in after.advice)


@pytest.mark.parametrize("seed", range(2))
def test_an_old_cluster_never_slows_a_large_fleet(seed: int) -> None:
    """This holds even though large fleets are not searched exhaustively."""
    whole = fleet_with_straggler(seed)
    before, after = (
        plan(job(batch=64), each) for each in (whole.only(tuple(range(len(whole.sites) - 1))), whole)
    )
    assert after.best.useful_tokens_per_s >= 0.999 * before.best.useful_tokens_per_s


def test_an_old_cluster_on_a_bad_link_is_left_out() -> None:
    result = plan(job(), fleet(site("a"), site("old", flops=4e12, ranks=1), bytes_per_s=1e5))
    assert result.best.clusters == ("a",)
    assert any(message.startswith("Leave out old") for message in result.advice)


def test_tokens_are_not_sent_across_a_slow_link(ordinary: Plan) -> None:
    assert not dispatches_tokens(ordinary.best)
    assert ordinary.advice[0].startswith("Do not send tokens between clusters")


def test_tokens_are_sent_where_the_model_is_too_large_and_the_link_is_not_slow() -> None:
    near = fleet(site("a"), site("b"), bytes_per_s=4e11, one_way_s=1e-5)
    large = job(model=LARGE, sequence_length=4096)
    assert plan(large, near).best_launchable.candidate.strategy == "pipeline"  # type: ignore[union-attr]
    result = plan(large, near, strategies=[name for name in PLANNED if name != "pipeline"])  # type: ignore[misc]
    assert dispatches_tokens(result.best)
    assert result.advice[0].startswith("Send tokens to their experts: ")
    assert all(len(row.clusters) == 2 for row in result.rows if not row.too_full)


@pytest.mark.slow
def test_cheapest_excludes_the_expensive_cluster() -> None:
    clusters = fleet(site("cheap"), site("costly", usd_per_hour=50.0), bytes_per_s=1e10)
    assert plan(job(), clusters).best.clusters == ("cheap", "costly")
    assert plan(job(), clusters, objective="cheapest").best.clusters == ("cheap",)


@pytest.mark.slow
def test_egress_cost_is_included() -> None:
    free = plan(job(), fleet(site("a"), site("b")), together=True)
    priced = plan(job(), fleet(site("a"), site("b"), usd_per_gb=0.09), together=True)
    same = {(row.name, row.placement): row for row in free.rows}
    row = next(
        row for row in priced.rows if row.name.startswith("synchronous") and (row.name, row.placement) in same
    )
    sent = sum(row.prediction.wan_bytes.values())
    extra = row.usd_per_billion_tokens - same[row.name, row.placement].usd_per_billion_tokens  # type: ignore[operator]
    assert extra == pytest.approx(sent / row.tokens_per_step * 0.09, rel=0.02)


def test_clusters_that_are_often_lost_are_left_out() -> None:
    gone = site("gone", interruptions_per_hour=6.0, recovery_s=900.0)
    result = plan(job(), fleet(site("a"), site("b"), gone, bytes_per_s=1e11))
    assert "gone" not in result.best.clusters


@pytest.mark.slow
def test_filters_restrict_the_search() -> None:
    result = plan(
        job(), fleet(site("a"), site("b")), strategies=["diloco"], exchange=["tokens"], together=True
    )
    assert {(row.candidate.strategy, row.candidate.exchange) for row in result.rows} == {("diloco", "tokens")}
    launched = plan(job(), fleet(site("a"), site("b")), launchable=True)
    assert not any(row.obstacles for row in launched.rows)


@pytest.mark.slow
def test_exchange_interval_is_written(tmp_path: File) -> None:
    result = plan(
        job(), fleet(site("a"), site("b")), strategies=["allreduce"], exchange=["tokens"], together=True
    )
    row = next(row for row in result.rows if row.candidate.exchange_every > 1)
    assert not row.obstacles
    clusters = [{"name": name, "processes": 8, "accelerator": "h100"} for name in row.clusters]
    links = [{"between": ["a", "b"], "bandwidth": "8 Gbit/s", "rtt": "40 ms"}]
    written = write_recipe(
        row, Topology.from_dict({"clusters": clusters, "links": links}), tmp_path / "new.yaml"
    )
    assert Recipe.load(written).experts.exchange_every == row.candidate.exchange_every


@pytest.mark.slow
def test_unsupported_accelerators_are_not_launchable() -> None:
    clusters = fleet(site("a"), site("b"), site("pod", accelerator="TPU-v5p", is_launched=False))
    marked = plan(job(), clusters, together=True)
    assert marked.best_launchable is None
    assert all("TPU-v5p" in row.obstacles for row in marked.rows)
    warning = "Plans with TPU-v5p are predictions only: launch cannot run them"
    assert json.dumps(as_json(marked)).count(warning) == 1
    result = plan(job(), clusters, launchable=True)
    assert not any("pod" in row.clusters for row in result.rows)
    assert "Leave out pod: launch cannot use TPU-v5p" in result.advice
    with pytest.raises(FieldError, match=r"clusters\.pod\.accelerator: launch cannot use TPU-v5p"):
        plan(job(), clusters, launchable=True, together=True)


@pytest.mark.slow
def test_short_runs_limit_the_sync_interval() -> None:
    result = plan(job(tokens=256 * 2048 * 50), fleet(site("a"), site("b")), together=True)
    assert max(row.candidate.every for row in result.rows) <= 12


@pytest.mark.slow
def test_out_of_memory_plans_rank_last() -> None:
    tight = fleet(site("a", host_memory_bytes=2e9), site("b", host_memory_bytes=2e9))
    result = plan(job(model=LARGE, sequence_length=4096), tight)
    full = [bool(row.too_full) for row in result.rows]
    assert full == sorted(full)
    assert any(full)
    assert "of host memory" in summarize(result.rows[-1])


def test_screening_is_near_the_simulation() -> None:
    clusters = fleet(site("a"), site("b", flops=2e14), bytes_per_s=5e9)
    search = Search(job(), clusters, "fastest", lambda candidate: True)
    tried = 0
    for start in search.placements(clusters):
        if start.exchange == "weights" or start.exchange_every > 1:
            continue
        for layout in Layouts(job()).best(clusters, start):
            lanes = with_stage_rails(clusters, layout)
            coarse = Screen(job(), lanes, layout).step_s(layout)
            assert coarse == pytest.approx(predict(job(), lanes, layout).step_s, rel=0.35)
            tried += 1
    assert tried >= 3


def changed(**changes: Any) -> Fleet:
    return fleet(site("a"), site("b", **changes))


@pytest.mark.parametrize(
    ("clusters", "field"),
    [
        (Fleet(sites=(), paths={}), "clusters"),
        (fleet(site("a"), site("b"), bytes_per_s=0.0), r"links\.a-b\.bytes_per_s"),
        (fleet(site("a"), site("b"), bytes_per_s=math.nan), r"links\.a-b\.bytes_per_s"),
        (fleet(site("a"), site("b"), one_way_s=-1.0), r"links\.a-b\.one_way_s"),
        (fleet(site("a"), site("b"), usd_per_gb=-0.1), r"links\.a-b\.usd_per_gb"),
        (changed(usd_per_hour=-1.0), r"clusters\.b\.usd_per_hour"),
        (changed(flops=0.0), r"clusters\.b\.flops"),
        (changed(flops=math.nan), r"clusters\.b\.flops"),
        (changed(interruptions_per_hour=math.nan), r"clusters\.b\.interruptions_per_hour"),
        (changed(recovery_s=math.inf), r"clusters\.b\.recovery_s"),
        (changed(memory_bytes=-1.0), r"clusters\.b\.memory_bytes"),
        (changed(egress_bytes_per_s=0.0), r"clusters\.b\.egress_bytes_per_s"),
    ],
)
@pytest.mark.slow
def test_invalid_fleets_are_rejected(clusters: Fleet, field: str) -> None:
    with pytest.raises(FieldError, match=f"^{field}: expected"):
        plan(job(), clusters)


@pytest.mark.slow
def test_out_of_memory_error_reports_the_requirement() -> None:
    small = Site(**(vars(site("a")) | {"memory_bytes": 1e9}))
    with pytest.raises(
        FieldError, match=r"model: 0\.\d+ billion parameters do not fit: at best a rank of a needs .* GB"
    ):
        plan(job(), fleet(small, replace(small, name="b")))


def test_a_batch_smaller_than_the_fleet_is_refused() -> None:
    with pytest.raises(FieldError, match="batch: expected at least one sequence per cluster .2 in total."):
        plan(job(batch=1), fleet(site("a"), site("b")))


def test_cheapest_needs_prices() -> None:
    with pytest.raises(FieldError, match=r"clusters\.b\.usd_per_hour: required"):
        plan(job(), changed(usd_per_hour=None), objective="cheapest")


def test_unknown_objective_is_refused() -> None:
    with pytest.raises(FieldError, match="objective: expected fastest or cheapest"):
        plan(job(), fleet(site("a"), site("b")), objective="best")  # type: ignore[arg-type]


@pytest.mark.slow
def test_incompatible_filters_are_rejected() -> None:
    with pytest.raises(FieldError, match="strategies and exchange modes are incompatible"):
        plan(job(), fleet(site("a"), site("b")), strategies=["decoupled"], exchange=["tokens"], together=True)


@pytest.mark.slow
def test_restart_is_preferred_if_catch_up_is_slow(tmp_path: File) -> None:
    """The unreliable cluster would spend an hour catching up after each failure."""
    often = fleet(site("a"), site("b", interruptions_per_hour=0.5), bytes_per_s=2.5e5)
    best = plan(
        job(tokens=1e12), often, strategies=["streaming_diloco"], exchange=["local"], together=True
    ).best
    assert best.goodput == best.goodput_stopped > best.goodput_apart
    assert best.min_clusters == 2
    clusters = [{"name": name, "processes": 8, "accelerator": "h100"} for name in best.clusters]
    links = [{"between": ["a", "b"], "bandwidth": "2 Mbit/s", "rtt": "40 ms"}]
    topology = Topology.from_dict({"clusters": clusters, "links": links})
    assert Recipe.load(write_recipe(best, topology, tmp_path / "new.yaml")).least_clusters == 2
    steady = plan(
        job(tokens=1e12),
        fleet(site("a"), site("b")),
        strategies=["diloco"],
        exchange=["local"],
        together=True,
    )
    assert steady.best.min_clusters == 1
