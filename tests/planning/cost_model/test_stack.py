"""Tests the predicted speed range against published runs of similar software stacks."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning import Job, predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model import accumulation
from moe_fragment.planning.search.ranking_table import cells
from moe_fragment.planning.search.render import row_json
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.simulator import traffic
from moe_fragment.planning.sites import fleet_of
from moe_fragment.topology import Topology

PAGE = Path(__file__).parents[3] / "docs" / "benchmarks" / "planner.md"
DAY = "2026-11-30"


def sharded(model: str, gpus: int, cluster: dict[str, Any] | None = None, **options: Any) -> PlanRow:
    """Predict the layout of TRL's benchmark: fully sharded, with one sequence of 16,384 tokens per H100."""
    hardware = {"accelerator": "h100", "ranks_per_node": 8, "bandwidth": "400 Gbit/s", **(cluster or {})}
    topology = Topology.from_dict({"clusters": [{"name": "a", "processes": gpus, **hardware}]})
    fleet, _ = fleet_of(topology, dtype="bf16", **options)
    job = Job(model=model, sequence_length=16384, batch=gpus, activation_checkpointing=True)
    layout = Candidate(strategy="allreduce", batches=(gpus,), pinned=(job.model.num_experts,), zero=3)
    return make_row(job, fleet, layout, predict(job, fleet, layout))


def rates(model: str, gpus: int) -> list[float]:
    """Return both ends of the predicted tokens/s per GPU, without checkpoints."""
    row = sharded(model, gpus)
    return [16384 / end.prediction.step_s for end in (row, row.best_case)]


def test_slowdowns_reproduce_the_runs_they_were_fitted_on(monkeypatch: pytest.MonkeyPatch) -> None:
    assert rates("Qwen3-30B-A3B", 32)[0] == pytest.approx(3184, rel=0.01)
    monkeypatch.setattr(accumulation, "DEEPSPEED_BYTES", accumulation.ADD_BYTES)  # The second run used FSDP2.
    monkeypatch.setattr(traffic, "_traffic_of", traffic._traffic_of.__wrapped__)
    assert rates("Qwen3-30B-A3B", 16)[1] == pytest.approx(5843, rel=0.01)


@pytest.mark.parametrize(("model", "gpus"), [("Qwen3-30B-A3B", 32), ("Qwen3-30B-A3B", 16), ("Qwen3-4B", 16)])
def test_documented_ranges(model: str, gpus: int) -> None:
    low, high = (round(rate, -1) for rate in rates(model, gpus))
    assert f"| {model}, {gpus} | {low:,.0f}–{high:,.0f} |" in PAGE.read_text()  # noqa: RUF001


@pytest.mark.parametrize(
    ("cluster", "options", "is_range"),
    [
        ({}, {}, True),
        ({"measured": {"as_of": DAY, "matmul_tflops": 600}}, {}, True),
        ({"measured": {"as_of": DAY, "matmul_tflops": 600}}, {"mfu": 0.3}, True),
        ({"measured": {"as_of": DAY, "matmul_tflops": 600}, "accelerator": "abacus"}, {}, True),
        ({"measured": {"as_of": DAY, "step_s_per_token": 2e-4}}, {}, False),
        ({}, {"mfu": 0.3}, False),
        ({}, {"tuned": True}, False),
    ],
)
def test_speed_is_a_range_until_it_is_measured_or_given(
    cluster: dict[str, Any], options: dict[str, Any], is_range: bool
) -> None:
    row = sharded("Qwen3-4B", 16, cluster, **options)
    low, high = row_json(row)["tokens_per_s_range"]
    assert low == row.tokens_per_s
    assert high > 1.5 * low if is_range else high == low
    assert ("-" in cells(row)["useful/s"]) == is_range


def test_only_tuned_frameworks_get_several_threads_and_free_checkpoints() -> None:
    ours, tuned = (sharded("Qwen3-4B", 16, tuned=tuned) for tuned in (False, True))
    assert ours.fleet.sites[0].host_speed == 1 < tuned.fleet.sites[0].host_speed
    assert ours.goodput < tuned.goodput == 1
