"""Apply the planner's recommendation to a recipe, for `init` and for the fixes that `launch` suggests."""

from __future__ import annotations

import copy
from dataclasses import dataclass, replace
from typing import Any

from moe_fragment.building.checks import can_split_into_stages
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.recipe_writer import model_fields, recipe_sections, unplanned_expert_fields
from moe_fragment.planning.search.recommend import NoPlanError, Recommendation, Scope, recommend
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.timeouts import raised_timeouts
from moe_fragment.schema import ConfigError, parse_yaml
from moe_fragment.settings.deepspeed_auto import written_config
from moe_fragment.settings.recipe import Recipe, split_batch
from moe_fragment.settings.spelling import to_standard
from moe_fragment.train.model_builder import build_meta_model, configuration_of

PLANNED_SECTIONS = ("placement", "experts", "sync", "cross_cluster_pipeline", "deepspeed")


@dataclass(frozen=True)
class PlannedRecipe:
    """A recipe with the recommended settings."""

    fields: dict[str, Any]
    """The whole recipe as it would be written, with its topology and DeepSpeed configuration inlined."""
    row: PlanRow
    alone: PlanRow | None
    """The fastest plan for one of several clusters, if any fits."""


def written_fields(recipe: Recipe) -> dict[str, Any]:
    """Return the fields that the user has set, under their documented names."""
    return to_standard(parse_yaml(recipe.dump()))


def scope_of(recipe: Recipe) -> Scope:
    """Return the limits that a recipe and its model set on plans."""
    return Scope(
        object_store=recipe.object_store_path is not None,
        fixed_steps=not recipe.train.epochs,
        pipelines=can_split_into_stages(build_meta_model(configuration_of(recipe), recipe.model.attention)),
    )


def plan_recipe(recipe: Recipe, job: Job, fleet: Fleet) -> PlannedRecipe:
    """Return `recipe` with the most preferred plan that its model and its other settings support.

    Raises:
        NoPlanError: no such plan fits in memory.
    """
    scope = scope_of(recipe)
    recommendation = recommend(
        job, fleet, object_store=scope.object_store, fixed_steps=scope.fixed_steps, pipelines=scope.pipelines
    )
    return apply_recommendation(recipe, recommendation)


def apply_recommendation(recipe: Recipe, recommendation: Recommendation) -> PlannedRecipe:
    """Return `recipe` with the first plan that its other settings allow. Raises `NoPlanError` if there is none."""
    errors = []
    for row in recommendation.rows:
        fields = fields_with_plan(recipe, row)
        try:
            Recipe.from_dict(copy.deepcopy(fields), where=recipe.name)
        except ConfigError as error:
            errors.append(str(error))
        else:
            return PlannedRecipe(fields, row, recommendation.alone)
    raise NoPlanError(f"no configuration that fits in memory can be used ({errors[0]})")


def fields_with_plan(recipe: Recipe, row: PlanRow) -> dict[str, Any]:
    """Return the recipe's fields with those of the plan. Values that equal the defaults are left out."""
    topology = recipe.fleet()
    candidate = row.candidate
    written = written_config(recipe.deepspeed, topology.names[0])
    as_written = candidate.with_sync(recipe.sync, len(row.job.model.moe_layers))
    # `train.overlap: auto` may resolve differently for the plan's layout.
    keeps_sync = candidate == replace(as_written, overlap_grad_reduce=candidate.overlap_grad_reduce)
    sync = written_fields(recipe).get("sync", {}) if keeps_sync else None
    if sync and not candidate.overlap_grad_reduce:
        sync.pop("overlap_grad_reduce", None)  # The plan has no memory for its buckets.
    sections = to_standard(recipe_sections(row, topology, written, sync))
    if "bf16" in written:
        sections["deepspeed"]["config"]["bf16"] = written["bf16"]  # keeps `auto`
    if len(topology.names) == 1:
        del sections["placement"], sections["sync"], sections["experts"]["exchange"]
    elif not candidate.replicated and len(set(candidate.pinned)) == 1:
        sections["placement"] = {"policy": "even"}
    if not candidate.expert_parallel or max(topology.sizes) == candidate.stages:
        del sections["experts"]["expert_parallel"]
    sections["experts"] |= unplanned_expert_fields(recipe, row)

    fields = {name: value for name, value in written_fields(recipe).items() if name not in PLANNED_SECTIONS}
    fields |= {name: sections[name] for name in PLANNED_SECTIONS if sections.get(name)}
    fields.setdefault("model", {}).update(model_fields(row))
    train = fields["train"]
    train["global_batch_size"] = candidate.sequences
    train["gradient_accumulation_steps"] = candidate.micro_batches
    is_default_split = candidate.batches == split_batch(candidate.sequences, topology.sizes)
    if "shares" in train or not (is_default_split or candidate.mode.splits_layers):
        train["shares"] = sections["train"]["shares"]
    if timeouts := raised_timeouts(row, recipe.fabric):
        fields["fabric"] = {**fields.get("fabric", {}), **timeouts}
    return fields
