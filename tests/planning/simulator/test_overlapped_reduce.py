"""Tests the simulation of a gradient all-reduce that overlaps with backward."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.parameters import count, count_overlappable
from moe_fragment.planning.job import Job
from moe_fragment.planning.simulator.step import Simulator
from moe_fragment.schema import FieldError
from tests.planning.simulator.test_fast import SHAPE, fleet_of

JOB = Job(model={**SHAPE, "hidden_size": 2048}, sequence_length=128, batch=288)
LATE = Candidate(strategy="allreduce", batches=(96,) * 3, pinned=(8,) * 3, exchange="local")


def step(how: Candidate, rate: float) -> Simulator:
    simulator = Simulator(JOB, fleet_of(rate=rate, uneven=False), how)
    simulator.step(0)
    return simulator


@pytest.mark.parametrize("exchange", ["local", "tokens", "weights"])
@pytest.mark.parametrize("rate", [1e6, 1e8, 1e10])
def test_overlap_shortens_the_wait_for_equal_traffic(exchange: Any, rate: float) -> None:
    late, early = (
        step(replace(LATE, exchange=exchange, overlap_grad_reduce=early), rate) for early in (False, True)
    )
    np.testing.assert_allclose(early.links.sent, late.links.sent)
    assert early.now.max() >= early.links.sent.max() / rate
    rest = 1 - count_overlappable(JOB.model) / count(JOB.model).trunk
    assert rest * late.waits["sync"] <= early.waits["sync"] < late.waits["sync"]
    assert early.waits["local"] > late.waits["local"], "the cluster sums them twice"


def test_local_routing_allows_more_overlap() -> None:
    def saved_s(exchange: Any) -> float:
        late, early = (
            step(replace(LATE, exchange=exchange, overlap_grad_reduce=early), 1e7) for early in (False, True)
        )
        return late.waits["sync"] - early.waits["sync"]

    assert saved_s("local") > 2 * saved_s("tokens")


@pytest.mark.parametrize(("zero", "copies"), [(1, 1 / 12), (2, 1)])
def test_overlapped_gradients_are_not_sharded(zero: Any, copies: float) -> None:
    """Under ZeRO-1 they are unsharded anyway, and each of the 12 ranks copies only its part."""
    late, early = (
        step(replace(LATE, zero=zero, overlap_grad_reduce=early), 1e9).traffic.memory[0]
        for early in (False, True)
    )
    assert early.total - late.total == pytest.approx(4 * copies * count_overlappable(JOB.model))


@pytest.mark.parametrize("other", [{"zero": 3}, {"strategy": "diloco", "every": 4}])
def test_unsupported_layouts_are_rejected(other: dict[str, Any]) -> None:
    with pytest.raises(
        FieldError, match=r"overlap_grad_reduce: .*(no rank has a layer's whole|do not all-reduce) gradient"
    ):
        step(replace(LATE, overlap_grad_reduce=True, **other), 1e9)
