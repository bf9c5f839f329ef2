"""A cluster that lost its disk takes the others' state, and the run goes on as if nothing had happened."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.donors import Contents, Inventory, plan_donations
from moe_fragment.observe import RunLog
from moe_fragment.placement import Placement
from moe_fragment.planning.placement import propose
from tests.fleet.harness import Fleets
from tests.fleet.recovery.test_resume import assert_same_bits, cut, worst
from tests.fleet.sync.test_sync_state import STREAMING
from tests.train.runs import (
    EVERYWHERE,
    PLACEMENT,
    heal_on_a_full_disk,
    losses_of,
    moved_halfway,
    recipe_for,
    refused,
    state_of,
    sync_state,
    train,
    train_to,
)

STEPS = 6


def without(home: Path, recipe: dict[str, Any], step: int, cluster: str) -> dict[str, Any]:
    """A life that begins at `step`, in which `cluster` has nothing."""
    life = cut(home, recipe, step, f"{recipe['name']}-without-{cluster}-{step}")
    shutil.rmtree(home / life["name"] / cluster)
    return life


@pytest.mark.timeout(240)
@pytest.mark.parametrize(
    ("zero", "lost", "optimizer"), [("zero1-fp32", "bob", "adamw"), ("zero3-fp32", "ada", "muon")]
)
def test_healed_run_is_the_one_that_lost_nothing(
    fleets: Fleets, tmp_path: Path, zero: str, lost: str, optimizer: str
) -> None:
    """Exact sync, all experts everywhere: from two ranks to one and the other way, moments, biases, data and all."""
    recipe = recipe_for(
        tmp_path,
        name="whole",
        zero=zero,
        sections=EVERYWHERE,
        steps=STEPS,
        checkpoint_every=1,
        keep_checkpoints=STEPS,
        optimizer=optimizer,
    )
    fleet = fleets(2, 1)
    fleet.run(train, recipe)
    life = without(tmp_path, recipe, 3, lost)
    assert fleet.run(train, life) == [[3, 3], [3]]
    losses, found = losses_of(tmp_path, recipe), losses_of(tmp_path, life)
    assert {step for cluster, step in found if cluster == lost} == {4, 5, 6}
    assert max(abs(found[key] - losses[key]) for key in found) <= 1e-6
    assert worst(state_of(tmp_path, life, STEPS), state_of(tmp_path, recipe, STEPS)) <= 1e-6
    log = RunLog(tmp_path / life["name"])
    healed = log.events[log.events["kind"] == "healed"]
    other = {"ada": "bob", "bob": "ada"}[lost]
    assert list(healed["message"]) == [f"had no checkpoint and restored step 3 from cluster {other}"]
    assert set(healed["cluster"]) == {lost}
    received = sum(
        path.stat().st_size
        for path in (tmp_path / life["name"] / lost / "checkpoints/step-00000003").iterdir()
    )
    assert log.summary()["wan_bytes"]["heal"] == pytest.approx(received, rel=0.1)


@pytest.mark.timeout(240)
def test_outer_state_is_received_and_nobody_elses_debt(fleets: Fleets, tmp_path: Path) -> None:
    """While a fragment is under way: global copy, momentum and mean are the giver's; a codec's error is not."""
    sections = {**EVERYWHERE, "sync": {**STREAMING, "codec": "int4", "error_feedback": 0.9}}
    recipe = recipe_for(
        tmp_path,
        name="streaming",
        model="qwen3",
        sections=sections,
        steps=9,
        checkpoint_every=1,
        keep_checkpoints=9,
    )
    fleets(2, 1).run(train_to, recipe, 5)
    life = without(tmp_path, recipe, 5, "bob")
    given = state_of(tmp_path, life | {"train": {**life["train"], "shares": {"ada": 3}}}, 5)
    (begun,) = fleets(2, 1).run(sync_state, life)[1]
    kinds = set()
    for (kind, name), values in begun.items():
        kinds.add(kind)
        if kind in ("error_feedback", "error_pending"):
            assert not values.any()
            assert bool(given[f"ada {kind} {name}"].any())
        else:
            assert torch.equal(values, given[f"ada {kind} {name}"])
    received = state_of(tmp_path, life | {"train": {**life["train"], "shares": {"bob": 2}}}, 5)
    for name in (name.removeprefix("ada outer_weight ") for name in given if " outer_weight " in name):
        assert torch.equal(received[f"bob weight {name}"], given[f"ada outer_weight {name}"])
    assert kinds == {"outer_weight", "outer_velocity", "error_feedback", "error_pending", "in_flight"}
    assert fleets(2, 1).run(train, life) == [[5, 5], [5]]
    state = state_of(tmp_path, life, 9)
    copies = [{name: state[name] for name in state if name.startswith(f"{c} outer")} for c in ("ada", "bob")]
    assert len(copies[0]) == len(copies[1]) > 0
    assert all(torch.equal(copies[1][name.replace("ada", "bob")], copies[0][name]) for name in copies[0])
    again = cut(tmp_path, life, 7, "again")
    fleets(2, 1).run(train, again)
    assert_same_bits(state_of(tmp_path, again, 9), state)


@pytest.mark.timeout(240)
def test_what_nobody_else_has_is_named(fleets: Fleets, tmp_path: Path) -> None:
    """Pinned experts, a damaged checkpoint: one sentence everywhere, and nothing is written.

    Unless another cluster has kept a copy of the experts.
    """
    fleet = fleets(2, 1)
    pinned = recipe_for(tmp_path, name="pinned", steps=2)
    fleet.run(train, pinned)
    before = state_of(tmp_path, pinned, 2)
    del before["bob random rank-00000"]
    (tmp_path / "pinned" / "bob" / "checkpoints").rename(tmp_path / "aside")
    said = {answer for ranks in fleet.run(refused, pinned) for answer in ranks}
    assert len(said) == 1
    sentence = said.pop()
    assert sentence.startswith("FleetError: cluster bob has no checkpoint, and ")
    assert "(the first is model.layers.0.mlp.experts.down_proj#1)" in sentence
    assert not list((tmp_path / "pinned" / "bob").glob("checkpoints/*"))
    shutil.copytree(tmp_path / "aside", tmp_path / "pinned" / "ada" / "copies" / "bob" / "checkpoints")
    assert fleet.run(train, pinned) == [[2, 2], [2]]
    assert_same_bits(state_of(tmp_path, pinned, 2), before)

    whole = recipe_for(tmp_path, name="damaged", sections=EVERYWHERE, steps=2)
    fleet.run(train, whole)
    part = tmp_path / "damaged" / "ada" / "checkpoints" / "step-00000002" / "rank-00001.safetensors"
    part.write_bytes(part.read_bytes()[:-1] + b"x")
    assert fleet.run(train, whole) == [[2, 2], [2]], "bob gives what ada has lost"
    assert not part.exists(), "the checkpoint that was received has taken its place"
    (part,) = part.parent.glob("*.safetensors")
    shutil.rmtree(tmp_path / "damaged" / "bob" / "checkpoints")
    part.write_bytes(part.read_bytes()[:-1] + b"x")
    for ranks in fleet.run(refused, whole, timeout_s=60.0):
        for answer in ranks:
            assert answer.startswith("FleetError: cluster ada: ")
            assert f"{part.name}: damaged since it was written; run damaged has no other checkpoint" in answer
    assert not (tmp_path / "damaged" / "bob" / "checkpoints").exists()


@pytest.mark.timeout(240)
def test_experts_are_placed_anew(fleets: Fleets, tmp_path: Path) -> None:
    """Another placement between two lives: the training is the same, and nobody has to have kept its disk."""
    recipe = recipe_for(tmp_path, name="placed", steps=STEPS, checkpoint_every=1, keep_checkpoints=STEPS)
    fleet = fleets(2, 1)
    fleet.run(train, recipe)
    losses, state = losses_of(tmp_path, recipe), state_of(tmp_path, recipe, STEPS)
    for name, loses_disk in (("adopted", False), ("lost", True)):
        life = cut(tmp_path, recipe, 3, name)
        life = {**life, "placement": {**life["placement"], "adopted": ["bob"]}}
        if loses_disk:
            (tmp_path / name / "ada" / "copies" / "bob").mkdir(parents=True)
            kept = tmp_path / name / "ada" / "copies" / "bob" / "checkpoints"
            (tmp_path / name / "bob" / "checkpoints").rename(kept)
        assert fleet.run(train, life) == [[3, 3], [3]]
        found = losses_of(tmp_path, life)
        assert max(abs(found[key] - losses[key]) for key in found) <= 1e-5
        after = state_of(tmp_path, life, STEPS)
        own = "weight model.layers.0.mlp.experts.down_proj#1"
        assert torch.allclose(after[f"ada {own}"], state[f"bob {own}"], atol=1e-5)


def by_expert(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Weights, moments and step counts of all experts, wherever they live."""
    return {f"any {name.partition(' ')[2]}": tensor for name, tensor in state.items() if "#" in name}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
def test_a_run_goes_on_with_experts_that_have_moved(fleets: Fleets, tmp_path: Path, optimizer: str) -> None:
    """With weights and moments; and if it is broken off on their way, from the old placement or to a third one."""
    recipe = recipe_for(
        tmp_path,
        name="stays",
        steps=STEPS,
        checkpoint_every=1,
        keep_checkpoints=STEPS,
        optimizer=optimizer,
    )
    fleet = fleets(2, 1)
    fleet.run(train, recipe)
    losses, state = losses_of(tmp_path, recipe), state_of(tmp_path, recipe, STEPS)
    saved = by_expert(state_of(tmp_path, recipe, 3))

    log = RunLog(tmp_path / "stays")
    placement = Placement.from_dict(json.loads((tmp_path / "stays" / "ada" / "placement.json").read_text()))
    found = propose(log, placement, sizes=(2, 1), near=[(0, 1), (1, 0)])
    assert found.chosen
    assert found.now.crossing == pytest.approx(log.steps["remote_rows"].sum() / STEPS, rel=0.2)

    def goes_on(life: dict[str, Any], held: dict[str, list[int]]) -> None:
        life = {**life, "placement": {"policy": "manual", "table": held}}
        assert fleet.run(train, life) == [[3, 3], [3]]
        assert_same_bits(by_expert(state_of(tmp_path, life, 3)), saved)
        found = losses_of(tmp_path, life)
        assert found.keys() == losses.keys()
        assert max(abs(found[key] - losses[key]) for key in found) <= 1e-5
        after = by_expert(state_of(tmp_path, life, STEPS))
        assert worst(after, by_expert(state)) <= 1e-5
        for name in ("ada", "bob"):
            left = (tmp_path / life["name"] / name / "checkpoints").iterdir()
            assert {path.suffix for path in left} == {""}

    new, third = {"ada": [5, 1, 3], "bob": [4, 0, 2]}, {"ada": [1, 2, 4, 5], "bob": [3, 0]}
    life = cut(tmp_path, recipe, 3, "halfway")
    said = fleet.run(moved_halfway, {**life, "placement": {"policy": "manual", "table": new}}, timeout_s=60.0)
    assert {answer for ranks in said for answer in ranks} == {
        "FleetError: cluster bob cannot start: [Errno 5] Input/output error"
    }
    for name, held in (("again", new), ("back", PLACEMENT["table"]), ("third", third)):
        shutil.copytree(tmp_path / "halfway", tmp_path / name)
        goes_on({**life, "name": name}, held)


@pytest.mark.timeout(240)
def test_a_heal_that_fails_leaves_nothing_and_names_the_cause(fleets: Fleets, tmp_path: Path) -> None:
    """A full disk, and a recipe of another model than the donor's."""
    fleet = fleets(2, 1)
    recipe = recipe_for(tmp_path, name="full", sections=EVERYWHERE, steps=2)
    fleet.run(train_to, recipe, 1)
    shutil.rmtree(tmp_path / "full" / "bob" / "checkpoints")
    for ranks in fleet.run(heal_on_a_full_disk, recipe, timeout_s=60.0):
        for answer in ranks:
            assert answer == "FleetError: cluster bob cannot start: [Errno 28] No space left on device"
    changed = recipe_for(
        tmp_path, name="full", sections=EVERYWHERE, steps=2, config={"num_experts_per_tok": 1}
    )
    for ranks in fleet.run(refused, changed, timeout_s=60.0):
        assert all("belongs to a different model" in answer for answer in ranks), ranks
    assert not list((tmp_path / "full" / "bob").glob("checkpoints/*"))
    assert fleet.run(train, recipe) == [[1, 1], [1]]


@pytest.mark.timeout(240)
@pytest.mark.parametrize("lost", ["ada", "bob"])
def test_asynchronous_cluster_takes_the_others_base(fleets: Fleets, tmp_path: Path, lost: str) -> None:
    """Any cluster may lose its disk, the one that hosts the syncer too."""
    sections = {**EVERYWHERE, "sync": {"strategy": "decoupled", "every": 2, "fragments": 2}}
    recipe = recipe_for(
        tmp_path,
        name="served",
        sections=sections,
        steps=4,
        checkpoint_every=2,
        keep_checkpoints=4,
        model="qwen3",
    )
    fleets(2, 1).run(train, recipe)
    life = without(tmp_path, recipe, 2, lost)
    assert fleets(2, 1).run(train, life) == [[2, 2], [2]]
    manifest = json.loads(
        (tmp_path / life["name"] / lost / "checkpoints/step-00000004/manifest.json").read_text()
    )
    assert manifest["consumed"] == 4 * {"ada": 3, "bob": 2}[lost]
    state = state_of(tmp_path, life, 4)
    assert torch.equal(state["ada weight model.norm.weight"], state["bob weight model.norm.weight"])


@pytest.mark.timeout(240)
def test_clusters_that_were_stopped_each_at_a_step_of_its_own(fleets: Fleets, tmp_path: Path) -> None:
    """Where they train apart, and before any step that all had to save: all go on from the newest."""
    sections = {**EVERYWHERE, "sync": {"strategy": "diloco", "every": 5}}
    recipe = recipe_for(
        tmp_path,
        name="even",
        sections=sections,
        steps=6,
        checkpoint_every=1,
        keep_checkpoints=6,
        model="qwen3",
    )
    fleets(2, 1).run(train, recipe)
    life = cut(tmp_path, recipe, 4, "uneven")
    for cluster, stopped in (("ada", 3), ("bob", 4)):
        for path in (tmp_path / "uneven" / cluster / "checkpoints").iterdir():
            if path.name != f"step-{stopped:08d}":
                shutil.rmtree(path)
    assert fleets(2, 1).run(train, life) == [[4, 4], [4]]


def test_who_gives_what() -> None:
    holds = {0: ["a", "x"], 1: ["a", "y"], 2: ["a", "x", "y"], 3: ["a", "y"]}

    def planned(receivers: list[int], **known: dict[int, Any]) -> list[tuple[Any, ...]]:
        keeps = known.get("keeps", {})
        stocks = {
            cluster: Inventory(
                needs,
                known.get("has", {}).get(cluster)
                or (None if cluster in receivers else Contents(9, frozenset(needs))),
                keeps.get(cluster, {}),
            )
            for cluster, needs in holds.items()
        }
        stocks = {cluster: Inventory.from_json(stock.to_json()) for cluster, stock in stocks.items()}
        return [
            (parcel.receiver, parcel.donor, "".join(parcel.names), parcel.step, parcel.backup_of)
            for parcel in plan_donations(receivers, stocks, 9, "pqrs")
        ]

    assert planned([2]) == [(2, 3, "ay", 9, None), (2, 0, "x", 9, None)]
    assert planned([0, 1]) == [(0, 2, "ax", 9, None), (1, 2, "ay", 9, None)]
    with pytest.raises(FleetError, match=r"cluster p has no checkpoint, and 1 .*\(the first is x\)"):
        planned([0, 2])
    copy = {1: {"p": Contents(7, frozenset("x"))}}
    assert planned([0, 2], keeps=copy)[:2] == [(0, 1, "a", 9, None), (0, 1, "x", 7, "p")]
    own = {0: Contents(8, frozenset("ax")), 2: Contents(9, frozenset("ax"))}
    assert planned([0, 2], keeps=copy, has=own) == [
        (0, 1, "a", 9, None),
        (0, 2, "x", 9, None),
        (2, 2, "ax", 9, None),
        (2, 3, "y", 9, None),
    ]
