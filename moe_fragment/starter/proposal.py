"""A proposed recipe, and the fields that follow from the prediction of its plan."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import psutil

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.cost_model.checkpoint_traffic import economic_interval_s
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import ConfigError
from moe_fragment.settings.hybrid import kernel_extras
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter import pretraining
from moe_fragment.starter.alternatives import (
    Alternative,
)
from moe_fragment.starter.long_run import with_safeguards
from moe_fragment.starter.objective import (
    planned_learning_rate,
)
from moe_fragment.starter.request import Request
from moe_fragment.starter.validation import with_evaluation, with_samples
from moe_fragment.starter.workload import may_compile
from moe_fragment.topology import Topology
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.preflight.data_lengths import sampled_job
from moe_fragment.train.preflight.planner_inputs import checkpoint_fields, fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe, review_recipe
from moe_fragment.units import exact_duration

_WARMUP_FRACTION = 0.03
_MIN_CHECKPOINT_INTERVAL_S = 60.0
_LOCAL_MEMORY_FRACTION = 0.6
"""The part of this machine's memory that CPU ranks may plan to fill with tensors."""
_REMOTE_CPU_BYTES = 32e9
_START_TIMEOUT_S = 300.0
"""Available machines arrive within minutes of each other. A later join pauses the fleet for about as long."""
_COMPILATION_S = 120.0
"""A cold compilation of 12 to 20 graphs takes one to two minutes on an idle core."""
_COMPILATION_GAIN = 0.05
"""The share of the compute time that fused kernels are assumed to save on GPUs, besides the host's time."""
_START_FIELDS = ("fabric.min_clusters_to_start", "fabric.start_timeout")


@dataclass(frozen=True, kw_only=True)
class Proposal:
    """A recipe, with the sample and the prediction behind it. Both are None if it could not be planned."""

    recipe: Recipe
    sample: LengthSample | None = None
    row: PlanRow | None = None
    alone: PlanRow | None = None
    is_planned: bool = True
    """False if the user has overridden one of the sections that are planned together."""
    unknown_speeds: Sequence[str] = ()
    warnings: Sequence[str] = ()
    extras: Sequence[str] = ()
    """The extras of this package that the model needs to train fast on GPUs."""
    tradeoffs: Sequence[Alternative] = ()
    """For each loss of model quality that `init` has accepted, the override that avoids it."""
    alternatives: Sequence[Alternative] = ()
    """The overrides that would make the recipe clearly faster or cheaper."""
    reasons: Mapping[str, str] = field(default_factory=dict)
    """The reasons for fields, where they differ from those in a fine-tuning recipe."""
    architecture: str = ""
    """Where the experts of a designed model are, and what that costs."""
    notes: Sequence[str] = ()


def job_for(recipe: Recipe, sample: LengthSample, shape: ModelShape | None = None) -> Job:
    """Return a recipe's workload. Memory must suffice for any example that the sequence length admits."""
    return sampled_job(recipe, sample, shape).model_copy(
        update={"max_length": None, "compile": may_compile(recipe)}
    )


def fleet_for(recipe: Recipe, job: Job) -> tuple[Fleet, list[str]]:
    """Return a recipe's fleet, and the names of the clusters whose speed is unknown."""
    fleet, unknown_speeds = fleet_from_recipe(recipe, job)
    return _limit_cpu_memory(fleet, recipe.fleet()), unknown_speeds


def complete(
    recipe: Recipe, request: Request, sample: LengthSample, shape: ModelShape | None = None
) -> Proposal:
    """Predict a recipe whose layout is decided, and add the fields that follow from the prediction."""
    is_pretraining = pretraining.is_pretraining(recipe, sample)
    if is_pretraining:
        recipe = pretraining.with_scaled_outer_momentum(recipe, request)
    job = job_for(recipe, sample, shape)
    fleet, unknown_speeds = fleet_for(recipe, job)
    row = predict_recipe(recipe, job, fleet)
    rate = planned_learning_rate(recipe, row, request.own_model, count_steps(recipe, row))
    train = {"learning_rate": rate, **_schedule(recipe, row)}
    reasons = {}
    if is_pretraining:
        train |= pretraining.optimizer_fields(recipe, row)
        reasons = pretraining.reasons(recipe)
    if _saves_rarely(row) and not request.sets("train.checkpoint_interval"):
        reasons["train.checkpoint_interval"] = (
            "balances checkpoint traffic against the work that a failure loses"
        )
    recipe = request.update(recipe, "train", **train)
    if job.compile and not recipe.model.compile:
        eager_job = job.model_copy(update={"compile": False})
        eager = predict_recipe(recipe, eager_job, fleet)
        if not unknown_speeds and _repays_compilation(recipe, row, eager):
            recipe = request.update(recipe, "model", compile=True)
        else:
            job = eager_job
            row = eager
    if steps := count_steps(recipe, row):
        recipe = with_evaluation(recipe, request, row, sample, steps)
    else:
        recipe = with_samples(recipe, request)
    if is_pretraining:
        recipe, safeguards = with_safeguards(recipe, request, row.job, steps)
        reasons |= safeguards
    row = row.with_job(**checkpoint_fields(recipe))
    if _can_start_with_any_cluster(recipe, row) and not request.sets(*_START_FIELDS):
        start_timeout_s = min(_START_TIMEOUT_S, recipe.fabric.join_timeout_s)
        recipe = request.update(
            recipe,
            "fabric",
            min_clusters_to_start=recipe.min_clusters,
            start_timeout=exact_duration(start_timeout_s),
        )
    review = review_recipe(recipe, job) if request.overrides else None
    if review and review.is_fatal:
        raise ConfigError(review.message)
    warnings = [review.message] if review and review.problems else []
    return Proposal(
        recipe=recipe,
        sample=sample,
        row=row,
        unknown_speeds=unknown_speeds,
        warnings=warnings,
        reasons=reasons,
        extras=kernel_extras(configuration_of(recipe).to_dict()),
    )


def _can_start_with_any_cluster(recipe: Recipe, row: PlanRow) -> bool:
    """Return whether clusters may be late, and those that have arrived can train the whole model on all the data.

    Only a bucket tells them of an absent cluster's checkpoints. Without one, they could start a second history.
    """
    clusters = recipe.fleet().clusters
    return (
        recipe.min_clusters < len(clusters)
        and any(cluster.start and cluster.start.scheduler for cluster in clusters)
        and recipe.remote_storage_path is not None
        and not recipe.mode.needs_all_clusters
        and not any(row.candidate.pinned)
        and all(len(readers) == len(clusters) for readers in recipe.data_readers().values())
    )


def _limit_cpu_memory(fleet: Fleet, topology: Topology) -> Fleet:
    """Bound the memory of CPU ranks, which the planner would otherwise take for unlimited."""
    local_ranks = sum(cluster.size for cluster in topology.clusters if cluster.is_local)
    local_bytes = _LOCAL_MEMORY_FRACTION * psutil.virtual_memory().total / max(1, local_ranks)
    sites = list(fleet.sites)
    for index, cluster in enumerate(topology.clusters):
        if cluster.accelerator == "cpu" and cluster.memory_bytes is None:
            sites[index] = replace(
                sites[index], memory_bytes=local_bytes if cluster.is_local else _REMOTE_CPU_BYTES
            )
    return replace(fleet, sites=tuple(sites))


def count_steps(recipe: Recipe, row: PlanRow) -> int | None:
    """Estimate the number of steps of a run, or return None if the size of its data is unknown."""
    if recipe.train.steps or row.job.tokens is None:
        return recipe.train.steps or None
    return math.ceil(row.job.tokens / row.tokens_per_step)


def _repays_compilation(recipe: Recipe, compiled: PlanRow, eager: PlanRow) -> bool:
    """Return whether a run is so long that compiling saves more time than it takes."""
    prediction = compiled.prediction
    kernels_s = _COMPILATION_GAIN * prediction.step_s * prediction.compute_utilisation
    # Faster kernels do not help a GPU that waits for its host.
    saved_s = eager.prediction.step_s - prediction.step_s + max(0.0, kernels_s - prediction.terms["host"])
    return (count_steps(recipe, compiled) or 0) * saved_s > _COMPILATION_S


def _saves_rarely(row: PlanRow) -> bool:
    """Return whether the traffic of checkpoints calls for a longer interval than a run starts with by itself."""
    return economic_interval_s(row.job, row.fleet, row.candidate) > _MIN_CHECKPOINT_INTERVAL_S


def _schedule(recipe: Recipe, row: PlanRow) -> dict[str, Any]:
    """Return the `train` fields that depend on the length of the run."""
    steps = count_steps(recipe, row)
    fields: dict[str, Any] = {} if steps is None else {"warmup_steps": math.ceil(_WARMUP_FRACTION * steps)}
    is_preempted = steps is not None and row.fleet.interruptions_per_hour
    saves_by_default = recipe.train.checkpoint_every is None
    if (is_preempted or _saves_rarely(row)) and saves_by_default and row.checkpoint_interval_s:
        fields["checkpoint_interval"] = f"{max(_MIN_CHECKPOINT_INTERVAL_S, row.checkpoint_interval_s):.0f} s"
    return fields
