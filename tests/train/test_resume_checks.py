"""Which step a run goes on from when checkpoints are missing or damaged, and what a changed schedule does to it."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.checkpoint_selection import newest_intact
from moe_fragment.settings.recipe import TrainConfig
from moe_fragment.train.resume_checks import rate_changed

CLUSTERS = ("ada", "bob")


def chosen(saved: list[list[int]], *damaged: tuple[str, int]) -> tuple[int | None, list[int], list[str]]:
    """What `newest_intact` finds where these clusters' checkpoints of these steps are damaged."""

    def damage(step: int) -> list[str | None]:
        return [f"{step} is damaged" if (name, step) in damaged else None for name in CLUSTERS]

    return newest_intact("run", CLUSTERS, saved, damage)


def test_damaged_steps_are_passed_over() -> None:
    assert chosen([[], []]) == (None, [], [])
    assert chosen([[2, 4], [2, 4]]) == (4, [], [])
    assert chosen([[2, 4], [2, 4]], ("bob", 4)) == (2, [], ["cluster bob: 4 is damaged"])
    both = ["cluster ada: 6 is damaged", "cluster bob: 4 is damaged"]
    assert chosen([[2, 4, 6], [2, 4, 6]], ("ada", 6), ("bob", 4)) == (2, [], both)


def test_a_cluster_with_nothing_whole_gets_it_from_the_others() -> None:
    assert chosen([[4], [2, 4]], ("ada", 4)) == (4, [0], ["cluster ada: 4 is damaged"])
    assert chosen([[], [2, 4]], ("bob", 4)) == (2, [0], ["cluster bob: 4 is damaged"])


def test_nothing_left_to_go_on_from() -> None:
    """Never from the beginning without a word: what was trained may still be mended."""
    with pytest.raises(
        FleetError, match=r"^cluster ada: 4 is damaged; cluster bob: 4 is damaged; run run has no"
    ):
        chosen([[4], [4]], ("ada", 4), ("bob", 4))
    apart = "^cluster ada: 4 is damaged; run run has checkpoints, but none that all clusters have: ada [2], bob [4]"
    with pytest.raises(FleetError, match=apart.replace("[", r"\[")):
        chosen([[2, 4], [4]], ("ada", 4))


def test_a_jump_of_the_learning_rate_is_said(tmp_path: Path) -> None:
    def said(step: int, **now: Any) -> str | None:
        return rate_changed(tmp_path, TrainConfig(batch=1, learning_rate=0.01, **now), step)

    assert said(6, steps=12) is None, "nothing is known of a life before"
    train = {"batch": 1, "learning_rate": 0.01, "steps": 6}
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"name": "x", "train": train}))
    assert said(3, steps=6) is None
    assert said(6, steps=6) is None
    found = said(6, steps=12)
    assert found is not None
    assert re.match(
        r"the learning rate goes on at 0.00429, where it would have been 0 before \(train.steps was 6 and is 12\); ",
        found,
    )
    assert said(6, steps=12, schedule="constant", min_learning_rate=0.01) is not None
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"train": {**train, "schedule": "constant"}}))
    assert said(6, steps=12, schedule="constant") is None
