"""A failed step is discarded on every rank and has no effect on the rest of the run."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from moe_fragment.fabric import FAILED, OK, SKIPPED
from tests.fleet.faults import Drop, Event, LostVote, MaskedLabels, Poison, Script, StepTrace, run_script
from tests.fleet.harness import Fleets
from tests.fleet.training import Scenario

LAYERS = 2


def kinds_of(accumulation: int) -> list[str]:
    """List one step's exchanges in order, for a transformers model without activation checkpointing."""
    forward = ["dispatch", "combine"] * LAYERS
    backward = ["dispatch", "combine"] * LAYERS
    return (forward + backward) * accumulation + ["trunk", "trunk", "verdict"]


def positions(accumulation: int) -> Sequence[int]:
    """Choose the exchanges to break: all in a short step, or some token exchanges and the last two in a long one."""
    count = len(kinds_of(accumulation))
    if accumulation == 1:
        return range(count)
    per_micro = 4 * LAYERS
    return [per_micro + 3, 2 * per_micro + 2 * LAYERS + 1, count - 2, count - 1]


def run_and_compare_ranks(fleets: Fleets, scenario: Scenario, script: Script) -> StepTrace:
    """Run the fault script and assert that all ranks report the same results."""
    by_cluster = fleets(*scenario.sizes, stages=scenario.stages).run(run_script, scenario, script)
    first = by_cluster[0][0]
    for ranks in by_cluster:
        for trace in ranks:
            assert trace.outcomes == first.outcomes
            assert repr(trace.losses) == repr(first.losses)  # NaN is equal to NaN here
            assert trace.states == ranks[0].states
    return first


def assert_faults_have_no_effect(
    fleets: Fleets, scenario: Scenario, events: Sequence[Event], *, harmless: int = 0
) -> StepTrace:
    """Assert that all but the last `harmless` faults fail their step, and that results match a fault-free run."""
    steps = range(len(events) + 1)
    broken = run_and_compare_ranks(fleets, scenario, tuple(zip(steps, [*events, None], strict=True)))
    clean = run_and_compare_ranks(fleets, scenario, tuple((step, None) for step in steps))
    assert broken.outcomes == [FAILED, OK] * (len(events) - harmless) + [OK] * (harmless + 1), broken.reasons
    assert clean.outcomes == [OK] * len(steps)
    assert broken.committed() == clean.committed()
    initial = broken.states[0]
    assert initial not in [state for _, state in clean.committed()]
    return broken


@pytest.mark.parametrize(
    ("sizes", "zero", "accumulation"),
    [
        ((1, 1), "zero1-fp32", 1),
        ((1, 1), "zero3-fp32", 1),
        ((2, 1), "zero1-fp32", 3),
        ((2, 1), "zero3-fp32", 3),
    ],
    ids=lambda value: str(value).replace(" ", ""),
)
def test_any_broken_exchange_discards_the_step(
    fleets: Fleets, sizes: tuple[int, ...], zero: str, accumulation: int
) -> None:
    """Covers forward, backward, the trunk all-reduce and the commit vote. No exception escapes autograd."""
    scenario = Scenario(sizes=sizes, zero=zero, accumulation=accumulation)
    events = [Drop(index, cluster=index % 2) for index in positions(accumulation)]
    trace = assert_faults_have_no_effect(fleets, scenario, events)
    assert trace.kinds == kinds_of(accumulation)
    assert all(
        reason for outcome, reason in zip(trace.outcomes, trace.reasons, strict=True) if outcome == FAILED
    )


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero3-fp32"])
def test_broken_exchange_with_expert_parallelism(fleets: Fleets, zero: str) -> None:
    """The all-to-all within the cluster continues. Covers the first and the last micro-batch."""
    parallel = ((1.0, 1.0), (2.0, 1.0))
    scenario = Scenario(sizes=(2, 2), zero=zero, accumulation=3, parallel=parallel)
    events = [Drop(index, cluster=index % 2, rank=index // 2 % 2) for index in (3, 21)]
    assert_faults_have_no_effect(fleets, scenario, events)


def test_one_broken_rail_of_two(fleets: Fleets) -> None:
    """The intact rail completes its exchanges, but its ranks also discard the step."""
    scenario = Scenario(sizes=(2, 2), zero="zero3-fp32")
    assert_faults_have_no_effect(fleets, scenario, [Drop(index, cluster=1, rank=1) for index in (1, 5, 8)])


def test_broken_weight_gather_with_two_ranks(fleets: Fleets) -> None:
    """Ranks keep sharing the weights that they received, both in forward and between two recomputations."""
    scenario = Scenario(sizes=(2, 2), exchange="weights", checkpointing=True)
    assert_faults_have_no_effect(fleets, scenario, [Drop(index, cluster=1, rank=1) for index in (0, 2)])


@pytest.mark.parametrize(("defer", "parts"), [(0, 1), (2, 2)])
def test_broken_exchange_during_forward_backward_overlap(fleets: Fleets, defer: int, parts: int) -> None:
    """Both passes run to completion, and the delayed weight gradients are discarded with the step."""
    scenario = Scenario(
        sizes=(2, 1), zero="zero2-fp32", accumulation=2, ahead=True, defer=defer, interleave=parts
    )
    assert_faults_have_no_effect(
        fleets, scenario, [Drop(index, cluster=index % 2) for index in (6 * parts, 6 * parts + 1)]
    )


@pytest.mark.parametrize(("sizes", "layout"), [((2, 1), {}), ((2, 2), {}), ((1, 1, 1), {"layout": "thirds"})])
def test_commit_vote_received_by_one_cluster_binds_all(
    fleets: Fleets, sizes: tuple[int, ...], layout: dict
) -> None:
    """That cluster is one step ahead when it detects the failure. All clusters discard and retry that step."""
    scenario = Scenario(sizes=sizes, **layout)
    broken = run_and_compare_ranks(fleets, scenario, ((0, LostVote(cluster=1)), (1, None), (2, None)))
    assert broken.outcomes == [OK, FAILED, OK, OK]
    assert (
        broken.committed()
        == run_and_compare_ranks(fleets, scenario, ((0, None), (1, None), (2, None))).committed()
    )


def test_three_clusters(fleets: Fleets) -> None:
    """The two clusters that remain connected also discard the step."""
    scenario = Scenario(sizes=(1, 1, 1), layout="thirds")
    assert_faults_have_no_effect(fleets, scenario, [Drop(index, cluster=2) for index in (0, 6, 9, 10)])


@pytest.mark.parametrize("zero", ["zero1-bf16", "zero2-bf16", "zero3-bf16"])
def test_bf16_with_router_bias_and_recomputation(fleets: Fleets, zero: str) -> None:
    """Discarding a step also resets its counters and other accumulated state."""
    scenario = Scenario(sizes=(2, 1), zero=zero, model="fragment", accumulation=3, checkpointing=True)
    # The first fault precedes a layer's recomputation; the second hits the all-reduce of expert loads.
    assert_faults_have_no_effect(fleets, scenario, [Drop(4, cluster=1), Drop(26)])


@pytest.mark.parametrize(
    ("zero", "place"),
    [
        ("zero1-fp32", (0, 1)),
        ("zero2-fp32", (0, 1)),
        ("zero3-fp32", (1, 0)),
        ("zero1-bf16", (1, 0)),
        ("zero3-bf16", (0, 1)),
    ],
)
def test_nan_on_one_rank_changes_nothing_anywhere(fleets: Fleets, zero: str, place: tuple[int, int]) -> None:
    """The whole fleet skips the step, overriding DeepSpeed's per-cluster check. The next step is unaffected."""
    scenario = Scenario(sizes=(2, 1), zero=zero, model="fragment", accumulation=2)
    poisoned = run_and_compare_ranks(fleets, scenario, ((0, None), (1, Poison(*place)), (2, None), (3, None)))
    clean = run_and_compare_ranks(fleets, scenario, ((0, None), (2, None), (3, None)))
    assert poisoned.outcomes == [OK, SKIPPED, OK, OK], poisoned.reasons
    assert poisoned.reasons[1] == "non-finite loss or gradient"
    assert poisoned.states[1] == poisoned.states[0]
    assert poisoned.committed() == clean.committed()


@pytest.mark.parametrize("zero", ["zero1-fp32", "zero3-fp32"])
def test_a_step_without_loss_bearing_tokens_is_skipped(fleets: Fleets, zero: str) -> None:
    """Weights, moments and router biases are unchanged, and the step is not retried."""
    scenario = Scenario(sizes=(2, 1), zero=zero, model="fragment")
    silent = run_and_compare_ranks(fleets, scenario, ((0, None), (1, MaskedLabels()), (2, None)))
    clean = run_and_compare_ranks(fleets, scenario, ((0, None), (2, None)))
    assert silent.outcomes == [OK, SKIPPED, OK]
    assert silent.reasons[1] == "the batch has no target tokens"
    assert silent.states[1] == silent.states[0]
    assert silent.committed() == clean.committed()


PIPED = {
    0: ["F0", "F1", "B0", "F2", "B1", "F3", "B2", "B3"],
    1: ["F0", "B0", "F1", "B1", "F2", "B2", "F3", "B3"],
}
"""The 1F1B schedules of two stages with four micro-batches. Each pass has two exchanges."""


@pytest.mark.parametrize("stage", [0, 1])
def test_broken_exchange_in_any_pipeline_micro_batch(fleets: Fleets, stage: int) -> None:
    """The error locates the failure: the micro-batch and pass, or the trunk sync.

    A commit vote that fails on one rail still arrives on the other.
    """
    scenario = Scenario(sizes=(2, 2), model="fragment", accumulation=4, partition=(2, 3))
    events = []
    places = []
    for number, work in enumerate(PIPED[stage]):
        if work in ("F0", "B0", "F2", "B3"):
            events.append(Drop(2 * number + number % 2, cluster=number % 2, rank=stage))
            places.append(f"stage {stage}, layer {stage}, micro-batch {work[1]}: ")
    # The first stage's rail also sums the load of experts, in two exchanges before the commit vote.
    events += [Drop(16, rank=stage), Drop(20 - 2 * stage, cluster=1, rank=stage)]
    trace = assert_faults_have_no_effect(fleets, scenario, events, harmless=1)
    reasons = [
        reason for outcome, reason in zip(trace.outcomes, trace.reasons, strict=True) if outcome == FAILED
    ]
    for reason, place in zip(reasons, places, strict=False):
        assert reason.startswith(place), reason


def test_broken_exchange_in_pipeline_with_activation_checkpointing(fleets: Fleets) -> None:
    """Uses bf16, with faults both just before a recomputation and elsewhere."""
    scenario = Scenario(
        sizes=(2, 2),
        zero="zero1-bf16",
        model="fragment",
        options={"tie_word_embeddings": True},
        accumulation=4,
        partition=(2, 3),
        checkpointing=True,
    )
    assert_faults_have_no_effect(
        fleets, scenario, [Drop(2, cluster=1, rank=1), Drop(7, rank=1), Drop(17, cluster=1)]
    )


def test_nan_on_one_stage(fleets: Fleets) -> None:
    """The last stage's NaN loss propagates to the other stages' gradients, and all of them are discarded."""
    scenario = Scenario(sizes=(2, 2), model="fragment", accumulation=2, partition=(2, 3))
    poisoned = run_and_compare_ranks(fleets, scenario, ((0, None), (1, Poison(0, 1)), (2, None)))
    clean = run_and_compare_ranks(fleets, scenario, ((0, None), (2, None)))
    assert poisoned.outcomes == [OK, SKIPPED, OK], poisoned.reasons
    assert poisoned.states[1] == poisoned.states[0]
    assert poisoned.committed() == clean.committed()
