"""DiLoCo and related strategies match a single-process reference and keep identical replicas in any layout."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest
import torch

from moe_fragment.fabric import OK
from tests.fleet.diloco_reference import train_diloco_reference
from tests.fleet.harness import Fleets
from tests.fleet.single_process import by_expert, reference
from tests.fleet.training import History, Pieces, Scenario, train

WEIGHTS_TOLERANCE, ROUNDING_FACTOR, ROUNDING_CAP = 1e-5, 2.0, 3e-5
OUTER = {"learning_rate": 0.7, "momentum": 0.9}
DILOCO: dict[str, Any] = {"strategy": "diloco", "every": 4, "outer": OUTER, "checksum_every": 1}
SCENARIOS = {
    "tokens, pinned": Scenario(sizes=(2, 1), sync=DILOCO, layout="uneven", accumulation=3, steps=10),
    "tokens, ZeRO-3": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="scattered", zero="zero3-fp32", model="mixtral", steps=10
    ),
    "tokens, ZeRO-2": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="scattered", zero="zero2-fp32", accumulation=3, steps=10
    ),
    "tokens in every third step": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="scattered", exchange_every=3, steps=10
    ),
    "delayed wgrad": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="scattered", exchange_every=2, defer=1, steps=10
    ),
    "local, replicated": Scenario(
        sizes=(2, 1), sync=DILOCO, layout="replicated", exchange="local", zero="zero3-fp32", steps=10
    ),
    "pipeline, tied": Scenario(
        sizes=(4, 2),
        sync=DILOCO,
        layout="uneven",
        options={"tie_word_embeddings": True},
        accumulation=4,
        partition=(2, 3),
        steps=10,
    ),
    "pipeline, local, replicated": Scenario(
        sizes=(2, 2),
        sync=DILOCO,
        layout="replicated",
        exchange="local",
        model="mixtral",
        accumulation=3,
        partition=(3, 2),
        steps=10,
    ),
    "local SGD": Scenario(
        sizes=(2, 1),
        sync={"strategy": "local_sgd", "every": 3, "checksum_every": 1},
        layout="replicated",
        exchange="local",
        steps=8,
    ),
}


@pytest.mark.parametrize("name", SCENARIOS)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    """torchft#171 (clusters of several ranks), accelerate#2790 (accumulation: a sync is no optimizer step).

    Losses to 1e-5, final weights to 1e-5 relative per tensor, on clusters of two ranks and one, with unequal
    batches. Adam amplifies the rounding error of a gradient that is smaller than its epsilon. A tensor may
    therefore differ by up to 3e-5, if that is at most twice the reference's own error against fp64, or if the
    excess lies in the one weight at which the reference is furthest from fp64.
    """
    assert_matches_single_process(fleets, SCENARIOS[name], name)


def assert_matches_single_process(fleets: Fleets, scenario: Scenario, name: str) -> None:
    """Compare losses and weights with the reference, and the trunk replicas with each other."""
    histories = fleets(*scenario.sizes, stages=scenario.stages).run(train, scenario)
    first = histories[0][0]
    assert first.outcomes == [OK] * scenario.steps, first.reasons
    baseline, weights = train_diloco_reference(scenario)
    worst = max(abs(one - other) for one, other in zip(first.losses, baseline.losses, strict=True))
    actual = [ranks[0].final for ranks in histories]
    weights = [by_expert(whole, like) for whole, like in zip(weights, actual, strict=True)]
    errors = distances(actual, weights)
    print(f"APART {name}: loss {worst:.1e}, weights {max(errors.values())}")
    assert worst <= 1e-5
    beyond = {key: error for key, error in errors.items() if error > WEIGHTS_TOLERANCE}
    if beyond:
        _, exact = train_diloco_reference(scenario, torch.float64)
        exact = [by_expert(*pair) for pair in zip(exact, actual, strict=True)]
        rounding = distances(weights, exact)
        for key, error in beyond.items():
            assert error <= ROUNDING_CAP, key
            if error > ROUNDING_FACTOR * rounding[key]:
                cluster, tensor = key
                expected = weights[cluster][tensor]
                difference = actual[cluster][tensor] - expected
                difference[(expected - exact[cluster][tensor]).abs().argmax()] = 0.0
                assert difference.norm() / expected.norm() <= WEIGHTS_TOLERANCE, key
    check_equal_trunks(histories, scenario)


def distances(actual: list[Pieces], baseline: list[Pieces]) -> dict[tuple[int, str], float]:
    """Return the relative error of each cluster's tensors against the reference."""
    return {
        (cluster, tensor): float((values - expected[tensor]).norm() / expected[tensor].norm())
        for cluster, (pieces, expected) in enumerate(zip(actual, baseline, strict=True))
        for tensor, values in pieces.items()
    }


def check_equal_trunks(histories: list[list[History]], scenario: Scenario) -> None:
    """Assert that trunk replicas diverge between outer steps and end bit-identical."""
    ends = {history.trunk_hashes[-1] for ranks in histories for history in ranks}
    assert len(ends) == 1
    apart = {ranks[0].trunk_hashes[0] for ranks in histories}
    assert len(apart) == len(histories)
    assert all(history.syncs == histories[0][0].syncs for ranks in histories for history in ranks)
    assert histories[0][0].syncs
    assert {outcome for _, _, outcome in histories[0][0].syncs} == {"merged"}


STREAMING: dict[str, Any] = {
    "strategy": "streaming_diloco",
    "every": 6,
    "fragments": 2,
    "overlap": 1,
    "mix": 0.5,
    "checksum_every": 1,
}
VARIANTS: dict[str, tuple[tuple[int, ...], str, dict[str, Any], str, str]] = {
    "streaming fp4, pipeline": (
        (2, 2),
        "pipeline2-zero1-bf16",
        {**STREAMING, "codec": "fp4"},
        "tokens",
        "scattered",
    ),
    "butterfly, pipeline, hot experts": (
        (2, 2),
        "pipeline2-zero1-fp32",
        {"strategy": "butterfly", "every": 3, "checksum_every": 1},
        "tokens",
        "hot",
    ),
    "teleport, pipeline": (
        (2, 2),
        "pipeline2-zero1-fp32",
        {"strategy": "teleport", "every": 5, "checksum_every": 1},
        "local",
        "even",
    ),
    "streaming fp4": ((2, 1), "zero1-bf16", {**STREAMING, "codec": "fp4"}, "tokens", "scattered"),
    "streaming, replicated": ((2, 1), "zero3-fp32", {**STREAMING, "codec": "int8"}, "local", "replicated"),
    "sparseloco": (
        (1, 1),
        "zero1-fp32",
        {"preset": "sparseloco", "every": 4, "checksum_every": 1},
        "tokens",
        "even",
    ),
    "butterfly": (
        (1, 1, 1),
        "zero1-fp32",
        {"strategy": "butterfly", "every": 3, "checksum_every": 1},
        "tokens",
        "thirds",
    ),
    "streaming, ZeRO-2": ((2, 1), "zero2-bf16", {**STREAMING, "codec": "int8"}, "tokens", "uneven"),
    "hot experts": ((2, 1), "zero1-fp32", {**DILOCO, "codec": "int8"}, "tokens", "hot"),
    "teleport": (
        (1, 1),
        "zero1-fp32",
        {"strategy": "teleport", "every": 5, "checksum_every": 1},
        "local",
        "even",
    ),
}


@pytest.mark.parametrize("name", VARIANTS)
def test_replicas_end_bit_identical(fleets: Fleets, name: str) -> None:
    sizes, zero, sync, exchange, layout = VARIANTS[name]
    scenario = Scenario(sizes=sizes, zero=zero, sync=sync, exchange=exchange, layout=layout, steps=13)
    if zero.startswith("pipeline"):
        scenario = replace(scenario, partition=(2, 3), options={"tie_word_embeddings": True})
    histories = fleets(*sizes, stages=scenario.stages).run(train, scenario)
    for ranks in histories:
        assert ranks[0].outcomes == [OK] * scenario.steps, ranks[0].reasons
        assert ranks[0].losses[-1] < ranks[0].losses[0] + 0.2
    check_equal_trunks(histories, scenario)
    if layout in ("hot", "replicated"):
        shared = set(histories[0][0].final) & set(histories[1][0].final)
        assert any("#" in tensor for tensor in shared)
        for tensor in shared:
            assert torch.equal(histories[0][0].final[tensor], histories[1][0].final[tensor]), tensor


def test_gradient_sync_with_a_pipeline(fleets: Fleets) -> None:
    """With a codec or butterfly all-reduce, replicas stay bit-identical, including the tied embedding."""
    scenario = Scenario(
        sizes=(2, 2), options={"tie_word_embeddings": True}, accumulation=4, partition=(2, 3), steps=8
    )
    exact = fleets(2, 2, stages=2).run(train, scenario)[0][0]
    for sync in ({"codec": "int8", "error_feedback": 1.0}, {"strategy": "butterfly"}):
        histories = fleets(2, 2, stages=2).run(train, replace(scenario, sync=sync))
        for ranks in histories:
            assert ranks[0].trunk_hashes == histories[0][0].trunk_hashes
        errors = [abs(a - b) for a, b in zip(histories[0][0].losses, exact.losses, strict=True)]
        assert max(errors) < (1e-5 if "strategy" in sync else 0.1)


@pytest.mark.parametrize("codec", ["int8", [{"topk": {"k": 256, "block": 1024}}, "int8"]])
def test_gradient_codec_trains_like_the_exact_sum(fleets: Fleets, codec: Any) -> None:
    """Trunk replicas are bit-identical at every step, and losses stay close to those of the exact all-reduce."""
    scenario = Scenario(sizes=(2, 1), layout="scattered", steps=15)
    exact = fleets(2, 1).run(train, scenario)[0][0]
    histories = fleets(2, 1).run(train, replace(scenario, sync={"codec": codec, "error_feedback": 1.0}))
    for ranks in histories:
        assert ranks[0].trunk_hashes == histories[0][0].trunk_hashes
    actual = histories[0][0]
    assert actual.losses[0] == exact.losses[0]
    assert max(abs(one - other) for one, other in zip(actual.losses, exact.losses, strict=True)) < 0.02


def test_butterfly_gradients_equal_the_all_reduce(fleets: Fleets) -> None:
    scenario = Scenario(sizes=(1, 1, 1), layout="thirds", steps=8)
    exact = fleets(1, 1, 1).run(train, scenario)[0][0]
    actual = fleets(1, 1, 1).run(train, replace(scenario, sync={"strategy": "butterfly"}))[0][0]
    assert max(abs(one - other) for one, other in zip(actual.losses, exact.losses, strict=True)) < 1e-5


@pytest.mark.parametrize("defer", [0, 2])
def test_replicated_experts_under_a_gradient_strategy(fleets: Fleets, defer: int) -> None:
    """Experts 1 and 6 are on both clusters. Summing their gradients over replicas matches a single process."""
    scenario = Scenario(sizes=(2, 1), layout="hot", steps=12, defer=defer)
    histories = fleets(2, 1).run(train, scenario)
    baseline = reference(scenario)
    assert max(abs(a - b) for a, b in zip(histories[0][0].losses, baseline.losses, strict=True)) < 1e-5
    assert histories[0][0].norms == pytest.approx(baseline.norms, rel=1e-5)
    shared = set(histories[0][0].final) & set(histories[1][0].final)
    assert sum("#" in tensor for tensor in shared) == 8
    for tensor in shared:
        assert torch.equal(histories[0][0].final[tensor], histories[1][0].final[tensor])


def test_one_cluster_is_plain_data_parallel(fleets: Fleets) -> None:
    """With one cluster, local SGD equals ordinary training (pytorch#74157) and never waits (hivemind#440)."""
    scenario = Scenario(sizes=(2,), layout="alone", steps=8)
    plain = fleets(2).run(train, scenario)[0]
    local = fleets(2).run(train, replace(scenario, sync={"strategy": "local_sgd", "every": 4}))[0]
    baseline = reference(scenario)
    assert [outcome for _, _, outcome in local[0].syncs] == ["merged"] * 2
    assert max(abs(one - other) for one, other in zip(local[0].losses, plain[0].losses, strict=True)) < 1e-5
    assert max(abs(one - other) for one, other in zip(local[0].losses, baseline.losses, strict=True)) < 1e-5
    for tensor, values in plain[0].final.items():
        torch.testing.assert_close(local[0].final[tensor], values, rtol=1e-4, atol=1e-6, msg=tensor)
