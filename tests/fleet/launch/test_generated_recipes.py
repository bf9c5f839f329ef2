"""The planner's recipes train unmodified. This is a short form of `benchmarks.planning.generated_recipes`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest
import yaml

from benchmarks.planning.generated_recipes import Row, rows_of, trained
from moe_fragment.observe import RunLog
from moe_fragment.planning.simulator.links import FRAME_BYTES
from moe_fragment.planning.simulator.step import COMMIT_VOTE_BYTES
from moe_fragment.train.preflight.dry_run import dry_run_report
from tests.fleet.harness import Fleets
from tests.fleet.train.test_cross_cluster_pipeline import TIED, Case
from tests.train.runs import train


@pytest.fixture(scope="module")
def rows() -> list[Row]:
    return list(rows_of("two-local", "demo"))


def test_best_plan_of_each_strategy_trains(rows: list[Row], fleets: Fleets, tmp_path: Path) -> None:
    rows = [*rows, *rows_of("two-local", "demo", steps=10_000)]
    rows += rows_of(
        "two-local", "demo", strategies=["local_sgd"]
    )  # unasked, pre-training gets DiLoCo instead
    of_two = [row for row in rows if "sync" in row.recipe and len(row.recipe["train"]["shares"]) == 2]
    best = {row.recipe["sync"]["strategy"]: row for row in reversed(of_two)}
    assert len(best) > 4
    assert {"diloco", "local_sgd"} <= best.keys()
    for strategy, row in best.items():
        (tmp_path / strategy).mkdir()
        trained(replace(row, is_launched=False).within(3), fleets, tmp_path / strategy)


@pytest.mark.slow
def test_cross_cluster_pipeline_launches(rows: list[Row], fleets: Fleets, tmp_path: Path) -> None:
    (row,) = [row for row in rows if "cross_cluster_pipeline" in row.recipe]
    trained(replace(row, is_launched=True), fleets, tmp_path)


@pytest.mark.parametrize(("rows", "dtype"), [("none", "fp32"), ("none", "bf16"), ("int4_int8", "bf16")])
def test_cross_cluster_pipeline_traffic_matches_prediction(
    fleets: Fleets, tmp_path: Path, rows: str, dtype: str
) -> None:
    """Payload bytes match exactly: activations between neighbours, and a tied embedding between the ends."""
    case = Case((1, 1, 1), (1, 2, 1), ("zero1", "zero3", "zero2"), rows=rows, config=TIED)
    recipe = case.recipe(tmp_path, dtype=dtype, steps=1)
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    predicted = [link["bytes_per_step"] for link in dry_run_report(tmp_path / "recipe.yaml")["links"]]
    fleets(1, 1, 1).run(train, recipe)
    sent_CC = RunLog(tmp_path / "run").wan_bytes()[0, ..., 0].sum(axis=-1)
    expected = [
        sent_CC[source, target]
        + COMMIT_VOTE_BYTES
        + FRAME_BYTES * (3 + case.accumulation * (abs(source - target) == 1))
        for source in range(3)
        for target in range(3)
        if source != target
    ]
    assert predicted == pytest.approx(expected, abs=0.5)
