"""Token dropping thresholds keep dispatch traffic within its budget."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.experts.token_dropping import BINS, EDGES
from moe_fragment.runtime.traffic_budget import TrafficBudget, next_debt, next_threshold
from moe_fragment.settings.sections import ExpertsConfig
from tests.fabric.pair import fabrics
from tests.fleet.harness import topology_of


@pytest.mark.parametrize("allowed", [0.9, 0.5, 0.2, 0.05])
@pytest.mark.parametrize("shape", [(2.0, 6.0), (0.7, 0.7), (30.0, 30.0)])
def test_threshold_meets_the_budget(allowed: float, shape: tuple[float, float]) -> None:
    """For any score distribution, mean traffic from step 10 on is within 5 % of the budget."""
    rng = np.random.default_rng(0)
    threshold = 0.0
    usage = []
    for _ in range(60):
        scores = rng.beta(*shape, size=2000)
        usage.append(float((scores >= threshold).mean()))
        counts = np.histogram(scores, bins=EDGES)[0]
        threshold = next_threshold(counts, threshold, usage[-1] / allowed)
    assert np.mean(usage[10:]) == pytest.approx(allowed, rel=0.05)


@pytest.mark.parametrize("allowed", [0.8, 0.45, 0.2])
def test_excess_traffic_is_compensated(allowed: float) -> None:
    """Despite an unlimited first step and varying batches, each 50-step window is within 5 % of the budget."""
    rng = np.random.default_rng(0)
    threshold = 0.0
    debt = 0.0
    usage = []
    for _ in range(300):
        scores = rng.beta(2, 12, size=2000) * rng.uniform(0.8, 1.2)
        usage.append(float((scores >= threshold).mean()) / allowed)
        debt = next_debt(debt, usage[-1])
        threshold = next_threshold(np.histogram(scores, bins=EDGES)[0], threshold, usage[-1], debt)
    assert np.reshape(usage, (6, 50)).mean(axis=1) == pytest.approx(1, rel=0.05)
    assert np.mean(usage) == pytest.approx(1, rel=0.01)


def test_a_budget_that_was_not_used_is_not_saved_up() -> None:
    debt = 0.0
    for _ in range(1000):
        debt = next_debt(debt, 0.1)
    assert next_threshold(np.ones(BINS), 0.0, 1.2, debt) > 0


def test_ample_budget_drops_nothing() -> None:
    assert next_threshold(np.ones(BINS), 0.0, 0.8) == 0.0


def test_threshold_recovers() -> None:
    """Dispatch resumes when a link recovers, even if all tokens were being dropped."""
    threshold = 0.999
    for _ in range(8):
        threshold = next_threshold(np.ones(BINS), threshold, 0.0)
    assert threshold == 0.0


def test_fraction_uses_the_mean_step_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The step before a dispatch step routes locally and is much shorter, so it must not set the budget."""
    clock = iter([100.0, 110.0, 111.0, 112.0, 119.0, 120.0, 121.0])
    monkeypatch.setattr("moe_fragment.runtime.traffic_budget.time", SimpleNamespace(monotonic=clock.__next__))
    config = ExpertsConfig(traffic_budget_fraction=0.5, exchange_every=3)
    model = SimpleNamespace(enable_token_dropping=lambda _: None)
    budget = TrafficBudget(config, topology_of((1, 1)), fabrics(2)[0], model, Progress())
    step_times = []
    for _ in range(7):
        budget.begin()
        step_times.append(budget.report().step_s)
    assert step_times[::3] == [0.0, 4.0, 3.0]


def test_evaluation_does_not_count_as_step_time(monkeypatch: pytest.MonkeyPatch) -> None:
    clock = iter([100.0, 162.0])
    monkeypatch.setattr("moe_fragment.runtime.traffic_budget.time", SimpleNamespace(monotonic=clock.__next__))
    config = ExpertsConfig(traffic_budget_fraction=0.5)
    model = SimpleNamespace(enable_token_dropping=lambda _: None)
    budget = TrafficBudget(config, topology_of((1, 1)), fabrics(2)[0], model, Progress())
    budget.begin()
    budget.exclude_pause(60.0)
    budget.begin()
    assert budget.report().step_s == 2.0
