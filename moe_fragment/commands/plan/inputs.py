"""Completes a planning query from the recipe and the model that the user named."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from moe_fragment.planning.job import Job
    from moe_fragment.planning.query import PlanQuery
    from moe_fragment.planning.shape import ModelShape
    from moe_fragment.settings.recipe import Recipe


def apply_recipe(query: PlanQuery, path: Path, overrides: list[str]) -> tuple[PlanQuery, Recipe]:
    """Fill in the unset fields of `query` from the recipe file at `path`.

    Return the completed query and the loaded recipe. A pretrained model given with `--model` replaces the recipe's
    model.
    """
    from moe_fragment.settings.recipe import Recipe
    from moe_fragment.train.preflight.data_lengths import find_sample, with_lengths
    from moe_fragment.train.preflight.planner_inputs import job_from_recipe, with_pretrained

    recipe = Recipe.load(path, overrides)
    if recipe.model.is_partly_frozen:
        query = query.with_weights()
    if query.pretrained is not None:
        recipe = with_pretrained(recipe, query.pretrained)
    job = job_from_recipe(recipe, query.full_topology() if query.topology else None)
    job = with_lengths(job, recipe, find_sample(recipe))
    query = query.with_recipe(job, recipe.fleet(), emulated=recipe.fabric.emulate)
    query = replace(
        query,
        streams=query.streams or recipe.fabric.streams,
        object_store=recipe.object_store_path is not None,
        remote_storage=recipe.remote_storage_path,
        failover=recipe.fabric.failover_after_s is not None,
        survives_cluster_loss=_designed_for_dispatch(recipe, job),
    )
    return query, recipe


def _designed_for_dispatch(recipe: Recipe, job: Job) -> bool:
    """Return whether a recipe trains a model that has given up MoE layers or width to dispatch fewer bytes."""
    shape = job.model
    is_narrowed = shape.expert_width < shape.hidden_size or len(shape.moe_layers) <= shape.num_layers / 2
    return is_narrowed and not recipe.mode.splits_layers


def describe_model(config: Mapping[str, Any]) -> ModelShape | None:
    """Return the shape of the model with this transformers configuration, or None if it cannot be built here."""
    if find_spec("torch") is None:
        return None
    from moe_fragment.models.shape import shape_of_dict  # Imports torch, which is otherwise not needed.

    return shape_of_dict(config)
