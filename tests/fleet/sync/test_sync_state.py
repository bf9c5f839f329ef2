"""Sync state resumes exactly and across layouts, and results do not depend on link speed or jitter."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.checkpoint.format import CheckpointError
from moe_fragment.export import open_checkpoints, whole_state
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import is_final_checkpoint
from tests.fleet.harness import Fleets
from tests.fleet.recovery.test_resume import assert_same_bits, copy_run_until, max_relative_error
from tests.fleet.training import Scenario, train_on_links
from tests.train.runs import (
    EVERYWHERE,
    losses_of,
    merged_by,
    recipe_for,
    refused,
    state_of,
    sync_state,
    train,
    train_to,
    train_unevenly,
    train_unmerged,
)

STEPS = 9
STREAMING: dict[str, Any] = {
    "strategy": "streaming_diloco",
    "every": 4,
    "fragments": 2,
    "overlap": 1,
    "outer": {"learning_rate": 0.4},
    "checksum_every": 1,
}
RESUME_CASES: dict[str, tuple[dict[str, Any], str, tuple[int, ...]]] = {
    "streaming": (
        {"sync": {**STREAMING, "codec": "int4", "error_feedback": 0.9}},
        "zero3-bf16",
        (1, 2, 4, 5),
    ),
    "overlapped": (
        {
            **EVERYWHERE,
            "sync": {"strategy": "overlapped_local_sgd", "every": 2, "codec": "int4", "error_feedback": 1.0},
        },
        "zero3-bf16",
        (2, 5),
    ),
    "sparseloco": (
        {**EVERYWHERE, "sync": {"preset": "sparseloco", "every": 3}},
        "zero1-fp32",
        (2, 4),
    ),
    "mixing": ({"sync": {"strategy": "butterfly", "rounds": "one", "every": 2}}, "zero1-fp32", (3,)),
    "gradient": ({"sync": {"codec": "int4", "error_feedback": 1.0}}, "zero1-bf16", (4,)),
}


def checkpointed_recipe(home: Path, name: str, **train_fields: Any) -> dict[str, Any]:
    """Return a recipe that saves every step."""
    sections, zero, _ = RESUME_CASES[name]
    return recipe_for(
        home,
        name="whole",
        zero=zero,
        model="qwen3",
        sections=sections,
        steps=STEPS,
        checkpoint_every=1,
        keep_checkpoints=STEPS,
        **train_fields,
    )


@pytest.mark.timeout(240)
def test_unsynced_data_position_survives_a_restart(fleets: Fleets, tmp_path: Path) -> None:
    """Otherwise a cluster that is lost before the next outer step would not reread that data."""
    recipe = recipe_for(
        tmp_path,
        sections={"sync": {"strategy": "diloco", "every": 3}},
        steps=STEPS,
        checkpoint_every=1,
        model="qwen3",
    )
    fleets(2, 1).run(train_to, recipe, 5)
    for ranks in fleets(2, 1).run(merged_by, recipe):
        assert ranks[0] == {"ada": 3 * 3, "bob": 3 * 2}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("name", RESUME_CASES)
def test_resume_is_bit_identical(fleets: Fleets, tmp_path: Path, name: str) -> None:
    """pytorch#75666 (error feedback is saved), pytorch#51427 (compression from the first step).

    Resumes between outer steps, with a fragment in flight, and with error-feedback residuals.
    """
    recipe = checkpointed_recipe(tmp_path, name)
    fleets(2, 1).run(train, recipe)
    expected, losses = state_of(tmp_path, recipe, STEPS), losses_of(tmp_path, recipe)
    kinds = {key.split()[1] for key in state_of(tmp_path, recipe, STEPS - 1)}
    assert {"outer_weight", "error_feedback"} & kinds or name == "mixing"
    check_export(tmp_path, recipe, expected, name)
    for step in RESUME_CASES[name][2]:
        attempt = copy_run_until(tmp_path, recipe, step, f"resumed-{step}")
        assert {began for ranks in fleets(2, 1).run(train, attempt) for began in ranks} == {step}
        assert_same_bits(state_of(tmp_path, attempt, STEPS), expected)
        assert losses_of(tmp_path, attempt) == losses


def check_export(home: Path, recipe: dict[str, Any], last: dict[str, torch.Tensor], name: str) -> None:
    """Assert that exporting diverged replicas gives the global weights, or their mean under mixing."""
    middle = whole_state(open_checkpoints(home / recipe["name"], STEPS - 2))["model.norm.weight"]
    state = state_of(home, recipe, STEPS - 2)
    copies = [state[f"{cluster} weight model.norm.weight"] for cluster in ("ada", "bob")]
    if name == "gradient":
        assert torch.equal(copies[0], copies[1])
        assert torch.equal(middle, copies[0])
        return
    assert not torch.equal(copies[0], copies[1])
    if name == "mixing":
        torch.testing.assert_close(middle, (copies[0] + copies[1]) / 2)
        return
    assert torch.equal(middle, state["ada outer_weight model.norm.weight"])
    end = whole_state(open_checkpoints(home / recipe["name"], STEPS))["model.norm.weight"]
    assert torch.equal(end, last["bob weight model.norm.weight"])


@pytest.mark.timeout(240)
def test_resumes_in_another_layout(fleets: Fleets, tmp_path: Path) -> None:
    """Outer weights, momentum and an in-flight fragment move from two ZeRO-1 ranks to one ZeRO-3 rank."""
    common: dict[str, Any] = {
        "sections": {"sync": STREAMING},
        "steps": STEPS,
        "shares": {"ada": 4, "bob": 1},
        "checkpoint_every": 1,
        "keep_checkpoints": STEPS,
    }
    wide = recipe_for(tmp_path, name="wide", sizes=(2, 1), zero="zero1-fp32", **common)
    fleets(2, 1).run(train, wide)
    copy_run_until(tmp_path, wide, 5, "narrow")
    assert any(" in_flight " in key for key in state_of(tmp_path, {**wide, "name": "narrow"}, 5))
    narrow = recipe_for(tmp_path, name="narrow", sizes=(1, 1), zero="zero3-fp32", **common)
    fleets(1, 1).run(train, narrow)
    losses, actual = losses_of(tmp_path, wide), losses_of(tmp_path, narrow)
    loss_error = max(abs(actual[key] - value) for key, value in losses.items())
    state_error = max_relative_error(state_of(tmp_path, narrow, STEPS), state_of(tmp_path, wide, STEPS))
    print(f"SYNC RESUME loss {loss_error:.1e} state {state_error:.1e}")
    assert loss_error <= 1e-5
    assert state_error <= 1e-5


@pytest.mark.timeout(240)
def test_error_feedback_is_stored_per_parameter(fleets: Fleets, tmp_path: Path) -> None:
    """Residuals depend on neither buckets (pytorch#49418) nor the rank count (unlike DeepSpeed's 1-bit Adam)."""
    sync = {**STREAMING, "codec": "int4", "error_feedback": 0.9}
    common: dict[str, Any] = {"sections": {"sync": sync}, "checkpoint_every": 1, "keep_checkpoints": STEPS}
    wide = recipe_for(tmp_path, name="owes", sizes=(2, 2), zero="zero3-fp32", steps=STEPS, **common)
    fleets(2, 2).run(train_to, wide, 5)
    narrow = recipe_for(tmp_path, name="owes", sizes=(1, 1), zero="zero1-fp32", steps=STEPS, **common)
    expected = state_of(tmp_path, wide, 5)
    actual = fleets(1, 1).run(sync_state, narrow)
    kinds = set()
    for cluster, ranks in zip(("ada", "bob"), actual, strict=True):
        for (kind, name), values in ranks[0].items():
            assert torch.equal(values, expected[f"{cluster} {kind} {name}"])
            kinds.add(kind)
    assert kinds == {"outer_weight", "outer_velocity", "error_feedback", "error_pending", "in_flight"}
    assert not torch.equal(
        expected["ada error_feedback lm_head.weight"], expected["bob error_feedback lm_head.weight"]
    )


def test_changing_the_strategy_is_rejected(fleets: Fleets, tmp_path: Path) -> None:
    recipe = checkpointed_recipe(tmp_path, "sparseloco")
    fleets(2, 1).run(train, {**recipe, "train": {**recipe["train"], "steps": 2}})
    for sync, message in (
        ({"strategy": "allreduce"}, "the checkpoint was written with an incompatible sync strategy"),
        (
            {"strategy": "streaming_diloco", "every": 9, "fragments": 2},
            "sync.fragments: the checkpoint has 1",
        ),
    ):
        answers = fleets(2, 1).run(refused, {**recipe, "sync": sync})
        assert all(message in answer for ranks in answers for answer in ranks), answers


@pytest.mark.timeout(240)
def test_diverged_replicas_are_not_exported(fleets: Fleets, tmp_path: Path) -> None:
    """The run reports the divergence, keeps each replica, and resumes with another bound and sync interval."""
    far: dict[str, Any] = {"strategy": "teleport", "every": 4, "guard": {"warn": 1e-9, "refuse": 1e-8}}
    recipe = recipe_for(tmp_path, name="apart", sections={"sync": far}, steps=4, checkpoint_every=2)
    fleets(2, 1).run(train, recipe)
    events = RunLog(tmp_path / "apart").events
    assert "sync_refused" in set(events["kind"])
    with pytest.raises(CheckpointError, match="diverged too far to be averaged"):
        whole_state(open_checkpoints(tmp_path / "apart"))
    near = {**recipe, "sync": {"strategy": "teleport", "every": 3}, "train": {**recipe["train"], "steps": 6}}
    fleets(2, 1).run(train, near)
    state = state_of(tmp_path, near, 6)
    merged = whole_state(open_checkpoints(tmp_path / "apart"))["model.norm.weight"]
    assert torch.equal(merged, state["ada weight model.norm.weight"])
    assert torch.equal(merged, state["bob weight model.norm.weight"])


@pytest.mark.timeout(240)
def test_failed_final_outer_step_is_retried_on_resume(fleets: Fleets, tmp_path: Path) -> None:
    """The final checkpoint exists but the run is incomplete, so the next attempt syncs, evaluates and saves."""
    sync = {"strategy": "local_sgd", "every": 3}
    recipe = recipe_for(tmp_path, name="unmerged", sections={"sync": sync}, steps=5, checkpoint_every=1)
    assert all(
        "the final outer step failed 4 times" in output
        for output in fleets(2, 1).run(train_unmerged, recipe)[0]
    )
    assert not is_final_checkpoint(tmp_path / "unmerged" / "ada", 5)
    fleets(2, 1).run(train, recipe)
    assert is_final_checkpoint(tmp_path / "unmerged" / "ada", 5)
    state = state_of(tmp_path, recipe, 5)
    assert torch.equal(state["ada weight model.norm.weight"], state["bob weight model.norm.weight"])


LINKS: list[dict[str, str]] = [
    {"bandwidth": "10 Gbit/s", "rtt": "1 ms"},
    {"bandwidth": "40 Mbit/s", "rtt": "20 ms", "jitter": "15 ms"},
]
SPEEDS: dict[str, Scenario] = {
    "allreduce": Scenario(sizes=(1, 1), sync={}),
    "encoded": Scenario(sizes=(1, 1), sync={"codec": "int8", "error_feedback": 1.0}),
    "diloco": Scenario(
        sizes=(2, 1), sync={"strategy": "diloco", "every": 3}, exchange="local", layout="even"
    ),
    "streaming": Scenario(sizes=(2, 1), sync={**STREAMING, "mix": 0.5, "codec": "fp4"}),
}


@pytest.mark.parametrize("name", SPEEDS)
def test_results_do_not_depend_on_links(fleets: Fleets, tmp_path: Path, name: str) -> None:
    """Bandwidth, latency and jitter reorder transfers, but change no step's loss or trunk."""
    scenario = replace(SPEEDS[name], steps=8)
    fleet = fleets(*scenario.sizes)
    actual = [
        fleet.run(train_on_links, scenario, links, f"{tmp_path.name}-{at}") for at, links in enumerate(LINKS)
    ]
    for one, other in zip(*actual, strict=True):
        assert one[0].losses == other[0].losses
        assert one[0].trunk_hashes == other[0].trunk_hashes
        assert one[0].syncs == other[0].syncs


@pytest.mark.timeout(240)
@pytest.mark.parametrize("sync", [{}, STREAMING], ids=["every step", "streaming"])
def test_straggler_does_not_change_results(fleets: Fleets, tmp_path: Path, sync: dict[str, Any]) -> None:
    """hivemind#676: peers wait for a cluster that is three times slower and include its contribution."""
    recipe = recipe_for(tmp_path, name="even", sections={"sync": sync}, steps=STEPS)
    slowed = {**recipe, "name": "uneven"}
    fleets(2, 1).run(train, recipe)
    fleets(2, 1).run(train_unevenly, slowed, [0.0, 2.0])
    assert_same_bits(state_of(tmp_path, slowed, STEPS), state_of(tmp_path, recipe, STEPS))
    assert set(RunLog(tmp_path / "uneven").events["kind"]) == {"checkpoint", "evaluation"}


@pytest.mark.parametrize(
    "sync", [{"strategy": "local_sgd", "every": 4}, STREAMING], ids=["local_sgd", "streaming"]
)
def test_one_more_step_after_the_final_outer_step_is_merged(
    fleets: Fleets, tmp_path: Path, sync: dict[str, Any]
) -> None:
    """A run by epochs also takes such a step, if a cluster that rejoins for its last step is still catching up."""
    sections = {**EVERYWHERE, "sync": sync}
    recipe = recipe_for(tmp_path, model="qwen3", steps=3, schedule="constant", sections=sections)
    fleets(2, 1).run(train, recipe)
    before = state_of(tmp_path, recipe, 3)
    recipe["train"]["steps"] = 4
    fleets(2, 1).run(train, recipe)
    after = state_of(tmp_path, recipe, 4)
    names = [key.removeprefix("ada outer_weight ") for key in after if key.startswith("ada outer_weight ")]
    assert any("#" in name for name in names)
    for name in names:
        assert torch.equal(after[f"ada weight {name}"], after[f"ada outer_weight {name}"]), name
        assert torch.equal(after[f"ada weight {name}"], after[f"bob weight {name}"]), name
    assert not torch.equal(after["ada weight model.norm.weight"], before["ada weight model.norm.weight"])
    exported = whole_state(open_checkpoints(tmp_path / "run"))
    assert torch.equal(exported["model.norm.weight"], after["ada weight model.norm.weight"])


@pytest.mark.slow
@pytest.mark.timeout(240)
@pytest.mark.parametrize("first", ["local_sgd", "overlapped_local_sgd"])
def test_a_run_resumes_with_or_without_overlap(fleets: Fleets, tmp_path: Path, first: str) -> None:
    """The checkpoint precedes the first finished outer step, so all its local progress must survive the change."""
    (second,) = {"local_sgd", "overlapped_local_sgd"} - {first}

    def recipe(name: str, strategy: str, every: int) -> dict[str, Any]:
        sections = {**EVERYWHERE, "sync": {"strategy": strategy, "every": every}}
        return recipe_for(tmp_path, name=name, sections=sections, steps=3, checkpoint_every=1)

    whole = recipe("whole", "local_sgd", 3)
    fleets(2, 1).run(train, whole)
    before = recipe("changed", first, 2 if first == "overlapped_local_sgd" else 3)
    fleets(2, 1).run(train_to, before, 2)
    assert any(" in_flight " in key for key in state_of(tmp_path, before, 2)) == (second == "local_sgd")
    assert {began for ranks in fleets(2, 1).run(train, recipe("changed", second, 3)) for began in ranks} == {
        2
    }
    expected = whole_state(open_checkpoints(tmp_path / "whole"))
    torch.testing.assert_close(whole_state(open_checkpoints(tmp_path / "changed")), expected)
