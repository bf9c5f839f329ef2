"""Tests budgets, deadlines, single-cluster plans, checkpointing, offloading and batch advice."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.planning import Plan, plan, predict
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.search.advice import summarize
from moe_fragment.planning.search.layouts import padded_batches
from moe_fragment.planning.search.recipe_writer import model_fields, write_recipe
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import LEVELS, Level
from moe_fragment.settings.deepspeed import offloads
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import job_from_recipe
from tests.planning.search.fleets import fleet, job, site

TOKENS = 1e10
UNEQUAL = fleet(site("cheap"), site("costly", usd_per_hour=20.0), bytes_per_s=1e10)


def plan_with(objective: Any = "fastest", **limits: float) -> Plan:
    return plan(job(tokens=TOKENS, **limits), UNEQUAL, objective=objective, exchange=["local"])


@pytest.fixture(scope="module")
def costs() -> dict[tuple[str, ...], tuple[float, float]]:
    """Return the time and cost of each cluster subset without limits."""
    return {
        row.clusters: (
            TOKENS / row.useful_tokens_per_s,
            TOKENS / 1e9 * (row.usd_per_billion_useful_tokens or 0),
        )
        for row in plan_with().choices
    }


@pytest.mark.slow
def test_budget_excludes_the_expensive_cluster(costs: dict[tuple[str, ...], tuple[float, float]]) -> None:
    result = plan_with(budget_usd=1.1 * costs["cheap",][1])
    assert result.best.clusters == ("cheap",)
    assert result.best_launchable is result.best
    assert result.advice[0].startswith("Within ")
    both = next(row for row in result.rows if len(row.clusters) == 2)
    assert "over the limit" in summarize(both)
    assert plan_with(budget_usd=1.1 * costs["cheap", "costly"][1]).best.clusters == ("cheap", "costly")


def test_deadline_includes_the_expensive_cluster(costs: dict[tuple[str, ...], tuple[float, float]]) -> None:
    alone_s = costs["cheap",][0]
    assert plan_with("cheapest", deadline_s=1.1 * alone_s).best.clusters == ("cheap",)
    assert plan_with("cheapest", deadline_s=0.9 * alone_s).best.clusters == ("cheap", "costly")


def test_unreachable_limits_are_reported(costs: dict[tuple[str, ...], tuple[float, float]]) -> None:
    result = plan_with(budget_usd=costs["cheap",][1] / 2)
    assert result.best_launchable is None
    assert result.best.clusters == ("cheap",)
    assert result.advice[0].startswith("No plan stays within ")
    assert result.advice[0].endswith("reaches 5e+09 within the limit")


def test_a_budget_needs_prices() -> None:
    with pytest.raises(FieldError, match=r"clusters\.a\.usd_per_hour: required to plan within a budget"):
        plan(job(tokens=TOKENS, budget_usd=1.0), fleet(site("a", usd_per_hour=None)))


def test_single_cluster_plans_compare_layouts() -> None:
    result = plan(job(), fleet(site("a", host_memory_bytes=1e11)))
    assert {(row.candidate.recompute, row.candidate.offload) for row in result.rows} == {
        (recompute, offload) for recompute in (False, True) for offload in (False, True)
    }
    assert len({row.inside for row in result.rows}) == len(result.rows)
    assert (result.best.candidate.recompute, result.best.candidate.offload) == (False, False)


def test_checkpointing_is_chosen_when_memory_requires_it() -> None:
    long, tight = job(sequence_length=32768), fleet(site("a", ranks=1, memory_bytes=20e9))
    result = plan(long, tight)
    assert "activation checkpointing" in result.best.inside
    assert any(message.startswith("Set model.activation_checkpointing") for message in result.advice)
    with pytest.raises(FieldError, match="do not fit"):
        plan(long, tight, recompute=False, offload=False)


@pytest.mark.parametrize("level", LEVELS)
def test_the_fastest_level_that_fits_is_chosen(level: Level) -> None:
    long = job(sequence_length=32768, batch=1)
    needed = plan(long, fleet(site("a", ranks=1)), recompute=level).best.prediction.memory[0].total
    result = plan(long, fleet(site("a", ranks=1, memory_bytes=1.001 * needed / USABLE_SHARE)), offload=False)
    assert model_fields(result.best) == {"activation_checkpointing": level}
    advice = f"Set model.activation_checkpointing: {str(level).lower()};"
    assert any(message.startswith(advice) for message in result.advice) == bool(level)


def test_a_measured_step_pays_for_recomputation_too() -> None:
    def step_s(recomputed: bool, recompute: bool) -> float:
        measured = fleet(site("a", ranks=1, step_s_per_token=1e-3, step_recomputed=recomputed))
        return plan(job(), measured, recompute=recompute).best.prediction.step_s / job().tokens_per_step

    assert step_s(True, True) == pytest.approx(1e-3, rel=1e-3) == step_s(False, False)
    assert 1.2e-3 < step_s(False, True) < 4e-3 / 3
    assert 0.75e-3 < step_s(True, False) < 0.85e-3


def test_the_optimizer_is_offloaded_where_nothing_else_fits() -> None:
    small = site("a", ranks=1, memory_bytes=6e9)
    best = plan(job(), fleet(small)).best
    assert best.candidate.offload
    assert not best.obstacles
    assert "of host memory per rank" in summarize(best)
    assert best.prediction.step_s > plan(job(), fleet(site("a", ranks=1))).best.prediction.step_s
    with pytest.raises(FieldError, match="do not fit: at best a rank of a needs"):
        plan(job(), fleet(small), offload=False)
    with pytest.raises(FieldError, match=r"a rank of a needs [\d.]+ GB of host memory"):
        plan(job(), fleet(replace(small, host_memory_bytes=1e9)))


@pytest.mark.parametrize("chosen", [False, True])
def test_checkpointing_and_offload_are_written_to_the_recipe(tmp_path: Path, chosen: bool) -> None:
    other = [f"model.activation_checkpointing={str(not chosen).lower()}"]
    recipe = Recipe.load("demo", other + ([] if chosen else ["deepspeed=zero3-offload-fp32"]))
    sites = fleet(*(site(name, ranks=1) for name in recipe.fleet().names))
    row = plan(
        job_from_recipe(recipe), sites, exchange=["local"], launchable=True, recompute=chosen, offload=chosen
    ).best
    written = Recipe.load(write_recipe(row, recipe.fleet(), tmp_path / "planned.yaml", recipe))
    assert written.model.activation_checkpointing is chosen
    assert offloads(written.deepspeed_config(row.clusters[0])) is chosen


def test_full_batch_is_suggested() -> None:
    result = plan(job(batch=50), fleet(site("a")))
    best = result.best
    assert best.full_batch == 56
    assert any("Use --batch 56 to fill every micro-batch: 12.0% more" in message for message in result.advice)
    full = replace(best.candidate, batches=padded_batches(best.fleet, best.candidate))
    assert predict(job(batch=56), best.fleet, full).step_s == pytest.approx(best.prediction.step_s)
    assert not any("--batch" in message for message in plan(job(batch=56), fleet(site("a"))).advice)


def test_micro_batches_need_not_be_a_power_of_two() -> None:
    """Each rank has eleven sequences and memory for only one at a time."""
    result = plan(job(batch=88, sequence_length=32768), fleet(site("a", memory_bytes=40e9)), recompute=False)
    best = next(row for row in result.rows if row.candidate.stages == 1)
    assert (best.candidate.micro_batches, best.full_batch) == (11, 88)


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"vector_bytes_per_s": 3e12}, "Speed: estimated from well-tuned frameworks"),
        ({"vector_bytes_per_s": 3e12, "step_s_per_token": 1e-5}, "Speed: measured with this package"),
        ({"vector_bytes_per_s": 3e12, "slowdown": 2.0}, "Speed: a range"),
        ({}, "Speed: estimated from a fixed MFU"),
    ],
)
def test_advice_states_the_source_of_the_speed(changes: dict[str, float], words: str) -> None:
    assert plan(job(), fleet(site("a", **changes))).advice[-1].startswith(words)


def test_fp8_is_planned_and_marked() -> None:
    able = site("a", vector_bytes_per_s=3e12, fp8_flops=8e14)
    wide, narrow = (
        plan(job(model=model, fp8=True), fleet(able)).best.tokens_per_s
        / plan(job(model=model), fleet(able)).best.tokens_per_s
        for model in ("OLMo-2-7B", "Granite-3.0-1B-A400M")
    )
    assert narrow < 1.1 < 1.3 < wide < 2
    assert plan(job(fp8=True), fleet(able)).best.obstacles == ("fp8",)
    old = plan(job(fp8=True), fleet(replace(able, fp8_flops=None)))
    assert old.advice[-1] == "No FP8 rate is known for a; assuming bf16 speed"
    with pytest.raises(
        FieldError, match="dtype: `moe-fragment launch` cannot train in fp8; use bf16 or fp32"
    ):
        plan(job(fp8=True), fleet(able), launchable=True)
