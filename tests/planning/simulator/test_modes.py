"""Every exchange mode and strategy against closed forms: one cluster, two clusters, links that are the limit."""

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
from moe_fragment.planning.simulator.sync import ANSWER_BYTES, DECODE_S, ENCODE_S, PUSH_BYTES, ROUND_S, SUM_S
from tests.planning.simulator.test_simulator import JOB, candidate, fleet_of

TRUNK_BYTES = 4 * count(JOB.model).trunk
EXPERT_BYTES = 4 * count(JOB.model).one_expert
LAYERS, EXPERTS, TOKENS = 4, 8, 8 * 128
SYNCED_BYTES = TRUNK_BYTES + LAYERS * EXPERTS * EXPERT_BYTES
ONE_WAY_S, RATE = 0.01, 1e7
VERDICT = 40 + FRAME_BYTES
EVERYWHERE = {"pinned": (0, 0), "replicated": EXPERTS, "exchange": "local"}
ASYNCHRONOUS = {**EVERYWHERE, "every": 4}


def instant(fleet: Fleet) -> Fleet:
    """Compute takes no time."""
    return replace(fleet, sites=tuple(replace(site, flops=1e30) for site in fleet.sites))


def over(size: float) -> float:
    """Seconds of a message."""
    return (size + FRAME_BYTES) / RATE + ONE_WAY_S


VERDICT_S = over(40)


def compute_s(tokens: int, *, rows: float = 1.0) -> float:
    """Seconds of forward and backward with ``rows`` of two experts per token."""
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
    found = predict(JOB, fleet_of(1), candidate(1, **changes))
    assert found.step_s == pytest.approx(compute_s(TOKENS))
    assert found.compute_utilisation == pytest.approx(1.0)


def test_plain_data_parallelism() -> None:
    """All experts everywhere: trunk and experts are summed in every step, each scattered and gathered."""
    found = predict(JOB, fleet_of(), candidate(**EVERYWHERE))
    sums = [TRUNK_BYTES, LAYERS * EXPERTS * EXPERT_BYTES]
    sync = sum(2 * over(size / 2) + size / 4 * SUM_S for size in sums)
    assert found.step_s == pytest.approx(compute_s(TOKENS // 2) + VERDICT_S + sync)
    assert found.wan_bytes[0, 1] == pytest.approx(sum(sums) + 4 * FRAME_BYTES + VERDICT, abs=0.01)
    assert found.terms["sync"] == pytest.approx(sync)
    assert found.terms["meeting"] == pytest.approx(VERDICT_S)


@pytest.mark.parametrize("slower", [1.02, 1.2, 1.25, 2.0])
def test_clusters_wait_for_messages_only(slower: float) -> None:
    """They do not begin together: what the slower one takes longer costs half, unless that is more than a round trip.

    Then it finds the first message there when it sends its own, and saves one way.
    """
    fast, late = fleet_of().sites
    fleet = replace(fleet_of(), sites=(fast, replace(late, flops=late.flops / slower)))
    found = predict(JOB, fleet, candidate(**EVERYWHERE))
    sums = [TRUNK_BYTES, LAYERS * EXPERTS * EXPERT_BYTES]
    sync = sum(2 * over(size / 2) + size / 4 * SUM_S for size in sums)
    computed = compute_s(TOKENS // 2)
    apart = max((1 + slower) / 2 * computed, slower * computed - ONE_WAY_S)
    assert found.step_s == pytest.approx(apart + sync + VERDICT_S)


@pytest.mark.parametrize(
    ("clusters", "links"),
    [
        (2, {(0, 1), (1, 0)}),
        (3, {(0, 1), (1, 0), (2, 0), (0, 2)}),  # 2 gives its vector to 0 first, and gets the sum back
        (4, {(0, 1), (1, 0), (2, 3), (3, 2), (0, 2), (2, 0), (1, 3), (3, 1)}),
    ],
)
def test_butterfly_swaps_with_one_partner_a_round(clusters: int, links: set[tuple[int, int]]) -> None:
    how = candidate(
        clusters, strategy="butterfly", exchange="local", pinned=(0,) * clusters, replicated=EXPERTS
    )
    how = replace(how, batches=(8,) * clusters)
    job = JOB.model_copy(update={"batch": 8 * clusters})
    found = predict(job, fleet_of(clusters), how).wan_bytes
    framed = {2: 1, 3: 3, 4: 2}[clusters] * 2 * FRAME_BYTES + VERDICT
    for link, sent in found.items():
        whole = SYNCED_BYTES if link in links else 0
        assert sent == pytest.approx(whole + framed, abs=0.01), link


def test_weights_and_their_gradients_cross_once() -> None:
    crossing = 4 * EXPERT_BYTES
    found = predict(JOB, instant(fleet_of()), candidate(exchange="weights", micro_batches=2))
    times = 2 * LAYERS * 2
    assert found.wan_bytes[0, 1] == pytest.approx(
        times * (crossing + FRAME_BYTES) + TRUNK_BYTES + 2 * FRAME_BYTES + VERDICT, abs=0.01
    )
    sync = 2 * over(TRUNK_BYTES / 2) + TRUNK_BYTES / 4 * SUM_S
    assert found.step_s == pytest.approx(times * over(crossing) + sync + VERDICT_S)


def slow_ranks() -> Fleet:
    """Whatever they compute takes longer than an exchange."""
    fleet = fleet_of(rate=1e8, one_way_s=0.0)
    return replace(fleet, sites=tuple(replace(site, flops=1e9) for site in fleet.sites))


def test_weights_travel_while_the_own_experts_compute() -> None:
    assert predict(JOB, slow_ranks(), candidate(exchange="weights")).terms["exchange"] == pytest.approx(0)


def test_answers_travel_while_shared_experts_compute() -> None:
    def waits_s(**changes: object) -> float:
        job = JOB.model_copy(update={"model": JOB.model.model_copy(update=changes)})
        return predict(job, slow_ranks(), candidate()).terms["exchange"]

    assert waits_s() > 0.01
    assert waits_s(shared_intermediate_size=256) == pytest.approx(0)
    assert waits_s(shared_intermediate_size=256, shared_gate=True) == pytest.approx(waits_s())


def test_rows_in_fewer_bits() -> None:
    """Of 256 channels in fp32: a byte each and three for scales on two ways, as much or two bytes each on the rest."""
    found = {
        rows: predict(JOB.model_copy(update={"rows": rows}), fleet_of(), candidate()).wan_bytes[0, 1]
        for rows in ("exact", "safe", "half")
    }
    half = TOKENS / 2 * (1 - comb(4, 2) / comb(8, 2))
    for rows, both_ways in (("safe", 259 + 512), ("half", 2 * 259)):
        saved = LAYERS * half * 2 * (2 * 1024 - both_ways)
        assert found["exact"] - found[rows] == pytest.approx(saved)


def test_exchange_every_other_step() -> None:
    fleet = fleet_of()
    often = predict(JOB, fleet, candidate())
    never = predict(JOB, fleet, candidate(exchange="local"))
    found = predict(JOB, fleet, candidate(exchange_every=2))
    assert found.step_s == pytest.approx((often.step_s + never.step_s) / 2)
    assert found.wan_bytes[0, 1] == pytest.approx((often.wan_bytes[0, 1] + never.wan_bytes[0, 1]) / 2)


def pushed_s(size: float, codec_share: float = 1.0) -> float:
    """Seconds of a push and its answer."""
    return over(size * codec_share + PUSH_BYTES) + over(size + ANSWER_BYTES)


def test_decoupled_clusters_wait_for_no_one() -> None:
    """The slower one trains half as fast; together they take three quarters of the time that a pair of it takes."""
    fleet = fleet_of(rate=1e9)
    fleet = replace(fleet, sites=(fleet.sites[0], replace(fleet.sites[1], flops=0.5e11)))
    how = candidate(**ASYNCHRONOUS, strategy="decoupled", fragments=2, overlap=1, codec="int8")
    found = predict(JOB, fleet, how)
    alone, gateway = compute_s(TOKENS // 2), SYNCED_BYTES / 4 * (ROUND_S + ENCODE_S + DECODE_S) / 4
    fast, slow = alone + gateway, 2 * alone + gateway
    step = 2 / (1 / fast + 1 / slow)
    assert found.step_s == pytest.approx(step)
    assert found.terms["sync"] == pytest.approx(gateway)
    steps_of_slow = step / slow
    parts = 2 / how.every * steps_of_slow
    assert found.wan_bytes[1, 0] == pytest.approx(parts * (SYNCED_BYTES / 2 / 4 + PUSH_BYTES + FRAME_BYTES))
    assert found.wan_bytes[0, 1] == pytest.approx(parts * (SYNCED_BYTES / 2 + ANSWER_BYTES + FRAME_BYTES))
    assert found.compute_utilisation == pytest.approx((alone / fast + 2 * alone / slow) / 2)


def test_decoupled_waits_for_a_slow_link() -> None:
    """The syncer's own cluster does not; the other one's round is a push and its answer, less what overlaps."""
    how = candidate(**ASYNCHRONOUS, strategy="decoupled", overlap=1)
    found = predict(JOB, fleet_of(), how)
    step, gateway = compute_s(TOKENS // 2), SYNCED_BYTES / 4 * ROUND_S
    other = (3 * step + gateway + pushed_s(SYNCED_BYTES)) / 4
    assert found.step_s == pytest.approx(2 / (1 / (step + gateway / 4) + 1 / other))


@pytest.mark.parametrize("rate", [RATE, 1e10])
def test_parameter_server_waits_for_its_own_answer(rate: float) -> None:
    how = candidate(**ASYNCHRONOUS, strategy="parameter_server", codec="fp16")
    found = predict(JOB, fleet_of(rate=rate), how)
    computed = 4 * compute_s(TOKENS // 2)
    if rate == RATE:
        answered = pushed_s(SYNCED_BYTES, 0.5)
        assert answered > computed
    else:
        answered = 0.0
    gateway = SYNCED_BYTES / 4 * (ROUND_S + ENCODE_S + DECODE_S)
    assert found.step_s == pytest.approx((gateway + max(computed, answered)) / 4)
    assert found.wan_bytes[1, 0] == pytest.approx((SYNCED_BYTES / 2 + PUSH_BYTES + FRAME_BYTES) / 4)
    assert found.wan_bytes[0, 1] == pytest.approx((SYNCED_BYTES + ANSWER_BYTES + FRAME_BYTES) / 4)


def piped(**changes: object) -> Candidate:
    return candidate(len(changes.get("pinned", "ab")), **(EVERYWHERE | changes), strategy="pipeline")  # type: ignore[arg-type]


def test_pipeline_over_clusters() -> None:
    """One micro-batch goes there and back; the other cluster's verdict comes while its gradients are worked on."""
    found = predict(JOB, fleet_of(), piped())
    crossing = TOKENS * 256 * 4
    assert found.step_s == pytest.approx(compute_s(TOKENS) + 2 * over(crossing))
    assert found.wan_bytes[0, 1] == pytest.approx(crossing + FRAME_BYTES + VERDICT)
    assert found.wan_bytes[1, 0] == pytest.approx(found.wan_bytes[0, 1])


def test_pipeline_over_a_slow_link() -> None:
    """1F1B of two stages that compute in no time: the fifth message in a row, after two round trips' delays.

    The other cluster's verdict follows right behind it.
    """
    found = predict(JOB, instant(fleet_of()), piped(micro_batches=4))
    serial = (TOKENS // 4 * 256 * 4 + FRAME_BYTES) / RATE
    assert found.step_s == pytest.approx(5 * serial + 4 * ONE_WAY_S + VERDICT / RATE)
    assert found.wan_bytes[0, 1] == pytest.approx(4 * serial * RATE + VERDICT)


def test_pipeline_goes_through_clusters_in_order() -> None:
    fleet = fleet_of(4, ranks=1)
    found = predict(JOB, fleet, piped(batches=(2,) * 4, pinned=(0,) * 4))
    crossing = TOKENS * 256 * 4 + FRAME_BYTES
    for (source, target), size in found.wan_bytes.items():
        assert size == pytest.approx(VERDICT + (crossing if abs(source - target) == 1 else 0))


def test_a_limit_to_what_tokens_take() -> None:
    """It is what crosses, beside the trunk's sync; one above what they ask for changes nothing."""

    def tokens_take(limit: float | None) -> float:
        job = JOB.model_copy(update={"link_bytes": limit})
        found = predict(job, fleet_of(), candidate()).wan_bytes[0, 1]
        return found - predict(job, fleet_of(), candidate(exchange="local")).wan_bytes[0, 1]

    asked = tokens_take(None)
    payload = asked - tokens_take(1.0)
    assert tokens_take(2 * asked) == asked
    assert tokens_take(0.3 * payload) == pytest.approx(asked - 0.7 * payload, rel=1e-3)
