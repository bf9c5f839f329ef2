"""Tests the predicted memory, compute, traffic and step time of `exchange: replicas`, and its place in the search."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from moe_fragment.planning import Job, plan, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.availability import rejoin_stall_s
from moe_fragment.planning.search.result import make_row
from moe_fragment.planning.search.screen import Screen
from moe_fragment.planning.simulator.traffic import traffic_of
from moe_fragment.settings.experts import MASKING_COST
from tests.planning.search.fleets import SMALL_MODEL, fleet, job, site

EXPERT = 8 * 3 * 1024 * 1024
"""Parameters of one expert in all eight layers."""
INT8 = 132 / 128
PAIR = fleet(site("a"), site("b"))
REPLICAS = Candidate(strategy="diloco", every=20, batches=(128, 128), pinned=(12, 4), exchange="replicas")
MASKED = replace(REPLICAS, exchange="local")


def frozen_experts(**changes: Any) -> Job:
    """Return a job that trains only part of the trunk."""
    return job(model=SMALL_MODEL | {"trainable": {"layers": [1000] * 8, "expert": [0] * 8}}, **changes)


@pytest.mark.parametrize(("quantization", "size"), [("none", 2), ("int8", INT8), ("int4", 0.625)])
def test_memory_and_traffic_follow_the_format(quantization: str, size: float) -> None:
    with_replicas, without = (
        predict(job(replica_quantization=quantization), PAIR, c) for c in (REPLICAS, MASKED)
    )
    for cluster, on_fullest_rank in enumerate((1, 2)):  # 4 and 12 replicas on eight ranks
        added = with_replicas.memory[cluster].states - without.memory[cluster].states
        assert added == pytest.approx(on_fullest_rank * EXPERT * size)
    for link, owned in (((0, 1), 12), ((1, 0), 4)):
        added = with_replicas.wan_bytes[link] - without.wan_bytes[link]
        assert added == pytest.approx(owned * EXPERT * size / 20, rel=1e-3)


def test_frozen_weights_are_held_but_never_sent() -> None:
    with_replicas, without = (predict(frozen_experts(), PAIR, c) for c in (REPLICAS, MASKED))
    assert with_replicas.wan_bytes == without.wan_bytes
    assert with_replicas.memory[0].replicas == EXPERT * INT8
    assert rejoin_stall_s(frozen_experts(), PAIR, REPLICAS, 1) == 0
    assert rejoin_stall_s(job(), PAIR, REPLICAS, 1) == pytest.approx(12 * EXPERT * INT8 / 1.25e9)


def test_replicas_add_an_all_to_all_and_dequantization_but_no_weight_gradients() -> None:
    with_replicas, without = (traffic_of(job(), PAIR, c) for c in (REPLICAS, MASKED))
    assert with_replicas.home_rows_s[2] / without.home_rows_s[2] == pytest.approx([12 / 16, 4 / 16])
    assert (with_replicas.home_rows_s[:2] > without.home_rows_s[:2]).all()
    assert (with_replicas.experts_s > without.experts_s).all()


@pytest.mark.parametrize("recompute", [False, True])
@pytest.mark.parametrize("exchange", ["replicas", "tokens", "weights", "local"])
def test_compute_and_waits_add_up_to_the_step_time(exchange: Any, recompute: bool) -> None:
    candidate = replace(REPLICAS, pinned=(8, 8), micro_batches=2, recompute=recompute)
    candidate = replace(candidate, exchange=exchange, expert_parallel=exchange != "replicas")
    result = predict(job(), PAIR, candidate)
    busy_s = result.compute_utilisation * result.step_s + traffic_of(job(), PAIR, candidate).optimizer_s[0]
    assert busy_s + sum(result.terms.values()) == pytest.approx(result.step_s)


def test_the_all_to_all_wait_is_averaged_over_pipeline_stages() -> None:
    candidate = replace(REPLICAS, zero=1, stages=2, micro_batches=4, recompute=False)
    traffic = traffic_of(job(), PAIR, candidate)
    calls = 4 * 4 * 2  # micro-batches, layers per stage, directions
    expected_s = (traffic.local_s + calls * traffic.experts_s).mean()
    assert predict(job(), PAIR, candidate).terms["local"] == pytest.approx(expected_s)


@pytest.mark.parametrize(
    "sync",
    [
        {},
        {"strategy": "allreduce", "every": 1},
        {"strategy": "streaming_diloco", "fragments": 4, "overlap": 1},
    ],
)
def test_a_saturated_link_sets_the_step_time(sync: dict[str, Any]) -> None:
    slow = PAIR.at(1e6)
    candidate = replace(REPLICAS, **sync)
    result = predict(job(), slow, candidate)
    assert result.step_s == pytest.approx(result.wan_bytes[0, 1] / 1e6, rel=0.03)
    assert Screen(job(), slow, candidate).step_s(candidate) == pytest.approx(result.step_s, rel=0.03)


def test_updates_hide_behind_compute_on_a_long_link() -> None:
    far = fleet(site("a"), site("b"), bytes_per_s=1.25e9, one_way_s=0.05)
    rare = predict(job(replica_refresh_every=10**6), far, REPLICAS)
    assert predict(job(), far, REPLICAS).step_s == pytest.approx(rare.step_s, rel=0.01)


def test_asynchronous_strategies_drop_updates_instead_of_waiting() -> None:
    slow = PAIR.at(2e8)
    candidate = replace(REPLICAS, strategy="decoupled", fragments=4, overlap=4)
    rare, frequent = (
        make_row(each, slow, candidate, predict(each, slow, candidate))
        for each in (job(replica_refresh_every=100), job(replica_refresh_every=1))
    )
    assert frequent.prediction.step_s == rare.prediction.step_s
    assert frequent.prediction.wan_bytes[0, 1] == pytest.approx(2e8 * frequent.prediction.step_s)
    assert frequent.penalty.unknown
    assert not rare.penalty.unknown


@pytest.mark.slow
def test_masking_a_pretrained_model_ranks_last_however_fast_it_is() -> None:
    pretrained = job(is_pretrained=True)
    result = plan(
        pretrained, PAIR.at(1e7), strategies=["streaming_diloco"], exchange=["tokens"], together=True
    )
    masks = [row.masks_pretrained for row in result.rows]
    assert masks == sorted(masks)
    assert max(result.rows, key=lambda row: row.useful_tokens_per_s).masks_pretrained
    assert not result.best.masks_pretrained
    assert any(MASKING_COST in sentence for sentence in result.advice)


@pytest.mark.slow
def test_replicas_are_chosen_if_the_experts_do_not_fit_and_the_link_is_slow() -> None:
    pretrained = job(model="Qwen3-30B-A3B", is_pretrained=True)
    assert plan(pretrained, PAIR.at(1.25e8), offload=False).best.candidate.exchange == "replicas"
    forced = plan(pretrained, PAIR.at(1.25e8), offload=False, strategies=["diloco"], exchange=["local"])
    assert forced.advice[0].startswith("Warning: this plan masks pretrained experts")
