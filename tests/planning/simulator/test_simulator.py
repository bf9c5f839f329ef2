"""Tests the simulator against closed forms, with and without caching, and on invalid candidates."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.cost_model.throughput import bubble_fraction
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator import Prediction, failures, predict, simulate
from moe_fragment.planning.simulator.links import FRAME_BYTES, Links
from moe_fragment.planning.simulator.passes import schedule_1f1b
from moe_fragment.planning.simulator.step import Simulator
from moe_fragment.planning.simulator.sync_work import (
    AVERAGE_S,
    DECODE_S,
    ENCODE_S,
    OUTER_STEP_S,
    PUSH_S,
    SENT_BYTE_S,
    STAGED_BYTE_S,
    SUM_S,
    work_s,
)
from moe_fragment.schema import FieldError

SHAPE = {
    "hidden_size": 256,
    "num_layers": 4,
    "num_heads": 4,
    "num_kv_heads": 4,
    "vocab_size": 1024,
    "num_experts": 8,
    "top_k": 2,
    "moe_intermediate_size": 256,
}
JOB = Job(model=SHAPE, sequence_length=128, batch=8, dtype="fp32", activation_checkpointing=False)


def fleet_of(
    count: int = 2, *, ranks: int = 1, one_way_s: float = 0.01, rate: float = 1e7, **site: float
) -> Fleet:
    sites = [
        Site(name=f"c{i}", ranks=ranks, accelerator="x", flops=1e11, flops_source="a test", **site)
        for i in range(count)
    ]
    path = Path(bytes_per_s=rate, one_way_s=one_way_s)
    paths = {(i, j): path for i in range(count) for j in range(count) if i != j}
    return Fleet(sites=tuple(sites), paths=paths)


def candidate(count: int = 2, **changes: object) -> Candidate:
    even = {
        "strategy": "allreduce",
        "batches": (8 // count,) * count,
        "pinned": (8 // count,) * count,
        "zero": 1,
        "row_codec": "fp32",
    }
    return Candidate(**(even | changes))  # type: ignore[arg-type]


def test_step_of_one_cluster_is_its_compute() -> None:
    times = layer_times(JOB, fleet_of(1).sites[0], tokens=8 * 128)
    result = predict(JOB, fleet_of(1), candidate(1))
    assert result.step_s == pytest.approx(times.stage_s(dense=0, sparse=4, rows=8 * 128 * 2, ends=True))
    assert result.compute_utilisation == pytest.approx(1.0)
    assert not result.wan_bytes


@pytest.mark.parametrize(("stages", "micro_batches"), [(2, 1), (2, 8), (4, 4)])
def test_bubble_of_equal_stages(stages: int, micro_batches: int) -> None:
    job = JOB.model_copy(update={"model": JOB.model.model_copy(update={"vocab_size": 1})})
    fleet = fleet_of(1, ranks=stages)
    result = predict(job, fleet, candidate(1, stages=stages, micro_batches=micro_batches))
    assert 1 - result.compute_utilisation == pytest.approx(bubble_fraction(stages, micro_batches), abs=0.002)


def test_schedule_runs_forward_before_backward() -> None:
    for stage in range(3):
        steps = schedule_1f1b(stage, 3, 5)
        assert sorted(steps) == sorted((way, m) for way in "FB" for m in range(5))
        for m in range(5):
            assert steps.index(("F", m)) < steps.index(("B", m))  # type: ignore[arg-type]


def test_delays_of_a_token_step_add_up() -> None:
    """Only latency remains: four exchanges per layer, two for the all-reduce and one for the commit vote."""
    fleet = fleet_of(one_way_s=0.01, rate=1e15)
    fleet = replace(fleet, sites=tuple(replace(site, flops=1e30) for site in fleet.sites))
    gateway = count(JOB.model).trunk * (SUM_S + 4 * SENT_BYTE_S)
    assert predict(JOB, fleet, candidate()).step_s == pytest.approx(0.01 * (4 * 4 + 2 + 1) + gateway)
    recomputed = JOB.model_copy(update={"activation_checkpointing": True})
    assert predict(recomputed, fleet, candidate()).step_s == pytest.approx(0.01 * (4 * 4 + 2 + 1) + gateway)


def test_bytes_of_a_token_step() -> None:
    tokens = 4 * 128
    chance = 1 - math.comb(4, 2) / math.comb(8, 2)
    row = 256 * 4
    layer = tokens * chance * ((row + 2 * 2 + 2 * 4) + row + row + (row + 2 * 4)) + 4 * FRAME_BYTES
    trunk = 4 * count(JOB.model).trunk + 2 * FRAME_BYTES
    result = predict(JOB, fleet_of(), candidate())
    assert result.wan_bytes[0, 1] == pytest.approx(4 * layer + trunk + 40 + FRAME_BYTES)
    assert result.wan_bytes[1, 0] == pytest.approx(result.wan_bytes[0, 1])


def test_sync_cost_is_amortized_over_the_interval() -> None:
    every = predict(JOB, fleet_of(), candidate(strategy="diloco", every=10, exchange="local"))
    never = predict(JOB, fleet_of(), candidate(strategy="diloco", every=1000, exchange="local"))
    trunk = 4 * count(JOB.model).trunk
    sync = trunk / 1e7 + 0.01 * (1 + 2 + 1) + trunk / 4 * (OUTER_STEP_S + AVERAGE_S)
    assert every.step_s - never.step_s == pytest.approx(sync * (1 / 10 - 1 / 1000), rel=0.01)
    assert every.wan_bytes[0, 1] == pytest.approx(100 * never.wan_bytes[0, 1])


def test_gateways_share_the_sync_compute() -> None:
    size, fleet = 4e9, fleet_of()
    exact = work_s(candidate(), size, fleet)
    assert exact == pytest.approx([1e9 * SUM_S] * 2)
    assert work_s(candidate(), size, replace(fleet, rails=8)) == pytest.approx(exact / 8)
    quick = replace(fleet, sites=(fleet.sites[0], replace(fleet.sites[1], host_speed=4.0)))
    assert work_s(candidate(), size, quick) == pytest.approx([exact[0], exact[1] / 4])
    for clusters in (2, 4):
        encoded = work_s(candidate(strategy="diloco", codec="int8"), size, fleet_of(clusters))
        assert encoded == pytest.approx(
            [1e9 * (OUTER_STEP_S + AVERAGE_S + ENCODE_S + clusters * DECODE_S)] * clusters
        )


def test_all_ranks_share_codecs_and_outer_steps() -> None:
    one, eight = fleet_of(), replace(fleet_of(ranks=8), rails=1)
    plan = candidate(strategy="diloco", codec="int8")
    assert work_s(plan, 4e9, eight) == pytest.approx(work_s(plan, 4e9, one) / 8)
    gradients = candidate(codec="int8")
    moving_s = 1e9 * 2 * STAGED_BYTE_S  # by the only gateway
    assert work_s(gradients, 4e9, eight) - moving_s == pytest.approx(
        (work_s(gradients, 4e9, one) - moving_s) / 8
    )
    exact = work_s(candidate(strategy="diloco"), 4e9, eight)
    assert exact == pytest.approx([1e9 * (AVERAGE_S + OUTER_STEP_S / 8)] * 2)
    pushed = work_s(candidate(strategy="decoupled", codec="int8"), 4e9, eight)  # the replies are uncompressed
    assert pushed == pytest.approx([1e9 * (AVERAGE_S + (PUSH_S + ENCODE_S + DECODE_S) / 8)] * 2)


def test_sockets_limit_a_gradient_sum_only_on_fast_links() -> None:
    slow = work_s(candidate(), 4e9, fleet_of(rate=1e8))
    fast = work_s(candidate(), 4e9, fleet_of(rate=1e15))
    assert fast - slow == pytest.approx([4e9 * SENT_BYTE_S] * 2, rel=1e-3)


@pytest.mark.parametrize("strategy", ["allreduce", "diloco"])
def test_accelerators_do_the_work_of_a_codec(strategy: str) -> None:
    cpus = fleet_of(4)
    gpus = fleet_of(4, memory_bytes_per_s=3e12)
    plain = candidate(4, strategy=strategy)
    compressed = replace(plain, codec="int8", requantize=True)
    assert (work_s(compressed, 4e9, cpus) > work_s(plain, 4e9, cpus)).all()
    assert (work_s(compressed, 4e9, gpus) < work_s(plain, 4e9, gpus) / 3).all()


def test_unequal_stages_lower_utilisation() -> None:
    """The first stage has all dense layers and most of the work."""
    uneven = {**SHAPE, "first_k_dense": 2, "num_layers": 6, "intermediate_size": 4096}
    job = Job(**(JOB.model_dump() | {"model": uneven}))
    one = predict(job, fleet_of(1, ranks=2), candidate(1, stages=2, micro_batches=4))
    assert 0.3 < one.compute_utilisation < 0.8


@pytest.mark.parametrize("replicated", [0, 4])
def test_overlap_hides_a_transfer(replicated: int) -> None:
    plain = {"strategy": "streaming_diloco", "every": 8, "fragments": 2, "exchange": "local"}
    plain |= {"pinned": (4 - replicated // 2,) * 2, "replicated": replicated}
    exposed = predict(JOB, fleet_of(rate=1e8), candidate(**plain))
    hidden = predict(JOB, fleet_of(rate=1e8), candidate(**plain, overlap=2))
    assert hidden.wan_bytes[0, 1] == pytest.approx(exposed.wan_bytes[0, 1])
    assert hidden.step_s < exposed.step_s


@pytest.mark.parametrize("size", [0.0, 1000.0, 1e9])
def test_message_pays_latency_once(size: float) -> None:
    links = Links(fleet_of(one_way_s=0.5, rate=1e9))
    arrived = 0.5 + (size + FRAME_BYTES) / 1e9
    assert links.exchange(np.zeros(2), links.messages(size)) == pytest.approx([arrived, arrived])
    assert links.send(2.0, (0, 1), size, "", side=False) == pytest.approx(2 + arrived)


def test_slow_cluster_is_waited_for() -> None:
    fleet = fleet_of(rate=1e12, one_way_s=0.0)
    slow = replace(fleet, sites=(fleet.sites[0], replace(fleet.sites[1], flops=1e10)))
    assert predict(JOB, slow, candidate()).step_s > 5 * predict(JOB, fleet, candidate()).step_s


def test_cached_steps_match_simulated_steps() -> None:
    config = candidate(strategy="streaming_diloco", every=6, fragments=3, overlap=1, codec="int8")
    simulator = Simulator(JOB, fleet_of(), config)
    for index in range(12):
        if index == 6:
            begun = simulator.now.max()
        simulator.step(index)
    assert predict(JOB, fleet_of(), config).step_s == pytest.approx(
        (simulator.now.max() - begun) / 6, rel=1e-4
    )


def test_failures_cost_goodput() -> None:
    safe = simulate(JOB, fleet_of(), candidate(), rounds=2000)
    assert safe.goodput == pytest.approx(1.0)
    assert safe.tokens == 2000 * JOB.tokens_per_step
    failing = fleet_of(interruptions_per_hour=20, recovery_s=60, rate=1e12, one_way_s=0.0)
    often = simulate(JOB, failing, candidate(), rounds=20_000, seed=1)
    assert often.interruptions > 10
    # Each cluster is away for 60 of 240 seconds on average, and takes its half of the batch with it.
    assert often.goodput == pytest.approx(0.75, abs=0.08)
    assert often == simulate(JOB, failing, candidate(), rounds=20_000, seed=1)


def test_equal_clusters_are_predicted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    calls = []

    def counted(*arguments: Any) -> Prediction:
        calls.append(arguments)
        return predict(*arguments)

    monkeypatch.setattr(failures, "predict", counted)
    failing = fleet_of(3, interruptions_per_hour=20, recovery_s=60, rate=1e12, one_way_s=0.0)
    spread = candidate(3, pinned=(0, 0, 0), replicated=8, exchange="local")
    simulate(JOB, failing, spread, rounds=5000)
    assert 1 < len(calls) <= 3


def test_pipeline_waits_for_a_lost_cluster() -> None:
    needs = candidate(strategy="pipeline", exchange="local", pinned=(0, 0), replicated=8)
    fleet = fleet_of(rate=1e12, one_way_s=0.0)
    fleet = replace(
        fleet, sites=(replace(fleet.sites[0], interruptions_per_hour=20, recovery_s=120), fleet.sites[1])
    )
    # Cluster 0 trains 180 of 300 seconds, and the other one never without it.
    assert simulate(JOB, fleet, needs, rounds=40_000, seed=1).goodput == pytest.approx(0.6, abs=0.08)


def test_endless_interruptions_are_refused() -> None:
    hopeless = fleet_of(interruptions_per_hour=1e12, recovery_s=1.0)
    with pytest.raises(FieldError, match="run made no progress"):
        simulate(JOB, hopeless, candidate(), rounds=1)
    with pytest.raises(FieldError, match="at least 1"):
        simulate(JOB, fleet_of(), candidate(), rounds=0)


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"strategy": "decoupled"}, "exchange"),
        ({"strategy": "parameter_server", "exchange": "weights"}, "exchange"),
        ({"strategy": "parameter_server", "exchange": "local", "fragments": 2}, "fragments"),
        ({"strategy": "parameter_server", "exchange": "local", "overlap": 1}, "overlap"),
        ({"strategy": "pipeline"}, "exchange"),
        ({"strategy": "pipeline", "exchange": "local"}, "replicated"),
        ({"exchange": "outputs"}, "exchange"),
        ({"exchange": "local", "exchange_every": 2}, "exchange_every"),
        ({"exchange_every": 0}, "exchange_every"),
        ({"every": 0}, "every"),
        ({"strategy": "streaming_diloco", "every": 8, "fragments": 2, "overlap": 4}, "overlap"),
        ({"pinned": (4, 3)}, "pinned"),
        ({"zero": 3, "stages": 2}, "zero"),
    ],
)
def test_incompatible_options_are_rejected(changes: dict[str, object], field: str) -> None:
    with pytest.raises(FieldError) as caught:
        predict(JOB, fleet_of(ranks=2), candidate(**changes))
    assert caught.value.field.startswith(field)
