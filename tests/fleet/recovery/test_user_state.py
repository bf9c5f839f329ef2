"""Objects passed to `FleetManager.prepare(state=...)` across restarts."""

from __future__ import annotations

import shutil
from functools import partialmethod
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import checkpoint_path
from tests.checkpoint.test_user_state import Box
from tests.fleet.harness import Fleets, Rank
from tests.train.runs import recipe_for, run_on


def train_with_state(rank: Rank, recipe: dict[str, Any]) -> list[tuple[Any, int]]:
    """Train with one per-cluster and one per-rank object, and return their restored values and steps."""
    from moe_fragment import FleetManager

    state = {"cluster": Box(), "rank": Box()}
    prepare = partialmethod(FleetManager.prepare, state=state)
    with mock.patch.object(FleetManager, "prepare", prepare), run_on(rank, recipe) as run:
        restored = [(box.value, run.fleet.restored_steps[name]) for name, box in state.items()]
        state["cluster"].value, state["rank"].value = run.fleet.rank.cluster, rank.place.rank
        run.train()
    return restored


@pytest.mark.slow
def test_state_across_resume_new_placement_lost_disk_and_new_rank_count(
    fleets: Fleets, tmp_path: Path
) -> None:
    def run(steps: int, sizes: tuple[int, ...] = (2, 1), **sections: Any) -> list[Any]:
        recipe = recipe_for(tmp_path, steps=steps, sizes=sizes, sections=sections)
        return [result for cluster in fleets(*sizes).run(train_with_state, recipe) for result in cluster]

    def restored(step: int) -> list[Any]:
        return [[(name, step), (rank, step)] for name, rank in (("ada", 0), ("ada", 1), ("bob", 0))]

    initial, replicated = (None, 0), {"policy": "replicated", "table": None}
    assert run(1) == [[initial] * 2] * 3
    assert Checkpoint(checkpoint_path(tmp_path / "run/ada", 1)).names("user") == [
        "cluster/0",
        "rank/0",
        "rank/1",
    ]
    assert run(2) == restored(1)
    assert run(3, placement=replicated) == restored(2)
    shutil.rmtree(tmp_path / "run/bob")
    assert run(4, placement=replicated) == [*restored(3)[:2], [initial] * 2]
    assert "keeps its initial value" in (tmp_path / "run/bob/events.jsonl").read_text()
    assert run(5, (1, 2), placement=replicated) == [[("ada", 4), initial], *[[("bob", 4), (0, 4)]] * 2]
