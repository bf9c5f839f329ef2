"""Tests the fast engine against the reference engine, and the overlap models."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.fleet import Fleet, Path, Site
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator import predict
from moe_fragment.planning.simulator.predict import MOST_ROUNDS
from moe_fragment.planning.simulator.step import Simulator

SHAPE = {
    "hidden_size": 256,
    "num_layers": 12,
    "first_k_dense": 1,
    "intermediate_size": 512,
    "num_heads": 4,
    "num_kv_heads": 4,
    "vocab_size": 4096,
    "num_experts": 24,
    "top_k": 2,
    "moe_intermediate_size": 256,
}
JOB = Job(model=SHAPE, sequence_length=128, batch=96)


def fleet_of(*, rate: float, uneven: bool, egress: float = float("inf")) -> Fleet:
    names = range(3)
    sites = [
        Site(
            name=f"c{i}",
            ranks=12,
            accelerator="x",
            flops=1e11 * (1 - 0.2 * i * uneven),
            flops_source="a test",
            node_bytes_per_s=1e10,
            egress_bytes_per_s=egress,
        )
        for i in names
    ]
    paths = {
        (i, j): Path(
            bytes_per_s=rate * (1 - 0.1 * ((2 * i + j) % 3) * uneven),
            one_way_s=0.01 * (1 + 0.5 * abs(i - j) * uneven),
            jitter_s=0.002 * uneven,
            message_s=0.0001,
        )
        for i in names
        for j in names
        if i != j
    }
    return Fleet(sites=tuple(sites), paths=paths, rails=2)


STREAMING = {"strategy": "streaming_diloco", "every": 8, "fragments": 2, "overlap": 3}
CASES: list[tuple[dict[str, object], dict[str, object]]] = [
    ({"strategy": "allreduce"}, {"rate": 1e9}),
    ({"strategy": "allreduce", "micro_batches": 8}, {"rate": 1e7}),
    ({"strategy": "allreduce", "micro_batches": 4, "interleave": 2}, {"rate": 1e8}),
    (
        {"strategy": "allreduce", "micro_batches": 4, "interleave": 2, "overlap_forward_backward": True},
        {"rate": 1e8},
    ),
    (
        {"strategy": "allreduce", "micro_batches": 2, "overlap_forward_backward": True, "delay_wgrad": 2},
        {"rate": 1e8},
    ),
    (
        {"strategy": "allreduce", "overlap_grad_reduce": True, "exchange_every": 2, "delay_wgrad": 1},
        {"rate": 1e8},
    ),
    ({"strategy": "diloco", "every": 4, "exchange_every": 2, "delay_wgrad": 1}, {"rate": 1e9}),
    ({"strategy": "butterfly", "stages": 4, "micro_batches": 8, "interleave": 4}, {"rate": 1e9}),
    ({"strategy": "butterfly", "stages": 4, "micro_batches": 8}, {"rate": 1e7}),
    ({"strategy": "diloco", "every": 5, "stages": 2, "micro_batches": 16}, {"rate": 1e8}),
    ({"strategy": "diloco", "every": 6, "stages": 12, "micro_batches": 8}, {"rate": 1e8, "egress": 1.5e8}),
    (
        {"strategy": "local_sgd", "every": 7, "exchange_every": 3, "stages": 3, "micro_batches": 4},
        {"rate": 1e8},
    ),
    ({**STREAMING, "micro_batches": 4}, {"rate": 2e7}),
    ({**STREAMING, "stages": 4, "micro_batches": 16}, {"rate": 2e6}),
    ({**STREAMING, "exchange": "local", "stages": 4, "micro_batches": 4}, {"rate": 2e6}),
    ({**STREAMING, "exchange": "weights", "stages": 2, "micro_batches": 4}, {"rate": 1e8}),
    ({"strategy": "diloco", "every": 4, "replicated": 6, "pinned": (6, 6, 6)}, {"rate": 1e7}),
    ({"strategy": "allreduce", "exchange": "weights", "micro_batches": 8}, {"rate": 1e8}),
]


@pytest.mark.parametrize("uneven", [False, True])
@pytest.mark.parametrize(("changes", "network"), CASES)
def test_fast_engine_matches_the_reference(
    changes: dict[str, object], network: dict[str, float], uneven: bool
) -> None:
    batches = (32, 32, 32) if not uneven else (40, 32, 24)
    even = {"batches": batches, "pinned": (8, 8, 8), "row_codec": "int8"}
    config = Candidate(**(even | changes))  # type: ignore[arg-type]
    fleet = fleet_of(uneven=uneven, **network)
    fast = Simulator(JOB, fleet, config)
    plain = Simulator(JOB, fleet, config, plain=True)
    for index in range(2 * config.every + 3):
        fast.step(index)
        plain.step(index)
    assert fast.now == pytest.approx(plain.now, rel=1e-6)
    np.testing.assert_allclose(fast.links.sent, plain.links.sent, rtol=1e-12)
    assert fast.waits == pytest.approx(plain.waits, rel=1e-6, abs=1e-9)


@pytest.mark.parametrize(("changes", "network"), CASES)
def test_prediction_matches_simulating_every_step(
    changes: dict[str, object], network: dict[str, float]
) -> None:
    even = {"batches": (32, 32, 32), "pinned": (8, 8, 8), "row_codec": "int8", "every": 1}
    config = Candidate(**(even | changes))  # type: ignore[arg-type]
    if config.every > 1:
        config = replace(config, every=3 * config.every)
    fleet = fleet_of(uneven=True, **network)
    result = predict(JOB, fleet, config)
    simulator = Simulator(JOB, fleet, config)
    period = config.every * config.exchange_every
    warm = MOST_ROUNDS * period
    steps = 12 * period
    for index in range(warm):
        simulator.step(index)
    begun = simulator.now
    sent = simulator.links.sent.copy()
    for index in range(warm, warm + steps):
        simulator.step(index)
    assert [result.step_s] * 3 == pytest.approx(((simulator.now - begun) / steps).tolist(), rel=1e-6)
    for link, size in result.wan_bytes.items():
        assert size == pytest.approx((simulator.links.sent - sent)[link] / steps, rel=1e-9)


@pytest.mark.parametrize("ratio", [0.3, 0.9, 3.0])
def test_forward_backward_overlap_takes_the_maximum_of_compute_and_transfer(ratio: float) -> None:
    job = Job(model={**SHAPE, "first_k_dense": 0, "vocab_size": 64}, sequence_length=128, batch=9216)
    config = Candidate(
        strategy="diloco", every=9, batches=(3072,) * 3, pinned=(8,) * 3, micro_batches=16, interleave=4
    )

    def step(rate: float, overlaps: bool) -> tuple[float, float]:
        simulator = Simulator(
            job, fleet_of(rate=rate, uneven=False), replace(config, overlap_forward_backward=overlaps)
        )
        simulator.step(0)
        return simulator.now.max(), simulator.links.sent.max()

    computing_s, sent = step(1e15, False)
    (without_s, _), (with_s, same) = (
        step(sent / (ratio * computing_s), overlaps) for overlaps in (False, True)
    )
    assert same == pytest.approx(sent)
    assert with_s == pytest.approx(max(1, ratio) * computing_s, rel=0.03)
    assert (without_s > 1.08 * with_s) == (ratio == 0.9)


@pytest.mark.parametrize("ratio", [1e-6, 0.6, 3.0])
def test_delayed_wgrad_fills_waits_and_conserves_compute(ratio: float) -> None:
    job = Job(model={**SHAPE, "first_k_dense": 0, "vocab_size": 64}, sequence_length=128, batch=9216)
    config = Candidate(strategy="allreduce", batches=(3072,) * 3, pinned=(8,) * 3, micro_batches=2)

    def step(rate: float, delay_wgrad: int) -> Simulator:
        simulator = Simulator(
            job, fleet_of(rate=rate, uneven=False), replace(config, delay_wgrad=delay_wgrad)
        )
        simulator.step(0)
        return simulator

    def busy_s(simulator: Simulator) -> float:
        return simulator.now.mean() - sum(simulator.waits.values())

    free = step(1e15, 0)
    computing_s = free.now.max()
    sent = free.links.sent.max()
    plain, delaying = (step(sent / (ratio * computing_s), delay_wgrad) for delay_wgrad in (0, 2))
    assert busy_s(delaying) == pytest.approx(busy_s(plain))
    assert min(delaying.waits.values()) >= 0
    assert max(busy_s(plain), ratio * computing_s) <= delaying.now.max() <= plain.now.max()
    assert (plain.now.max() - delaying.now.max() > 0.02 * computing_s) == (ratio > 0.1)
    assert delaying.traffic.memory[0].total > plain.traffic.memory[0].total
