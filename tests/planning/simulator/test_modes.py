"""Tests the simulation of every exchange mode and sync strategy against closed forms."""

from __future__ import annotations

from dataclasses import replace
from math import comb

import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.compute import layer_times
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.simulator.links import FRAME_BYTES
from moe_fragment.planning.simulator.sync import ANSWER_BYTES, PUSH_BYTES
from moe_fragment.planning.simulator.sync_work import (
    AVERAGE_S,
    DECODE_S,
    ENCODE_S,
    PUSH_S,
    SUM_S,
)
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of

TRUNK_BYTES = 4 * count(JOB.model).trunk
EXPERT_BYTES = 4 * count(JOB.model).one_expert
LAYERS = 4
EXPERTS = 8
TOKENS = 8 * 128
SYNCED_BYTES = TRUNK_BYTES + LAYERS * EXPERTS * EXPERT_BYTES
ONE_WAY_S = 0.01
RATE = 1e7
VOTE_BYTES = 40 + FRAME_BYTES
REPLICATED = {"pinned": (0, 0), "replicated": EXPERTS, "exchange": "local"}
ASYNCHRONOUS = {**REPLICATED, "every": 4}


def instant(fleet: Fleet) -> Fleet:
    """Return the fleet with infinitely fast compute."""
    return replace(fleet, sites=tuple(replace(site, flops=1e30) for site in fleet.sites))


def message_s(size: float) -> float:
    """Return the delivery time of a message of `size` bytes."""
    return (size + FRAME_BYTES) / RATE + ONE_WAY_S


VOTE_S = message_s(40)


def compute_s(tokens: int, *, rows: float = 1.0) -> float:
    """Return the forward plus backward time, with the expert load scaled by `rows`."""
    times = layer_times(JOB, fleet_of(1).sites[0], tokens=tokens)
    return times.stage_s(dense=0, sparse=LAYERS, rows=rows * tokens * 2, ends=True)


@pytest.mark.parametrize(
    "changes",
    [
        {"exchange": "weights"},
        {"exchange": "local"},
        {"strategy": "decoupled", "exchange": "local", "every": 4, "overlap": 1},
        {"strategy": "parameter_server", "exchange": "local", "every": 4},
        {"strategy": "pipeline", "pinned": (0,), "replicated": EXPERTS, "exchange": "local"},
    ],
)
def test_one_cluster_only_computes(changes: dict[str, object]) -> None:
    result = predict(JOB, fleet_of(1), candidate(1, **changes))
    assert result.step_s == pytest.approx(compute_s(TOKENS))
    assert result.compute_utilisation == pytest.approx(1.0)


def test_plain_data_parallelism() -> None:
    """The trunk and the replicated experts are each reduce-scattered and all-gathered in every step."""
    result = predict(JOB, fleet_of(), candidate(**REPLICATED))
    sums = [TRUNK_BYTES, LAYERS * EXPERTS * EXPERT_BYTES]
    sync = sum(2 * message_s(size / 2) + size / 4 * SUM_S for size in sums)
    assert result.step_s == pytest.approx(compute_s(TOKENS // 2) + VOTE_S + sync)
    assert result.wan_bytes[0, 1] == pytest.approx(sum(sums) + 4 * FRAME_BYTES + VOTE_BYTES, abs=0.01)
    assert result.terms["sync"] == pytest.approx(sync)
    assert result.terms["meeting"] == pytest.approx(VOTE_S)


@pytest.mark.parametrize("slower", [1.02, 1.2, 1.25, 2.0])
def test_clusters_wait_for_messages_only(slower: float) -> None:
    """Without a barrier, a straggler's lag costs only half, up to one round trip.

    Beyond that, its peer's first message has already arrived, which saves one latency.
    """
    fast, late = fleet_of().sites
    fleet = replace(fleet_of(), sites=(fast, replace(late, flops=late.flops / slower)))
    result = predict(JOB, fleet, candidate(**REPLICATED))
    sums = [TRUNK_BYTES, LAYERS * EXPERTS * EXPERT_BYTES]
    sync = sum(2 * message_s(size / 2) + size / 4 * SUM_S for size in sums)
    computed = compute_s(TOKENS // 2)
    inner_step_s = max((1 + slower) / 2 * computed, slower * computed - ONE_WAY_S)
    assert result.step_s == pytest.approx(inner_step_s + sync + VOTE_S)


@pytest.mark.parametrize(
    ("clusters", "links"),
    [
        (2, {(0, 1), (1, 0)}),
        (3, {(0, 1), (1, 0), (2, 0), (0, 2)}),  # 2 gives its vector to 0 first, and gets the sum back
        (4, {(0, 1), (1, 0), (2, 3), (3, 2), (0, 2), (2, 0), (1, 3), (3, 1)}),
    ],
)
def test_butterfly_swaps_with_one_partner_a_round(clusters: int, links: set[tuple[int, int]]) -> None:
    config = candidate(
        clusters, strategy="butterfly", exchange="local", pinned=(0,) * clusters, replicated=EXPERTS
    )
    config = replace(config, batches=(8,) * clusters)
    job = JOB.model_copy(update={"batch": 8 * clusters})
    result = predict(job, fleet_of(clusters), config).wan_bytes
    framed = {2: 1, 3: 3, 4: 2}[clusters] * 2 * FRAME_BYTES + VOTE_BYTES
    for link, sent in result.items():
        whole = SYNCED_BYTES if link in links else 0
        assert sent == pytest.approx(whole + framed, abs=0.01), link


def test_weights_and_their_gradients_cross_once() -> None:
    crossing = 4 * EXPERT_BYTES
    result = predict(JOB, instant(fleet_of()), candidate(exchange="weights", micro_batches=2))
    times = 2 * LAYERS * 2
    assert result.wan_bytes[0, 1] == pytest.approx(
        times * (crossing + FRAME_BYTES) + TRUNK_BYTES + 2 * FRAME_BYTES + VOTE_BYTES, abs=0.01
    )
    sync = 2 * message_s(TRUNK_BYTES / 2) + TRUNK_BYTES / 4 * SUM_S
    assert result.step_s == pytest.approx(times * message_s(crossing) + sync + VOTE_S)


def slow_ranks() -> Fleet:
    """Return a fleet in which any computation outlasts an exchange."""
    fleet = fleet_of(rate=1e8, one_way_s=0.0)
    return replace(fleet, sites=tuple(replace(site, flops=1e9) for site in fleet.sites))


def test_weight_fetch_overlaps_with_local_experts() -> None:
    assert predict(JOB, slow_ranks(), candidate(exchange="weights")).terms["exchange"] == pytest.approx(0)


def test_combine_overlaps_with_shared_experts() -> None:
    def waits_s(**changes: object) -> float:
        job = JOB.model_copy(update={"model": JOB.model.model_copy(update=changes)})
        return predict(job, slow_ranks(), candidate()).terms["exchange"]

    assert waits_s() > 0.01
    assert waits_s(shared_intermediate_size=256) == pytest.approx(0)
    assert waits_s(shared_intermediate_size=256, shared_gate=True) == pytest.approx(waits_s())


def test_dispatch_quantization_saves_bytes() -> None:
    """A token of 256 fp32 values takes 259 bytes in int8 with scales, or 512 in bf16."""
    result = {
        name: predict(
            JOB.model_copy(update={"dispatch_quantization": name}), fleet_of(), candidate()
        ).wan_bytes[0, 1]
        for name in ("none", "int8_bf16", "int8")
    }
    half = TOKENS / 2 * (1 - comb(4, 2) / comb(8, 2))
    for name, both_ways in (("int8_bf16", 259 + 512), ("int8", 2 * 259)):
        saved = LAYERS * half * 2 * (2 * 1024 - both_ways)
        assert result["none"] - result[name] == pytest.approx(saved)


def test_exchange_every_other_step() -> None:
    fleet = fleet_of()
    often = predict(JOB, fleet, candidate())
    never = predict(JOB, fleet, candidate(exchange="local"))
    result = predict(JOB, fleet, candidate(exchange_every=2))
    assert result.step_s == pytest.approx((often.step_s + never.step_s) / 2)
    assert result.wan_bytes[0, 1] == pytest.approx((often.wan_bytes[0, 1] + never.wan_bytes[0, 1]) / 2)


def pushed_s(size: float, codec_share: float = 1.0) -> float:
    """Return the time of a push and its reply."""
    return message_s(size * codec_share + PUSH_BYTES) + message_s(size + ANSWER_BYTES)


def test_decoupled_clusters_run_at_their_own_speed() -> None:
    """The second cluster is half as fast, and the step time is the harmonic mean."""
    fleet = fleet_of(rate=1e9)
    fleet = replace(fleet, sites=(fleet.sites[0], replace(fleet.sites[1], flops=0.5e11)))
    config = candidate(**ASYNCHRONOUS, strategy="decoupled", fragments=2, overlap=1, codec="int8")
    result = predict(JOB, fleet, config)
    alone = compute_s(TOKENS // 2)
    gateway = SYNCED_BYTES / 4 * (PUSH_S + AVERAGE_S + ENCODE_S + DECODE_S) / 4
    fast = alone + gateway
    slow = 2 * alone + gateway
    step = 2 / (1 / fast + 1 / slow)
    assert result.step_s == pytest.approx(step)
    assert result.terms["sync"] == pytest.approx(gateway)
    steps_of_slow = step / slow
    parts = 2 / config.every * steps_of_slow
    assert result.wan_bytes[1, 0] == pytest.approx(parts * (SYNCED_BYTES / 2 / 4 + PUSH_BYTES + FRAME_BYTES))
    assert result.wan_bytes[0, 1] == pytest.approx(parts * (SYNCED_BYTES / 2 + ANSWER_BYTES + FRAME_BYTES))
    assert result.compute_utilisation == pytest.approx((alone / fast + 2 * alone / slow) / 2)


def test_decoupled_waits_for_a_slow_link() -> None:
    """Only the remote cluster waits: for its push and the reply, minus the overlap."""
    config = candidate(**ASYNCHRONOUS, strategy="decoupled", overlap=1)
    result = predict(JOB, fleet_of(), config)
    step = compute_s(TOKENS // 2)
    gateway = SYNCED_BYTES / 4 * (PUSH_S + AVERAGE_S)
    other = (3 * step + gateway + pushed_s(SYNCED_BYTES)) / 4
    assert result.step_s == pytest.approx(2 / (1 / (step + gateway / 4) + 1 / other))


@pytest.mark.parametrize("rate", [RATE, 1e10])
def test_parameter_server_waits_for_the_reply(rate: float) -> None:
    config = candidate(**ASYNCHRONOUS, strategy="parameter_server", codec="fp16")
    result = predict(JOB, fleet_of(rate=rate), config)
    computed = 4 * compute_s(TOKENS // 2)
    if rate == RATE:
        answered = pushed_s(SYNCED_BYTES, 0.5)
        assert answered > computed
    else:
        answered = 0.0
    gateway = SYNCED_BYTES / 4 * (PUSH_S + AVERAGE_S + ENCODE_S + DECODE_S)
    assert result.step_s == pytest.approx((gateway + max(computed, answered)) / 4)
    assert result.wan_bytes[1, 0] == pytest.approx((SYNCED_BYTES / 2 + PUSH_BYTES + FRAME_BYTES) / 4)
    assert result.wan_bytes[0, 1] == pytest.approx((SYNCED_BYTES + ANSWER_BYTES + FRAME_BYTES) / 4)


def pipeline(**changes: object) -> Candidate:
    return candidate(len(changes.get("pinned", "ab")), **(REPLICATED | changes), strategy="pipeline")  # type: ignore[arg-type]


def test_pipeline_over_clusters() -> None:
    """The second cluster's commit vote arrives during the first cluster's backward pass."""
    result = predict(JOB, fleet_of(), pipeline())
    crossing = TOKENS * 256 * 4
    assert result.step_s == pytest.approx(compute_s(TOKENS) + 2 * message_s(crossing))
    assert result.wan_bytes[0, 1] == pytest.approx(crossing + FRAME_BYTES + VOTE_BYTES)
    assert result.wan_bytes[1, 0] == pytest.approx(result.wan_bytes[0, 1])


def test_pipeline_over_a_slow_link() -> None:
    """With free compute, 1F1B takes five transmissions and two round trips, followed by the commit vote."""
    result = predict(JOB, instant(fleet_of()), pipeline(micro_batches=4))
    serial = (TOKENS // 4 * 256 * 4 + FRAME_BYTES) / RATE
    assert result.step_s == pytest.approx(5 * serial + 4 * ONE_WAY_S + VOTE_BYTES / RATE)
    assert result.wan_bytes[0, 1] == pytest.approx(4 * serial * RATE + VOTE_BYTES)


def test_pipeline_goes_through_clusters_in_order() -> None:
    fleet = fleet_of(4, ranks=1)
    result = predict(JOB, fleet, pipeline(batches=(2,) * 4, pinned=(0,) * 4))
    crossing = TOKENS * 256 * 4 + FRAME_BYTES
    for (source, target), size in result.wan_bytes.items():
        assert size == pytest.approx(VOTE_BYTES + (crossing if abs(source - target) == 1 else 0))


def test_traffic_budget_caps_token_bytes() -> None:
    """A budget above the demand has no effect."""

    def token_traffic(limit: float | None) -> float:
        job = JOB.model_copy(update={"traffic_budget": limit})
        result = predict(job, fleet_of(), candidate()).wan_bytes[0, 1]
        return result - predict(job, fleet_of(), candidate(exchange="local")).wan_bytes[0, 1]

    demand = token_traffic(None)
    payload = demand - token_traffic(1.0)
    assert token_traffic(2 * demand) == demand
    assert token_traffic(0.3 * payload) == pytest.approx(demand - 0.7 * payload, rel=1e-3)
