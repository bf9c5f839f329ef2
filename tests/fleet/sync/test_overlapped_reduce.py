"""Overlapping the gradient all-reduce with the last backward pass does not change the step."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from moe_fragment.fabric import OK
from moe_fragment.schema import ConfigError
from moe_fragment.settings.recipe import Recipe
from tests.fleet.faults import Drop, LostVote, Poison
from tests.fleet.harness import Fleets, Rank
from tests.fleet.parity.test_parity import assert_matches_single_process
from tests.fleet.recovery.test_faults import assert_faults_have_no_effect, run_and_compare_ranks
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until
from tests.fleet.training import Pieces, Scenario, canonical, start
from tests.train.runs import recipe_for, state_of, train

EARLY = {"overlap_grad_reduce": True}
CASES = {
    "two rails, a rank without data, all overlap options": Scenario(
        sizes=(2, 2),
        model="fragment",
        share="idle",
        accumulation=2,
        interleave=2,
        ahead=True,
        defer=2,
        sync={**EARLY, "strategy": "butterfly"},
        steps=3,
    ),
    "ZeRO-2, recomputed, tied, periodic dispatch": Scenario(
        sizes=(2, 1),
        model="fragment",
        options={"tie_word_embeddings": True},
        zero="zero2-fp32",
        accumulation=2,
        checkpointing=True,
        exchange_every=2,
        sync=EARLY,
        steps=4,
    ),
    "three clusters": Scenario(sizes=(1, 1, 1), layout="thirds", sync=EARLY, steps=3),
}


@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    assert_matches_single_process(fleets, CASES[name], f"early: {name}")


def order_of(rank: Rank, scenario: Scenario) -> tuple[list[str], list[list[str]], Pieces]:
    """Run a step with small buckets. Return the event order, each bucket's parameters and Adam's first moments."""
    with mock.patch("moe_fragment.sync.allreduce.strategy.MIN_BUCKET_ELEMENTS", 1):
        stepper = start(rank, scenario)
    order: list[str] = []

    def noted(method: str, as_what: str) -> mock._patch:
        original = getattr(rank.fabric, method)
        return mock.patch.object(
            rank.fabric, method, lambda *given: order.append(as_what) or original(*given)
        )

    first_attention = stepper.engine.module.model.layers[0].self_attn
    first_attention.q_proj.weight.register_hook(lambda _: order.append("first layer"))
    with noted("reverse", "rows"), noted("overlapped_collective", "part"), noted("collective", "rest"):
        report = stepper.step(rank.next_step(), scenario.batches(0, rank.place), learning_rate=1e-3)
    assert report.outcome == OK
    shards = stepper.shards
    moments = canonical(rank, stepper, shards.mean_gradients())
    stepper.engine.destroy()
    return order, [[*part.vector.sizes] for part in stepper.sync.buckets], moments


@pytest.mark.parametrize(
    "scenario",
    [
        Scenario(accumulation=2, interleave=3, ahead=True),
        Scenario(accumulation=2, exchange="weights"),
        Scenario(accumulation=2, exchange="local"),
    ],
    ids=lambda scenario: scenario.exchange,
)
def test_buckets_are_sent_between_the_last_dispatch_and_the_end_of_backward(
    fleets: Fleets, scenario: Scenario
) -> None:
    (order, parts, moments), *_ = fleets(1, 1).run(order_of, replace(scenario, sync=EARLY))[0]
    assert len(parts) > 1
    assert "lm_head.weight" in parts[0]
    assert not [name for part in parts for name in part if ".layers.0." in name or "embed" in name]
    assert order.count("part") == len(parts)
    assert order[-len(parts) - 2 :] == ["part"] * len(parts) + ["first layer", "rest"]
    assert ("rows" in order) == (scenario.exchange != "local")
    (_, none, plain), *_ = fleets(1, 1).run(order_of, scenario)[0]
    assert not none
    for name, moment in plain.items():
        assert (moments[name] - moment).norm() <= 1e-6 * moment.norm(), name


@pytest.mark.parametrize("exchange", ["tokens", "local"])
def test_failure_of_either_rail_discards_the_step(fleets: Fleets, exchange: str) -> None:
    """Faults before, during and alongside the overlapped all-reduce are detected without a timeout."""
    scenario = Scenario(sizes=(2, 1), zero="zero2-fp32", exchange=exchange, sync=EARLY)
    beside = [Drop(0, side=True), Drop(1, cluster=1, side=True)]
    trace = assert_faults_have_no_effect(
        fleets, scenario, [*beside, Drop(0), Drop(8 if exchange == "tokens" else 1, cluster=1)]
    )
    assert all("exchange" in reason for reason in trace.reasons[:8:2]), trace.reasons


def test_partial_commit_vote_and_nan_gradient(fleets: Fleets) -> None:
    """The cluster that got the votes starts the next all-reduce alone. Discarded steps leave no partial sums."""
    scenario = Scenario(sizes=(2, 1), exchange="local", sync=EARLY)
    broken = run_and_compare_ranks(
        fleets, scenario, ((0, LostVote(cluster=1)), (1, None), (2, Poison()), (3, None))
    )
    assert (
        broken.committed()
        == run_and_compare_ranks(fleets, scenario, ((0, None), (1, None), (3, None))).committed()
    )
    assert len(broken.outcomes) == 5


def test_resume_with_error_feedback_is_bit_identical(fleets: Fleets, tmp_path: Path) -> None:
    sections = {"sync": {**EARLY, "codec": "int4", "error_feedback": 0.9}}
    recipe = recipe_for(tmp_path, zero="zero1-bf16", sections=sections, steps=3, checkpoint_every=2)
    fleets(2, 1).run(train, recipe)
    again = copy_run_until(tmp_path, recipe, 2, "again")
    fleets(2, 1).run(train, again)
    whole = state_of(tmp_path, recipe, 3)
    assert whole["ada error_feedback lm_head.weight"].any()
    assert_same_bits(whole, state_of(tmp_path, again, 3))


@pytest.mark.parametrize(
    ("zero", "sync", "output"),
    [
        ("zero3-fp32", {}, "ZeRO-3 or a pipeline"),
        ("pipeline2-zero1-fp32", {}, "ZeRO-3 or a pipeline"),
        ("zero1-fp32", {"strategy": "diloco"}, "no effect with strategy diloco"),
        ("zero1-fp32", {"strategy": "butterfly", "every": 4}, "local steps do not all-reduce gradients"),
    ],
)
def test_unsupported_configuration_is_rejected(tmp_path: Path, zero: str, sync: dict, output: str) -> None:
    recipe = recipe_for(
        tmp_path, sizes=(2, 2), zero=zero, sections={"sync": EARLY | sync}, gradient_accumulation_steps=2
    )
    (tmp_path / "recipe.yaml").write_text(json.dumps(recipe))
    with pytest.raises(ConfigError, match=f"sync.overlap_grad_reduce: .*{output}"):
        Recipe.load(tmp_path / "recipe.yaml")
