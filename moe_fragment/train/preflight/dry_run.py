"""Dry run of a recipe: rank placement, memory and cross-cluster traffic, estimated without starting any rank."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from moe_fragment.doctor.firewall import firewall_rules
from moe_fragment.launch.fleet import place_ranks
from moe_fragment.launch.remote.ssh import host_of
from moe_fragment.planning import predict
from moe_fragment.planning.cost_model.frozen_replicas import refresh_falls_behind
from moe_fragment.planning.cost_model.memory import Memory
from moe_fragment.planning.cost_model.parameters import count, count_trainable
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.loss_penalty import penalty
from moe_fragment.planning.search.quantization import describe_quantization
from moe_fragment.prose import join_names
from moe_fragment.schema import FieldError
from moe_fragment.settings.overlap import describe_overlap
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.data_lengths import find_sample, with_lengths
from moe_fragment.train.preflight.data_preview import preview
from moe_fragment.train.preflight.failure_forecast import FailureForecast, forecast_failures
from moe_fragment.train.preflight.planner_inputs import (
    candidate_of,
    fleet_from_recipe,
    job_from_recipe,
    relative_speed_fleet,
)
from moe_fragment.train.preflight.resume_outlook import resume_outlook
from moe_fragment.train.preflight.review import (
    Review,
    review_recipe,
)
from moe_fragment.train.preflight.traffic_cost import describe_traffic_cost
from moe_fragment.train.preflight.validate import validate_recipe
from moe_fragment.train.preflight.weight_check import check_hub_weights


def dry_run_report(path: Path, overrides: Sequence[str] = ()) -> dict[str, Any]:
    """Validate a recipe and return the JSON-serializable report of `launch --dry-run`.

    Validation is the same as in a real launch. For each cluster, the report gives the highest predicted memory use of
    any rank (`memory_bytes`) and the memory available per rank (`has_bytes`). The predicted step time (`step_s`) is
    None if the compute speed of any cluster is unknown.

    Raises:
        ConfigError: the recipe cannot be launched.
    """
    recipe = Recipe.load(path, overrides)
    topology = recipe.fleet()
    devices = place_ranks(topology, validate_recipe(path, overrides))
    warnings = check_hub_weights(recipe)
    data = preview(recipe)
    outlook = resume_outlook(recipe, data)
    if outlook.passes:
        data["steps"] = outlook.resume_step + (outlook.steps_left or 0)
        for domain in data["domains"]:
            domain["summary"] += f"; {outlook.passes[domain['name']]}"
    job = with_lengths(job_from_recipe(recipe), recipe, find_sample(recipe))
    notes = recipe.deepspeed_notes(topology.names, job.model.hidden_size)
    if quantization := describe_quantization(job):
        notes.append(quantization)
    if recipe.train.overlap == "auto":
        notes.append(
            f"with train.overlap: auto, the run uses {describe_overlap(recipe.experts, recipe.sync)}"
        )
    notes += [
        f"cluster {name} has tensor-parallel size {size}, so its data-parallel size is {ranks // size}"
        for name, ranks in zip(topology.names, topology.sizes, strict=True)
        if (size := recipe.tensor_parallel_size(name)) > 1
    ]
    fleet, guessed = fleet_from_recipe(recipe, job)
    candidate = candidate_of(recipe, job)
    prediction = None
    forecast = FailureForecast({}, [], [])
    review = Review()
    try:
        forecast = forecast_failures(recipe, job, fleet, candidate)
        prediction = predict(job, fleet, candidate)
        review = review_recipe(recipe, job)
        notes += describe_traffic_cost(recipe, job)
    except FieldError as error:
        notes.append(f"traffic and memory are not predicted: {error}")
    if prediction is not None and not review.problems and (full := prediction.fits(fleet)):
        notes.append(
            f"the run does not fit the memory of {join_names(full)}; "
            "use `moe-fragment plan` to find a configuration that fits"
        )
    if guessed:
        notes.append(
            f"no time is predicted: the speed of {join_names(guessed)} is unknown; run `moe-fragment profile`"
        )
    elif prediction is not None and refresh_falls_behind(job, fleet, candidate, prediction.step_s):
        notes.append(
            "the links are too slow to keep the frozen replicas up to date, so some updates are dropped; "
            "raise experts.replica_refresh_every"
        )
    if prediction is not None and not guessed and any(site.slowdown > 1 for site in fleet.sites):
        notes.append(
            "the step time is the slow end of an estimated range; `moe-fragment profile` measures it"
        )
    if prediction is not None and job.is_pretrained and (loss := penalty(job, candidate).describe()):
        notes.append(f"loss against exact training: {loss}")
    if job.mean_length is not None and job.max_length is not None:
        notes.append(
            f"traffic and time are for {job.mean_length:,} tokens per example on average, and memory for "
            f"{job.max_length:,}"
        )
    elif not recipe.data.packing and any("example" in domain for domain in data["domains"]):
        notes.append(
            f"the estimates assume {job.sequence_length:,} tokens per example; shorter ones cost less"
        )
    if candidate.layers:
        held = ", ".join(
            f"{name} {count}" for name, count in zip(topology.names, candidate.layers, strict=True)
        )
        how = "" if recipe.given_layers else " (estimated; the run partitions by measured speed)"
        notes.append(f"layers per cluster: {held}{how}")
    clusters = [
        {
            "name": cluster.name,
            "host": "its own nodes" if cluster.is_on_platform else host_of(cluster) or "this machine",
            "scheduler": cluster.start.scheduler if cluster.start else None,
            "ranks": cluster.size,
            "devices": devices.get(cluster.name) if cluster.accelerator != "cpu" else None,
            "accelerator": cluster.accelerator,
            "sequences": candidate.sequences if candidate.layers else candidate.batches[index],
            "layers": candidate.layers[index] if candidate.layers else job.model.num_layers,
            "experts": candidate.pinned[index] + candidate.replicated,
            "has_bytes": site.memory_bytes if math.isfinite(site.memory_bytes) else None,
            **_memory_fields(None if prediction is None else prediction.memory[index]),
        }
        for index, (cluster, site) in enumerate(zip(topology.clusters, fleet.sites, strict=True))
    ]
    links = [] if prediction is None else prediction.wan_bytes.items()
    return {
        "run_dir": str(recipe.run_directory),
        "steps": data["steps"],
        "resume": asdict(outlook),
        "data": data,
        "coordinator": topology.coordinator,
        "parameters": {"trainable": count_trainable(job.model).total, "total": count(job.model).total},
        "rails": topology.num_rails,
        "firewall": [str(rule) for rule in firewall_rules(recipe, topology.coordinator)],
        "clusters": clusters,
        "links": [
            {"from": topology.names[source], "to": topology.names[target], "bytes_per_step": size}
            for (source, target), size in links
        ],
        "step_s": None if prediction is None or guessed else prediction.step_s,
        "on_cluster_loss": {name: asdict(loss) for name, loss in forecast.losses.items()},
        "notes": [*notes, *forecast.messages],
        "warnings": [review.message, *warnings] if review.problems else warnings,
        "overrides": list(review.overrides),
    }


def _memory_fields(used: Memory | None) -> dict[str, float | None]:
    if used is None:
        return dict.fromkeys(("memory_bytes", "host_memory_bytes", "replica_bytes"))
    device, host = (used.resident, 0.0) if used.unified else (used.total, used.resident)
    return {"memory_bytes": device, "host_memory_bytes": host, "replica_bytes": used.replicas}


def recipe_forecast(recipe: Recipe, job: Job) -> FailureForecast:
    """Predict how the loss of each cluster would affect a recipe's training run.

    The clusters' compute speeds do not need to be known.
    """
    return forecast_failures(recipe, job, relative_speed_fleet(recipe, job), candidate_of(recipe, job))
