"""Estimate the disk space and host memory that a recipe needs on a new machine, without downloading any weights."""

from __future__ import annotations

from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.shape import shape_of
from moe_fragment.planning.cost_model.outer_state import FP32_BYTES
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.settings.data import path_exists
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from moe_fragment.train.preflight.requirements import estimate_requirements

_EXTRA_CHECKPOINTS = 3
"""The checkpoint that is being written, and the last two from before another cluster's absence."""
_BACKUPS = 2
"""A partner's newest backup, and the one that is arriving. Each is smaller than the partner's checkpoint."""


def estimate_machine_bytes(recipe: Recipe) -> dict[str, dict[str, float]]:
    """Return each cluster's `host` memory per rank, and the `disk` space for the model, checkpoints and backups.

    Raises:
        ValueError: the model's configuration cannot be read, or the planner has no cost model for it.
    """
    names = recipe.fleet().names
    train = recipe.train.model_copy(update={"steps": 1})  # counting the steps of an epoch would read the data
    job = job_from_recipe(recipe.model_copy(update={"train": train}))
    needs = estimate_requirements(recipe, names, job)
    has_pinned_experts = any(candidate_of(recipe, job).pinned)
    checkpoints = train.keep_checkpoints + _EXTRA_CHECKPOINTS
    download_bytes = _download_bytes(recipe.model.pretrained)
    sizes = {}
    for name in names:
        sizes[name] = download_bytes + checkpoints * needs[name]["checkpoint"]
        if has_pinned_experts and recipe.backup_rates(name):
            sizes[name] += _BACKUPS * max(needs[other]["checkpoint"] for other in names if other != name)
    return {name: {"host": needs[name]["host"], "disk": sizes[name]} for name in names}


def _download_bytes(pretrained: str | None) -> float:
    if not pretrained or path_exists(pretrained):
        return 0.0
    config = Pretrained(pretrained).config  # without overrides: layers that are cut are downloaded too
    itemsize = config.dtype.itemsize if config.dtype else FP32_BYTES
    return float(count(shape_of(config)).total * itemsize)
