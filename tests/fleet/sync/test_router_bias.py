"""Under DiLoCo, router biases follow each cluster's own load and are averaged at outer steps."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from moe_fragment.fabric import FAILED, OK
from moe_fragment.placement import place_experts
from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.fleet.training import router_bias
from tests.train.runs import EVERYWHERE, TINY, recipe_for, run_on, state_of, train

RATE = 0.01
STOCK = {
    "architecture": "glm4_moe",
    "config": {**TINY, "n_routed_experts": 6, "moe_intermediate_size": 24, "first_k_dense_replace": 0},
    "router_bias_update_rate": RATE,
}
del STOCK["config"]["router_aux_loss_coef"]
SOME_EVERYWHERE = {"ada": [0, 1, 4, 5], "bob": [2, 3, 4, 5]}
DILOCO = {"strategy": "diloco", "every": 3}


def diloco_recipe(home: Path, sync: dict[str, Any], **more: Any) -> dict[str, Any]:
    return recipe_for(home, sections={**EVERYWHERE, "sync": sync}, **more)


def watched(rank: Rank, recipe: dict[str, Any], fails: int = 0) -> dict[str, Any]:
    """Record step 1's load and biases, and the biases around each outer step. The first `fails` outer steps fail."""
    seen: dict[str, Any] = {"merges": []}
    with run_on(rank, recipe) as run:
        stepper = run.fleet._loop.executor
        model, merge, move, vote = (
            stepper.engine.module,
            stepper.balance.merge,
            stepper.balance.update,
            rank.fabric.vote,
        )

        def moved(load_LE: torch.Tensor) -> None:
            move(load_LE)
            seen.setdefault("first", (load_LE.clone(), router_bias(model)))

        def merged(step: int, *weight: float) -> bool:
            before_LE = router_bias(model)
            outcome = FAILED if rank.place.cluster and len(seen["merges"]) < fails else OK
            with mock.patch.object(rank.fabric, "vote", lambda _, values: vote(outcome, values)):
                went_well = merge(step, *weight)
            seen["merges"].append((step, before_LE, router_bias(model)))
            return went_well

        with (
            mock.patch.object(stepper.balance, "merge", merged),
            mock.patch.object(stepper.balance, "update", moved),
        ):
            run.train()
    return seen


@pytest.mark.parametrize("stock", [False, True], ids=["FragmentMoe", "stock"])
@pytest.mark.parametrize("table", [None, SOME_EVERYWHERE], ids=["replicated", "some pinned"])
def test_biases_follow_local_load_and_are_averaged_over_replicas(
    fleets: Fleets, tmp_path: Path, stock: bool, table: dict[str, list[int]] | None
) -> None:
    recipe = diloco_recipe(tmp_path, DILOCO, steps=7)
    if stock:
        recipe["model"] = STOCK
    if table:
        recipe["placement"] = {"policy": "manual", "table": table}
    (ada, again), (bob,) = fleets(2, 1).run(watched, recipe)
    for seen, sequences in ((ada, 3), (bob, 2)):
        load_LE, bias_LE = seen["first"]
        if table is None:
            assert load_LE.sum(1).tolist() == [sequences * 16 * 2] * 2
            step_LE = RATE * torch.sign(load_LE.mean(1, keepdim=True) - load_LE).float()
            torch.testing.assert_close(bias_LE, step_LE - step_LE.mean(1, keepdim=True))
    placement = place_experts(["ada", "bob"], num_experts=6, layers=2, **recipe["placement"])
    shares_CE = torch.zeros(2, 6)
    for cluster, sequences in enumerate((3, 2)):
        shares_CE[cluster, list(placement.experts_of(0, cluster))] = sequences
    assert [step for step, *_ in ada["merges"]] == [3, 6, 7]
    for one, same, other in zip(ada["merges"], again["merges"], bob["merges"], strict=True):
        assert not torch.equal(one[1], other[1])
        torch.testing.assert_close(
            one[2], (shares_CE[0] * one[1] + shares_CE[1] * other[1]) / shares_CE.sum(0)
        )
        assert torch.equal(one[2], same[2])
        assert torch.equal(one[2], other[2])


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "ada_weight"), [("tokens", 0.6), ("equal", 0.5)])
def test_clusters_are_weighted_as_in_the_outer_step_for_any_rank_count(
    fleets: Fleets, tmp_path: Path, weights: str, ada_weight: float
) -> None:
    merged = []
    for sizes in ((2, 1), (1, 2)):
        sync = {**DILOCO, "weight_by": weights}
        recipe = diloco_recipe(tmp_path, sync, name=f"ada-{sizes[0]}", sizes=sizes, steps=4)
        ada, bob = (ranks[0]["merges"][0] for ranks in fleets(*sizes).run(watched, recipe))
        merged.append((ada[2], ada_weight * ada[1] + (1 - ada_weight) * bob[1]))
    torch.testing.assert_close(merged[0][0], merged[1][0])
    torch.testing.assert_close(*merged[0])


def test_failed_outer_step_changes_nothing_and_the_last_is_retried(fleets: Fleets, tmp_path: Path) -> None:
    (ada, _), (bob,) = fleets(2, 1).run(watched, diloco_recipe(tmp_path, DILOCO, steps=4), 2)
    for seen in (ada, bob):
        changed = [(step, not torch.equal(before, after)) for step, before, after in seen["merges"]]
        assert changed == [(3, False), (4, False), (4, True)]
    assert torch.equal(ada["merges"][-1][2], bob["merges"][-1][2])


@pytest.mark.parametrize(
    "sync",
    [
        {"strategy": "streaming_diloco", "every": 4, "fragments": 2, "overlap": 1},
        {"strategy": "decoupled", "every": 4, "fragments": 2},
        {"strategy": "overlapped_local_sgd"},
    ],
    ids=lambda sync: sync["strategy"],
)
@pytest.mark.parametrize("zero", ["zero1-fp32", "pipeline2-zero1-fp32"])
def test_clusters_save_identical_final_biases(
    fleets: Fleets, tmp_path: Path, sync: dict[str, Any], zero: str
) -> None:
    """The export uses the first cluster's biases."""
    stages = 2 if "pipeline" in zero else 1
    recipe = diloco_recipe(tmp_path, sync, sizes=(2, stages), zero=zero, eval_every=3)
    fleets(2, stages, stages=stages).run(train, recipe)
    state = state_of(tmp_path, recipe, 6)
    names = [key.removeprefix("ada ") for key in state if key.startswith("ada buffer")]
    assert len(names) == 2
    for name in names:
        assert state[f"ada {name}"].any()
        assert torch.equal(state[f"ada {name}"], state[f"bob {name}"])


def test_resume_between_outer_steps(fleets: Fleets, tmp_path: Path) -> None:
    recipe = diloco_recipe(tmp_path, DILOCO, checkpoint_every=2, keep_checkpoints=3)
    fleets(2, 1).run(train, recipe)
    attempt = copy_run_until(tmp_path, recipe, 4, "resumed")
    assert fleets(2, 1).run(train, attempt) == [[4, 4], [4]]
    assert_same_bits(state_of(tmp_path, attempt, 6), state_of(tmp_path, recipe, 6))
