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
from moe_fragment.sync.allreduce.bucket_sums import BucketSums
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
    "pipeline of two widths, expert parallel, interleaved, tied": Scenario(
        sizes=(4, 2),
        model="fragment",
        options={"tie_word_embeddings": True},
        layout="even",
        accumulation=3,
        interleave=2,
        parallel=((1.0, 1.0), ()),
        partition=(3, 2),
        sync=EARLY,
        steps=3,
    ),
    "pipeline with a stage for the head": Scenario(sizes=(2, 2), partition=(4, 1), sync=EARLY, steps=3),
}


@pytest.mark.parametrize("name", CASES)
def test_matches_single_process(fleets: Fleets, name: str) -> None:
    assert_matches_single_process(fleets, CASES[name], f"early: {name}")


def order_of(rank: Rank, scenario: Scenario) -> tuple[list[str], list[list[str]], Pieces]:
    """Run a step with small buckets. Return the event order, each bucket's parameters and Adam's first moments."""
    with mock.patch("moe_fragment.sync.buckets.MIN_BUCKET_ELEMENTS", 1):
        stepper = start(rank, scenario)
    order: list[str] = []

    def noted(method: str, as_what: str, owner: object = rank.fabric) -> mock._patch:
        original = getattr(owner, method)
        return mock.patch.object(
            owner, method, lambda *given, **named: order.append(as_what) or original(*given, **named)
        )

    for name, parameter in stepper.engine.module.named_parameters():
        if name.endswith("layers.0.self_attn.q_proj.weight"):
            parameter.register_hook(lambda _: order.append("first layer"))
    with (
        noted("reverse", "rows"),
        noted("start", "bucket", BucketSums),
        noted("overlapped_collective", "part"),
        noted("collective", "rest"),
    ):
        batches = scenario.batches(0, scenario.reader(rank.place))
        report = stepper.step(rank.next_step(), batches, learning_rate=1e-3)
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
def test_buckets_are_sent_during_the_last_backward(fleets: Fleets, scenario: Scenario) -> None:
    (order, parts, moments), *_ = fleets(1, 1).run(order_of, replace(scenario, sync=EARLY))[0]
    assert len(parts) > 1
    assert "lm_head.weight" in parts[0]
    assert not [name for part in parts for name in part if ".layers.0." in name or "embed" in name]
    assert order.count("part") == len(parts)
    assert order[-2:] == ["first layer", "rest"]
    assert ("rows" in order[order.index("part") :]) == (scenario.exchange != "local")
    (_, none, plain), *_ = fleets(1, 1).run(order_of, scenario)[0]
    assert not none
    for name, moment in plain.items():
        assert (moments[name] - moment).norm() <= 1e-6 * moment.norm(), name


class ReducedInFp32(Scenario):
    """By default, DeepSpeed rounds the gradients of a bf16 model to reduce them. The buckets do not."""

    def deepspeed_config(self, cluster: int) -> dict:
        return super().deepspeed_config(cluster) | {"communication_data_type": "fp32"}


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero1-bf16"])
def test_small_buckets_of_a_pipeline_give_the_same_gradients(fleets: Fleets, zero: str) -> None:
    """The clusters differ in width, and the bf16 optimizer accumulates the earlier micro-batches itself."""
    scenario = ReducedInFp32(sizes=(4, 2), layout="even", zero=zero, accumulation=3, partition=(3, 2))
    fleet = fleets(4, 2, stages=2)
    plain = fleet.run(order_of, scenario)
    overlapped = fleet.run(order_of, replace(scenario, sync=EARLY))
    first_stage, buckets, _ = overlapped[0][0]
    assert len(buckets) > 2
    in_training_thread = [event for event in first_stage if event in ("bucket", "first layer")]
    assert in_training_thread.count("bucket") == len(buckets)
    assert in_training_thread[-1] == "first layer", "all buckets start before the last backward ends"
    for with_buckets, without in zip(overlapped, plain, strict=True):
        assert all(parts == buckets for _, parts, _ in with_buckets)
        moments = with_buckets[0][2]
        for name, moment in without[0][2].items():
            assert (moments[name] - moment).norm() <= 1e-5 * moment.norm(), name


def test_failure_of_either_rail_discards_the_step_of_a_pipeline(fleets: Fleets) -> None:
    scenario = Scenario(sizes=(2, 2), accumulation=2, partition=(3, 2), sync=EARLY)
    faults = [Drop(0, side=True), Drop(1, cluster=1, side=True), Drop(0), Drop(3, cluster=1)]
    assert_faults_have_no_effect(fleets, scenario, faults)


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


@pytest.mark.parametrize(
    ("zero", "sizes", "stages"), [("zero1-bf16", (2, 1), 1), ("pipeline2-zero1-bf16", (2, 2), 2)]
)
def test_resume_with_error_feedback_is_bit_identical(
    fleets: Fleets, tmp_path: Path, zero: str, sizes: tuple[int, ...], stages: int
) -> None:
    sections = {"sync": {**EARLY, "codec": "int4", "error_feedback": 0.9}}
    recipe = recipe_for(tmp_path, zero=zero, sizes=sizes, sections=sections, steps=3, checkpoint_every=2)
    fleets(*sizes, stages=stages).run(train, recipe)
    again = copy_run_until(tmp_path, recipe, 2, "again")
    fleets(*sizes, stages=stages).run(train, again)
    whole = state_of(tmp_path, recipe, 3)
    assert whole["ada error_feedback lm_head.weight"].any()
    assert_same_bits(whole, state_of(tmp_path, again, 3))


@pytest.mark.parametrize(
    ("zero", "sync", "output"),
    [
        ("zero3-fp32", {}, "tensor parallelism or ZeRO-3"),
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
