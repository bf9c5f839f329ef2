"""Estimate the disk space and host memory that a recipe needs on a new machine, without downloading any weights."""

from __future__ import annotations

import contextlib

from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.shape import shape_of
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.settings.data import path_exists
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import candidate_of, job_from_recipe
from moe_fragment.train.preflight.requirements import estimate_requirements
from moe_fragment.wire_formats.blocks import ScaledFormat
from moe_fragment.wire_formats.weight_files import stored_bytes

_EXTRA_CHECKPOINTS = 3
"""The checkpoint that is being written, and the last two from before another cluster's absence."""
_BACKUPS = 2
"""A partner's newest backup, and the one that is arriving. Each is smaller than the partner's checkpoint."""
_USUAL_ITEMSIZE = 2
"""Checkpoints whose configuration names no dtype are nearly always stored in bf16."""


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
    checkpoints = train.keep_checkpoints + train.keep_milestones + train.best_checkpoints + _EXTRA_CHECKPOINTS
    download_bytes = _download_bytes(recipe.model.pretrained, job.published_format)
    sizes = {}
    for name in names:
        sizes[name] = download_bytes + checkpoints * needs[name]["checkpoint"]
        if has_pinned_experts and recipe.backup_rates(name):
            sizes[name] += _BACKUPS * max(needs[other]["checkpoint"] for other in names if other != name)
    return {name: {"host": needs[name]["host"], "disk": sizes[name]} for name in names}


def _download_bytes(pretrained: str | None, layout: ScaledFormat | None) -> float:
    """Return the size of a hub model's weights, whose experts are stored in `layout` if they are quantized."""
    if not pretrained or path_exists(pretrained):
        return 0.0
    with contextlib.suppress(OSError, ValueError):  # the jobs may reach a hub that this machine does not
        return float(stored_bytes(pretrained))
    config = Pretrained(pretrained).config  # without overrides: layers that are cut are downloaded too
    parameters = count(shape_of(config))
    itemsize = config.dtype.itemsize if config.dtype else _USUAL_ITEMSIZE
    return parameters.trunk * itemsize + parameters.experts * (
        layout.bytes_per_weight if layout else itemsize
    )
