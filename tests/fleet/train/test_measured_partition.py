"""The memory estimate of measured partitions matches DeepSpeed, and a run resumes if its best partition changes."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.observe import RunLog
from moe_fragment.planning.cost_model.model_state import zero_state
from moe_fragment.run_directory import checkpoint_path
from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_remote_storage import CONSTANT, SECRET, assert_same_state, run_recipe
from tests.fleet.recovery.test_resume import copy_run_until
from tests.fleet.train.test_cross_cluster_pipeline import Case
from tests.remote_storage.disks import PASSWORD
from tests.train.runs import losses_of, recipe_for, run_on, train

pytestmark = pytest.mark.slow


def held_bytes_per_parameter(rank: Rank, recipe: dict[str, Any]) -> float:
    """Train, and count the storage of the bf16 optimizer's tensors after the last backward pass."""
    with run_on(rank, recipe) as run:
        zero = run.fleet.backend.deepspeed.optimizer
        weights = [weight for group in zero.bf16_groups for weight in group]
        gradients = run.fleet.backend.gradients
        finish = gradients.finish_backward
        held = []

        def finish_and_count(**options: Any) -> None:
            finish(**options)
            tensors = [
                *weights,
                *(weight.grad for weight in weights if weight.grad is not None),
                *zero.fp32_groups_gradients_flat,
                *zero.fp32_groups_flat_partition,
                *(state[key] for state in zero.optimizer.state.values() for key in ("exp_avg", "exp_avg_sq")),
            ]
            storages = [tensor.untyped_storage() for tensor in tensors]
            held.append(sum({storage.data_ptr(): storage.nbytes() for storage in storages}.values()))

        with mock.patch.object(gradients, "finish_backward", finish_and_count):
            run.train()
        return held[-1] / sum(weight.numel() for weight in weights)


def test_estimate_matches_the_tensors_of_bf16_zero1(fleets: Fleets, tmp_path: Path) -> None:
    recipe = Case((2, 1), (2, 2), ("zero1", "zero1")).recipe(tmp_path, dtype="bf16", steps=2)
    for ranks in fleets(2, 1).run(held_bytes_per_parameter, recipe):
        expected = zero_state(1, "bf16", 1, len(ranks)).total_bytes
        assert ranks == pytest.approx([expected] * len(ranks), rel=0.001)


def test_cross_cluster_run_keeps_a_partition_that_no_longer_seems_to_fit(
    fleets: Fleets, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(SECRET, PASSWORD)

    def run(name: str, layers: tuple[int, ...] | None, steps: int) -> set[Any]:
        case = Case((2, 1), layers, ("zero1", "zero1"))
        recipe = case.recipe(
            tmp_path, name, "bf16", steps=steps, remote_storage=str(tmp_path / "store"), **CONSTANT
        )
        recipe["topology"]["clusters"][1]["memory"] = "100 kB"
        return run_recipe(fleets, recipe, case.sizes)

    assert run("new", None, 1) == {0}
    assert Checkpoint(checkpoint_path(tmp_path / "new" / "bob", 1)).manifest.chain == {"ada": 3, "bob": 1}
    assert run("expected", (1, 3), 3) == {0}

    assert run("run", (1, 3), 1) == {0}
    assert run("run", None, 2) == {1}
    shutil.rmtree(tmp_path / "run")
    assert run("run", None, 3) == {2}
    assert_same_state(tmp_path / "run", tmp_path / "expected", 3)


def train_with_bounds(rank: Rank, recipe: dict[str, Any], bounds: list[int]) -> int:
    """Train as if the measurements had favored these stage boundaries."""
    with mock.patch("moe_fragment.backends.deepspeed.pipeline.layer_costs.balance", return_value=bounds):
        return train(rank, recipe)


def test_stages_within_a_cluster_resume_with_other_boundaries(fleets: Fleets, tmp_path: Path) -> None:
    recipe = recipe_for(
        tmp_path, sizes=(2, 2), steps=3, gradient_accumulation_steps=2, checkpoint_every=1, keep_checkpoints=3
    )
    recipe["deepspeed"]["config"] = {
        "bf16": {"enabled": True},
        "data_types": {"grad_accum_dtype": "fp32"},
        "pipeline": {"stages": 2, "partition": "measured"},
    }
    fleet = fleets(2, 2, stages=2)
    fleet.run(train_with_bounds, recipe, [0, 2, 5])
    moved = copy_run_until(tmp_path, recipe, 1, "moved")
    assert fleet.run(train_with_bounds, moved, [0, 3, 5]) == [[1, 1], [1, 1]]
    events = RunLog(tmp_path / "moved").events
    assert events.loc[events["kind"] == "stages", "message"].nunique() == 2
    assert losses_of(tmp_path, moved) == pytest.approx(losses_of(tmp_path, recipe), abs=1e-3)
