"""Writes the recipe of a cool-down: a branch of a run whose learning rate decays from a kept step."""

from __future__ import annotations

import math
from pathlib import Path

from moe_fragment.catalog.restore import Policy, plan_restore
from moe_fragment.optim.lr_schedule import learning_rate
from moe_fragment.remote_storage.saved_secret import save_secret, saved_secret
from moe_fragment.run_directory import make_directory
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import total_steps
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.train import DECAY_DIVISOR
from moe_fragment.starter.longer_context import with_context
from moe_fragment.starter.trained_run import TrainedRun


def plan_cooldown(run: TrainedRun, step: int | None, steps: int | None) -> Recipe:
    """Return the recipe of a cool-down. Its learning rate starts where that of the run is.

    Args:
        step: the step to start from; by default, the newest.
        steps: the length of the cool-down; by default, as in a run that was planned to end there.

    Raises:
        ConfigError: the run has no such checkpoint, or an override is invalid.
    """
    parent = run.recipe.name
    train = run.trained.train
    step = _find_step(run, step)
    steps = steps or math.ceil(step / (DECAY_DIVISOR - 1))
    if has_cooled_down(run, step):
        raise ConfigError(f"run {parent} has already cooled down at step {step:,}; choose an earlier --step")
    rate = rate_at(run, step)
    fields = {
        "train.branch": {"run": parent, "step": step},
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
    name = f"{parent}-cooldown-{step}"
    return with_context(run.trained, lambda changes: run.load_branch(name, {**fields, **changes}))


def rate_at(run: TrainedRun, step: int) -> float:
    """Return the learning rate with which a run has trained `step`, counted from 1."""
    train = run.trained.train.model_copy(update={"steps": total_steps(run.trained) or step})
    return learning_rate(train, step - 1)


def has_cooled_down(run: TrainedRun, step: int) -> bool:
    """Return whether a run's learning rate has decayed completely at `step`."""
    train = run.trained.train
    return rate_at(run, step) <= train.min_learning_rate < train.learning_rate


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
    make_directory(target.parent)
    target.write_text(recipe.dump(), encoding="utf-8")
    _inherit_secret(recipe, recipe.train.branch.run)
    return target


def _inherit_secret(recipe: Recipe, parent: str) -> None:
    """`jobs --submit` would choose a new secret, with which the branch could not read the original run's bucket."""
    address = recipe.remote_storage_path
    if address is None or saved_secret(address):
        return
    if secret := saved_secret(f"{address.rpartition('/')[0]}/{parent}"):
        save_secret(address, secret)


def _find_step(run: TrainedRun, step: int | None) -> int:
    state = plan_restore(run.catalog, policy=Policy(step=step)).state if run.catalog.pieces else None
    if state is None or not state.step:
        nor_bucket = f", nor has {address}" if (address := run.recipe.remote_storage_path) else ""
        raise ConfigError(f"{run.recipe.run_directory} has no checkpoint to cool down from{nor_bucket}")
    return state.step
