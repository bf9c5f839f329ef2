"""A restore from a peer uses all rails, and a failure on one rail ends it everywhere."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from tests.fleet.harness import Fleets, Rank
from tests.fleet.recovery.test_resume import assert_same_bits
from tests.train.runs import EVERYWHERE, recipe_for, refused, run_on, state_of, train_to

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]


@contextlib.contextmanager
def many_rounds() -> Iterator[None]:
    with (
        mock.patch("moe_fragment.fault_tolerance.checkpoint_transport.CHUNK_BYTES", 2**16),
        mock.patch("moe_fragment.fault_tolerance.rail_transfer.ROUND_MESSAGES", 2),
    ):
        yield


def bytes_moved(rank: Rank, recipe: dict[str, Any]) -> int:
    """Resume, and return the bytes of state that this rank sent or received."""
    with many_rounds(), run_on(rank, recipe):
        counts = rank.fabric.meter.drain().items()
    return sum(count.sent + count.received for (_, channel), count in counts if channel == "heal")


def fail_second_rail(rank: Rank, recipe: dict[str, Any], target: str) -> str:
    """Resume while the function `target` raises an I/O error on the second rail's gateways."""
    fails = rank.place.rank == rank.fabric.gateways[1]
    fault = mock.patch(f"moe_fragment.fault_tolerance.{target}", side_effect=OSError("disk failure"))
    with many_rounds(), fault if fails else contextlib.nullcontext():
        return refused(rank, recipe)


@pytest.mark.parametrize(("donor", "lost"), [("ada", "bob"), ("bob", "ada")])
def test_each_rail_carries_half_of_an_exact_copy(
    fleets: Fleets, tmp_path: Path, donor: str, lost: str
) -> None:
    fleet = fleets(3, 2)
    recipe = recipe_for(tmp_path, sizes=(3, 2), zero="zero3-fp32", sections=EVERYWHERE)
    fleet.run(train_to, recipe, 1)
    expected = {
        key: value for key, value in state_of(tmp_path, recipe, 1).items() if f"{lost} random" not in key
    }
    shutil.rmtree(tmp_path / "run" / lost)
    for culprit, target in ((donor, "_pack"), (lost, "Inbox._write")):
        answers = fleet.run(fail_second_rail, recipe, f"checkpoint_transport.{target}")
        (answer,) = {answer for ranks in answers for answer in ranks}
        assert answer.startswith(f"FleetError: cluster {culprit} cannot start: ")
        assert answer.endswith("disk failure")
        assert not list((tmp_path / "run" / lost).glob("checkpoints/*"))
    ada, bob = fleet.run(bytes_moved, recipe)
    parameters = sum(value.numel() for key, value in expected.items() if key.startswith("ada weight"))
    assert sorted(ada) == [0, *sorted(bob)]
    assert bob == pytest.approx([12 * parameters / 2] * 2, rel=0.06)
    assert_same_bits(state_of(tmp_path, recipe, 1), expected)


def test_moved_experts_are_exact(fleets: Fleets, tmp_path: Path) -> None:
    """Each cluster both sends and receives, and its ranks divide the copying of what stays."""
    from tests.fleet.recovery.test_peer_restore import by_expert

    recipe = recipe_for(tmp_path, sizes=(3, 2))
    fleets(3, 2).run(train_to, recipe, 1)
    expected = by_expert(state_of(tmp_path, recipe, 1))
    placement = {"policy": "manual", "table": {"ada": [0, 1, 5], "bob": [2, 3, 4]}}
    assert all(fleets(3, 2).run(bytes_moved, {**recipe, "placement": placement})[1])
    assert_same_bits(by_expert(state_of(tmp_path, recipe, 1)), expected)
