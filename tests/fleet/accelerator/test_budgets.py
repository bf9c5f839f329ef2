"""A training step stays within its budgets of operators and host waits, whatever the model's size."""

from __future__ import annotations

import functools
from collections.abc import Callable

import pytest

from benchmarks.train.device_cost import STOCK, describe_lines, measure, save_model, summarize
from tests.fleet.harness import Fleets
from tests.simulated_accelerator import Trace, count_by_line

pytestmark = pytest.mark.usefixtures("fleets")

Step = Callable[..., Trace]

BUDGETS = {
    "dispatch": {"operators": 4250, "grouped_mm": 320, "transfer_waits": 41, "other_waits": 10},
    "one-cluster": {"operators": 3230, "grouped_mm": 160, "transfer_waits": 0, "other_waits": 10},
    "dispatch-int4": {"operators": 4650, "grouped_mm": 320, "transfer_waits": 41, "other_waits": 10},
    "replicas": {"operators": 3960, "grouped_mm": 280, "transfer_waits": 1, "other_waits": 10},
    "pre-training": {"operators": 12000, "grouped_mm": 192, "transfer_waits": 81, "other_waits": 36},
}
"""The limits for four layers. Those for operators leave about 3% for other library versions."""
VARIANTS = [pytest.param(name, marks=() if name == "dispatch" else pytest.mark.slow) for name in BUDGETS]


@pytest.fixture(scope="module")
def step(fleets: Fleets, tmp_path_factory: pytest.TempPathFactory) -> Step:
    @functools.cache
    def trace_step(variant: str, *, layers: int = 4, experts: int = 24) -> Trace:
        return measure(fleets, save_model(tmp_path_factory.mktemp("model"), layers, experts), variant)

    return trace_step


@pytest.mark.parametrize("variant", VARIANTS)
def test_step_is_within_budget(step: Step, variant: str) -> None:
    counts = summarize(step(variant))
    for name, limit in BUDGETS[variant].items():
        assert counts[name] <= limit, f"{counts}\n{describe_lines(step(variant))}"


@pytest.mark.slow
def test_operators_against_stock(step: Step) -> None:
    assert len(step("dispatch").operators) <= 1.5 * len(step(STOCK).operators)


@pytest.mark.parametrize("variant", VARIANTS)
def test_cost_does_not_grow_with_the_experts(step: Step, variant: str) -> None:
    """Checksums batch tensors of equal size. Neither count is a power of two, so no sizes coincide by chance."""
    few = step(variant)
    many = step(variant, experts=48)
    added = count_by_line(many.operators) - count_by_line(few.operators)
    assert len(many.operators) <= len(few.operators), added
    assert len(many.waits) <= len(few.waits), describe_lines(many)


@pytest.mark.parametrize("variant", VARIANTS)
def test_waits_do_not_grow_with_the_tensors(step: Step, variant: str) -> None:
    few = step(variant, layers=1)
    many = step(variant)
    assert summarize(many)["other_waits"] <= summarize(few)["other_waits"], describe_lines(many)
