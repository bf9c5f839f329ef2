"""Protects a long pre-training run against loss spikes: it skips them, and keeps older checkpoints to return to."""

from __future__ import annotations

from moe_fragment.planning.job import Job
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.request import Request
from moe_fragment.train.preflight.requirements import estimate_requirements
from moe_fragment.units import format_size

_MIN_STEPS = 1000
_MAX_MILESTONES = 8
_MILESTONE_BUDGET_BYTES = 1e12
"""Per cluster."""


def with_safeguards(
    recipe: Recipe, request: Request, job: Job, steps: int | None
) -> tuple[Recipe, dict[str, str]]:
    """Return the recipe, and the reasons for the added fields. `steps` is None if the run's length is unknown."""
    if steps is not None and steps < _MIN_STEPS:
        return recipe, {}
    if recipe.sync.is_gradient:
        recipe = request.update(recipe, "train", skip_spikes=True)
    checkpoint_bytes = _largest_checkpoint_bytes(recipe, job)
    if count := min(_MAX_MILESTONES, int(_MILESTONE_BUDGET_BYTES // checkpoint_bytes)):
        recipe = request.update(recipe, "train", keep_milestones=count)
    size = format_size(recipe.train.keep_milestones * checkpoint_bytes)
    return recipe, {
        "train.skip_spikes": "a step with a far higher loss or gradient norm than the recent ones is not applied",
        "train.keep_milestones": f"older checkpoints to return to; they take up to {size} per cluster",
    }


def describe_milestones(recipe: Recipe, job: Job) -> str:
    """Say how much disk space the milestones take, or nothing if the recipe keeps none."""
    if not (count := recipe.train.keep_milestones):
        return ""
    size = format_size(count * _largest_checkpoint_bytes(recipe, job))
    return f"{count} older checkpoint{'s' * (count > 1)} as milestones, in up to {size} of disk space per cluster"


def _largest_checkpoint_bytes(recipe: Recipe, job: Job) -> float:
    needs = estimate_requirements(recipe, recipe.fleet().names, job)
    return max(each["checkpoint"] for each in needs.values())
