"""Detects changes to the length or learning rate schedule of a run that resumes."""

from __future__ import annotations

import math
from pathlib import Path

from pydantic import ValidationError

from moe_fragment import Callback, Recipe
from moe_fragment.checkpoint.format import Checkpoint, checkpoint_path
from moe_fragment.data.lane_state import load_data_state
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.schema import ConfigError, load_yaml
from moe_fragment.settings.epochs import DataRecord, check_resumable
from moe_fragment.settings.recipe import TrainConfig


class ScheduleCheck(Callback):
    """Checks whether the training schedule has changed when a run resumes.

    If `train.epochs` sets the run's length, changes that would make the epoch count wrong are an error. A changed
    learning rate only causes a warning.
    """

    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe

    def check_start(self, resumed_step: int | None) -> None:
        fleet, train = self.fleet, self._recipe.train
        if not resumed_step:
            return
        if train.epochs and not fleet.fabric.is_late_joiner:
            manifest = Checkpoint(checkpoint_path(fleet.directory, resumed_step)).manifest
            state = load_data_state(manifest.progress().data_state)
            check_resumable(
                self._recipe, fleet.directory, state.count_full_steps(resumed_step, train.global_batch_size)
            )
        if fleet.rank.cluster_index == 0 and (
            warning := learning_rate_warning(fleet.directory, train, resumed_step)
        ):
            fleet.log_event("learning_rate", warning)


def learning_rate_warning(directory: Path, train: TrainConfig, step: int) -> str | None:
    """Return a warning if resuming at `step` changes the learning rate, or None otherwise.

    The new rate follows from the settings in `train`. The old rate follows from the `recipe.yaml` that the run saved in
    `directory`.
    """
    try:
        before = TrainConfig(**load_yaml(directory / "recipe.yaml")["train"])
    except ConfigError, ValidationError, KeyError, TypeError:
        return None
    if before.epochs:
        before = before.model_copy(update={"steps": DataRecord.read(directory).steps or train.steps})
    old_rate, new_rate = learning_rate(before, step), learning_rate(train, step)
    if step >= train.steps or math.isclose(old_rate, new_rate, rel_tol=1e-6):
        return None
    changed = [
        f"train.{field} was {getattr(before, field)} and is {getattr(train, field)}"
        for field in (
            "steps",
            "schedule",
            "learning_rate",
            "min_learning_rate",
            "warmup_steps",
            "decay_steps",
        )
        if getattr(before, field) != getattr(train, field)
    ]
    changes = ", ".join(changed)
    warning = f"the learning rate resumes at {new_rate:.3g} instead of {old_rate:.3g} ({changes})"
    if new_rate < old_rate:
        return warning
    if train.schedule == before.schedule == "wsd" and old_rate < before.learning_rate == train.learning_rate:
        return f"{warning}; to avoid the jump, roll back to a step before the decay"
    return f"{warning}; lower train.learning_rate to reduce the jump, or use train.schedule: constant"
