"""Writes the recipe of a cool-down: a branch of a run whose learning rate decays from a kept step."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.catalog.restore import Policy, plan_restore
from moe_fragment.catalog.run import list_run
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.run_directory import LAUNCHED_CONFIG
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import DECAY_DIVISOR


def load_trained_recipe(path: Path, overrides: Sequence[str]) -> Recipe:
    """Return the settings with which the run to cool down was last launched."""
    return Recipe.load(*_trained_source(path, overrides))


def _trained_source(path: Path, overrides: Sequence[str]) -> tuple[Path, list[str]]:
    """Return a file and its overrides. Of the given overrides, only those that locate the run apply to it."""
    locating = [each for each in overrides if each.partition("=")[0] in ("name", "out")]
    launched = Recipe.load(path, locating).run_directory / LAUNCHED_CONFIG
    return (launched if launched.is_file() else path), locating


def plan_cooldown(path: Path, overrides: Sequence[str], step: int | None, steps: int | None) -> Recipe:
    """Return the recipe of a cool-down. Its learning rate starts where that of the run is.

    Args:
        path: the recipe of the run.
        step: the step to start from; by default, the newest.
        steps: the length of the cool-down; by default, as in a run that was planned to end there.

    Raises:
        ConfigError: the run has no such checkpoint, or an override is invalid.
    """
    parent = load_trained_recipe(path, overrides)
    step = _find_step(parent, step)
    steps = steps or math.ceil(step / (DECAY_DIVISOR - 1))
    train = parent.train.model_copy(update={"steps": total_steps(parent) or step})
    rate = learning_rate(train, step - 1)
    if rate <= train.min_learning_rate < train.learning_rate:
        raise ConfigError(
            f"run {parent.name} has already cooled down at step {step:,}; choose an earlier --step"
        )
    name = f"{parent.name}-cooldown-{step}"
    fields = {
        "train.branch": {"run": parent.name, "step": step},
        "train.steps": step + steps,
        "train.epochs": None,
        "train.resume_step": None,
        "train.keep_milestones": 0,
        "train.schedule": "wsd",
        "train.decay_steps": steps,
        "train.warmup_steps": min(train.warmup_steps, step),
        "train.learning_rate": rate,
        "train.min_learning_rate": min(rate, train.min_learning_rate),
    }
    changes = [f"{field}={json.dumps(value)}" for field, value in fields.items()]
    source, _ = _trained_source(path, overrides)
    return Recipe.load(source, [*changes, *overrides, f"name={json.dumps(name)}"])


def write_cooldown(recipe: Recipe) -> Path:
    """Write the result of `plan_cooldown` into the directory of the original run, and return its path.

    Raises:
        ConfigError: a different cool-down from that step exists.
    """
    assert recipe.train.branch is not None
    step = recipe.train.branch.step
    target = recipe.run_directory.with_name(recipe.train.branch.run) / f"cooldown-{step}.yaml"
    if recipe.run_directory.exists() and target.exists() and not recipe.is_in(target):
        raise ConfigError(
            f"{recipe.run_directory} is another cool-down from step {step:,}. To continue it, launch {target}. To "
            "start over, move that directory away at every site"
        )
    target.write_text(recipe.dump(), encoding="utf-8")
    return target


def _find_step(recipe: Recipe, step: int | None) -> int:
    catalog = list_run([recipe.run_directory / name for name in recipe.fleet().names], with_remote=True)
    state = plan_restore(catalog, policy=Policy(step=step)).state if catalog.pieces else None
    if state is None or not state.step:
        raise ConfigError(f"{recipe.run_directory} has no checkpoint to cool down from")
    return state.step
