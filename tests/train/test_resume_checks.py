"""Choosing the step to resume from, and warning about a changed learning rate schedule."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.fabric import FleetError
from moe_fragment.fault_tolerance.checkpoint_selection import newest_intact
from moe_fragment.settings.recipe import TrainConfig
from moe_fragment.train.resume_checks import learning_rate_warning

CLUSTERS = ("ada", "bob")


def chosen(saved: list[list[int]], *damaged: tuple[str, int]) -> tuple[int | None, list[int], list[str]]:
    """Run `newest_intact` with the given (cluster, step) checkpoints damaged."""

    def damage(step: int) -> list[str | None]:
        return [f"{step} is damaged" if (name, step) in damaged else None for name in CLUSTERS]

    return newest_intact("run", CLUSTERS, saved, damage)


def test_damaged_steps_are_passed_over() -> None:
    assert chosen([[], []]) == (None, [], [])
    assert chosen([[2, 4], [2, 4]]) == (4, [], [])
    assert chosen([[2, 4], [2, 4]], ("bob", 4)) == (2, [], ["cluster bob: 4 is damaged"])
    both = ["cluster ada: 6 is damaged", "cluster bob: 4 is damaged"]
    assert chosen([[2, 4, 6], [2, 4, 6]], ("ada", 6), ("bob", 4)) == (2, [], both)


def test_cluster_without_intact_checkpoint_restores_from_peers() -> None:
    assert chosen([[4], [2, 4]], ("ada", 4)) == (4, [0], ["cluster ada: 4 is damaged"])
    assert chosen([[], [2, 4]], ("bob", 4)) == (2, [0], ["cluster bob: 4 is damaged"])


def test_no_intact_checkpoint() -> None:
    """The run must not silently start over, because its checkpoints may be repairable."""
    with pytest.raises(
        FleetError, match=r"^cluster ada: 4 is damaged; cluster bob: 4 is damaged; run run has no"
    ):
        chosen([[4], [4]], ("ada", 4), ("bob", 4))
    apart = (
        "^cluster ada: 4 is damaged; run run has checkpoints, but none that all clusters have: "
        "ada has steps [2], bob has steps [4]"
    )
    with pytest.raises(FleetError, match=apart.replace("[", r"\[")):
        chosen([[2, 4], [4]], ("ada", 4))


def test_learning_rate_jump_is_reported(tmp_path: Path) -> None:
    def warning(step: int, **now: Any) -> str | None:
        return learning_rate_warning(tmp_path, TrainConfig(batch=1, learning_rate=0.01, **now), step)

    assert warning(6, steps=12) is None, "no earlier recipe exists"
    train = {"batch": 1, "learning_rate": 0.01, "steps": 6}
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"name": "x", "train": train}))
    assert warning(3, steps=6) is None
    assert warning(6, steps=6) is None
    message = warning(6, steps=12)
    assert message is not None
    assert re.match(
        r"the learning rate resumes at 0.00429 instead of 0 \(train.steps was 6 and is 12\); ",
        message,
    )
    assert warning(6, steps=12, schedule="constant", min_learning_rate=0.01) is not None
    (tmp_path / "recipe.yaml").write_text(yaml.safe_dump({"train": {**train, "schedule": "constant"}}))
    assert warning(6, steps=12, schedule="constant") is None
