"""Prices that hold what tokens take to what they may take."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.experts.token_dropping import BINS, EDGES
from moe_fragment.runtime.traffic_budget import Budget, next_debt, next_price
from moe_fragment.settings.sections import ExpertsConfig
from tests.fabric.pair import fabrics
from tests.fleet.harness import topology_of


@pytest.mark.parametrize("allowed", [0.9, 0.5, 0.2, 0.05])
@pytest.mark.parametrize("shape", [(2.0, 6.0), (0.7, 0.7), (30.0, 30.0)])
def test_prices_hold_a_budget(allowed: float, shape: tuple[float, float]) -> None:
    """Whatever trips are worth; over 50 steps, from the tenth on, within 5 %."""
    draw = np.random.default_rng(0)
    price, taken = 0.0, []
    for _ in range(60):
        worths = draw.beta(*shape, size=2000)
        taken.append(float((worths >= price).mean()))
        counts = np.histogram(worths, bins=EDGES)[0]
        price = next_price(counts, price, taken[-1] / allowed)
    assert np.mean(taken[10:]) == pytest.approx(allowed, rel=0.05)


@pytest.mark.parametrize("allowed", [0.8, 0.45, 0.2])
def test_what_was_taken_too_much_is_paid_back(allowed: float) -> None:
    """The first step is free, and no batch is like the last one: any 50 steps are within 5 %."""
    draw = np.random.default_rng(0)
    price, debt, taken = 0.0, 0.0, []
    for _ in range(300):
        worths = draw.beta(2, 12, size=2000) * draw.uniform(0.8, 1.2)
        taken.append(float((worths >= price).mean()) / allowed)
        debt = next_debt(debt, taken[-1])
        price = next_price(np.histogram(worths, bins=EDGES)[0], price, taken[-1], debt)
    assert np.reshape(taken, (6, 50)).mean(axis=1) == pytest.approx(1, rel=0.05)
    assert np.mean(taken) == pytest.approx(1, rel=0.01)


def test_a_budget_that_was_not_used_is_not_saved_up() -> None:
    debt = 0.0
    for _ in range(1000):
        debt = next_debt(debt, 0.1)
    assert next_price(np.ones(BINS), 0.0, 1.2, debt) > 0


def test_a_budget_above_what_is_asked_for_costs_nothing() -> None:
    assert next_price(np.ones(BINS), 0.0, 0.8) == 0.0


def test_trips_come_back() -> None:
    """When a link is faster again, also if all were left out."""
    price = 0.999
    for _ in range(8):
        price = next_price(np.ones(BINS), price, 0.0)
    assert price == 0.0


def test_a_share_is_of_the_mean_step(monkeypatch: pytest.MonkeyPatch) -> None:
    """Before a step in which tokens travel comes one in which they stay, which is far shorter."""
    clock = iter([100.0, 110.0, 111.0, 112.0, 119.0, 120.0, 121.0])
    monkeypatch.setattr("moe_fragment.runtime.traffic_budget.time", SimpleNamespace(monotonic=clock.__next__))
    config, model = (
        ExpertsConfig(link_share=0.5, exchange_every=3),
        SimpleNamespace(enable_token_dropping=lambda _: None),
    )
    budget = Budget(config, topology_of((1, 1)), fabrics(2)[0], model, Progress())
    told = []
    for _ in range(7):
        budget.begin()
        told.append(budget.numbers()[0])
    assert told[::3] == [0.0, 4.0, 3.0]
