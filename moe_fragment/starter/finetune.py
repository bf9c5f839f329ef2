"""Decides the fields of a fine-tuning recipe: defaults first, then the data's needs, then the planner's choice.

The user's overrides are applied after each of these, so they both inform and win over what follows.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import psutil

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.fine_tuning import MEASURED_EVERY
from moe_fragment.planning.search.recommend import (
    Recommendation,
    best_single_cluster,
    describe_failure,
    describe_missing_hardware,
)
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import PREFERENCE
from moe_fragment.settings.hybrid import kernel_extras
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.storage_paths import OBJECT_STORE_FOLDER
from moe_fragment.starter.adapter_rank import DEFAULT_RANK, with_default_rank
from moe_fragment.starter.alternatives import (
    Alternative,
    init_alternatives,
    launch_alternatives,
    mode_tradeoffs,
    same_mode_alternatives,
    tradeoffs,
)
from moe_fragment.starter.objective import (
    default_learning_rate,
    objective_fields,
    planned_learning_rate,
    preference_datasets,
)
from moe_fragment.starter.request import Request
from moe_fragment.starter.validation import with_evaluation, with_samples
from moe_fragment.starter.variants import Variant, VariantPlanner
from moe_fragment.starter.workload import choose_batch, choose_epochs, sequence_lengths
from moe_fragment.topology import Topology
from moe_fragment.train.model_builder import build_meta_model, configuration_of
from moe_fragment.train.preflight.data_lengths import read_sample, sampled_job
from moe_fragment.train.preflight.planned_recipe import (
    PLANNED_SECTIONS,
    apply_recommendation,
    scope_of,
    written_fields,
)
from moe_fragment.train.preflight.planner_inputs import fleet_from_recipe
from moe_fragment.train.preflight.review import predict_recipe, review_recipe
from moe_fragment.units import exact_duration

_DEFAULT_LENGTH = 1024
_WARMUP_FRACTION = 0.03
_MIN_CHECKPOINT_INTERVAL_S = 60.0
_LOCAL_MEMORY_FRACTION = 0.6
"""The part of this machine's memory that CPU ranks may plan to fill with tensors."""
_REMOTE_CPU_BYTES = 32e9
_START_TIMEOUT_S = 300.0
"""Available machines arrive within minutes of each other. A later join pauses the fleet for about as long."""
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


def propose(request: Request) -> Proposal:
    """Return a recipe for the request, without downloading weights or writing a file.

    If the request names only a model and data, a recipe that cannot be planned is returned with general defaults and
    a warning, because it may be meant for other machines.

    Raises:
        ConfigError: an input is invalid, or the model does not fit the named hardware.
    """
    if request.sets("topology"):
        raise ConfigError("topology: cannot be overridden here; use --topology or --cluster")
    recipe = request.build(_default_fields(request))
    if names := preference_datasets(recipe):
        fields = written_fields(recipe)
        for name in names:
            fields["data"]["domains"][name]["format"] = PREFERENCE
        recipe = request.build(fields)
    recipe = request.update(recipe, "train", **objective_fields(recipe))
    recipe = request.update(recipe, "train", learning_rate=default_learning_rate(recipe))
    try:
        recipe = _with_supported_attention(recipe, request)
        return _plan(recipe, request)
    except ConfigError as error:
        if request.hardware.is_given or request.overrides or request.bucket:
            raise
        return Proposal(
            recipe=with_samples(recipe, request),
            warnings=[
                f"the recipe has general defaults instead of a plan: {error}. Edit it, or "
                "delete these files and run init again"
            ],
        )


def _default_fields(request: Request) -> dict[str, Any]:
    topology = request.hardware.topology
    adapters: dict[str, Any] = {"lora": {"r": DEFAULT_RANK}}
    if request.adapter is not None or request.sets("model.adapter"):
        adapters = {"adapter": request.adapter}
    fields: dict[str, Any] = {
        "name": request.name,
        "topology": topology.to_dict(),
        "deepspeed": {
            "config": {
                "bf16": {"enabled": "auto"},
                "data_types": {"grad_accum_dtype": "fp32"},
                "zero_optimization": {"stage": 1},
            }
        },
        "model": {
            "pretrained": request.model,
            **adapters,
            "activation_checkpointing": True,
        },
        "data": {
            "domains": {"train": {"source": "files", "files": request.data}},
            "sequence_length": _DEFAULT_LENGTH,
            **request.data_fields,
        },
        "train": {
            "epochs": 3,
            "global_batch_size": max(8, sum(topology.sizes)),
            "gradient_accumulation_steps": 1,
            "warmup_steps": 5,
            "weight_decay": 0,
        },
    }
    if request.bucket is not None:
        fields["train"]["remote_storage"] = request.bucket
    if topology.coordinator is None and any(cluster.is_on_platform for cluster in topology.clusters):
        if request.bucket is None:
            raise ConfigError(
                "--bucket: required for clusters in a cloud or on Kubernetes, which find each other and keep their "
                "checkpoints there; give a URL such as s3://my-bucket"
            )
        if len(topology.names) > 1:
            fields["fabric"] = {"object_store": f"{request.bucket.rstrip('/')}/{OBJECT_STORE_FOLDER}"}
    if len(topology.names) > 1 and ("fabric" in fields or request.sets("fabric.object_store")):
        fields["sync"] = {"strategy": "local_sgd", "every": MEASURED_EVERY}
        fields["experts"] = {"exchange": "replicas"}
        if request.sets("sync.strategy") and request.build(fields).sync.traits.overlaps_interval:
            del fields["sync"]["every"]
    return fields


def _with_supported_attention(recipe: Recipe, request: Request) -> Recipe:
    """Fall back to eager attention for a model that has no SDPA implementation, such as DeepSeek-V4."""
    try:
        build_meta_model(configuration_of(recipe), "sdpa")
    except ConfigError:
        build_meta_model(configuration_of(recipe), "eager")  # raises if attention was not the cause
        return request.update(recipe, "model", attention="eager")
    return recipe


def _plan(recipe: Recipe, request: Request) -> Proposal:
    text_config = configuration_of(recipe).get_text_config(decoder=True)
    sample = read_sample(recipe)
    lengths = sequence_lengths(sample, getattr(text_config, "max_position_embeddings", None))
    if request.is_placeholder_data or request.sets("data.sequence_length"):
        lengths = [recipe.data.sequence_length]
    job = _job_of(recipe, sample)
    fleet, _ = _fleet_of(recipe, job)
    recipe = with_default_rank(recipe, request, job.model)
    if request.sets(*PLANNED_SECTIONS):
        recipe = _with_length(recipe, request, sample, lengths[0])
        recipe = _with_replicated_adapters(recipe, request, sample, fleet)
        return replace(_complete(recipe, request, sample), is_planned=False)
    scope = scope_of(recipe)
    for length in lengths:
        planner = VariantPlanner(request, _with_length(recipe, request, sample, length), sample, fleet, scope)
        if (chosen := planner.choose()) is not None:
            return _plan_variant(planner, chosen, fleet)
    raise ConfigError(_describe_misfit(planner, fleet))


def _with_length(recipe: Recipe, request: Request, sample: LengthSample, length: int) -> Recipe:
    recipe = request.update(recipe, "data", sequence_length=length)
    recipe = request.update(recipe, "train", epochs=choose_epochs(recipe, sample))
    return request.update(recipe, "train", global_batch_size=choose_batch(recipe, sample))


def _with_replicated_adapters(recipe: Recipe, request: Request, sample: LengthSample, fleet: Fleet) -> Recipe:
    """Train all adapters on every cluster if the user has chosen only how to sync them, and the model fits."""
    has_adapters = recipe.model.lora is not None or recipe.model.adapter is not None
    is_placed = request.sets("placement", "experts", "cross_cluster_pipeline")
    if not has_adapters or is_placed or not request.sets("sync") or len(fleet.sites) == 1:
        return recipe
    sections = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
    replicated = request.build(written_fields(recipe) | sections)
    return recipe if predict_recipe(replicated, _job_of(replicated, sample), fleet).too_full else replicated


def _job_of(recipe: Recipe, sample: LengthSample, shape: ModelShape | None = None) -> Job:
    """Return a recipe's workload. Memory must suffice for any example that the sequence length admits."""
    return sampled_job(recipe, sample, shape).model_copy(update={"max_length": None})


def _fleet_of(recipe: Recipe, job: Job) -> tuple[Fleet, list[str]]:
    fleet, unknown_speeds = fleet_from_recipe(recipe, job)
    return _limit_cpu_memory(fleet, recipe.fleet()), unknown_speeds


def _plan_variant(planner: VariantPlanner, chosen: Variant, fleet: Fleet) -> Proposal:
    request = planner.request
    sample = planner.sample
    recipe = planner.recipe(chosen)
    job = planner.job(chosen)
    recommendation = Recommendation(
        planner.final_plans(chosen), best_single_cluster(job, fleet, planner.scope)
    )
    planned = apply_recommendation(recipe, recommendation)
    proposal = _complete(request.build(planned.fields), request, sample, job.model)
    assert proposal.row is not None
    alternatives: list[Alternative] = []
    trades = list(tradeoffs(planner, chosen))
    if not proposal.unknown_speeds and proposal.recipe.fleet().has_accelerators:
        trades += mode_tradeoffs(proposal.recipe, proposal.row, recommendation.rows)
        replanned = list(init_alternatives(planner, chosen))
        alternatives += replanned
        alternatives += same_mode_alternatives(planner, chosen, proposal.recipe, proposal.row, replanned)
        alternatives += launch_alternatives(proposal.recipe, proposal.row, recommendation.rows, sample, fleet)
    return replace(proposal, alone=planned.alone, tradeoffs=trades, alternatives=alternatives)


def _complete(
    recipe: Recipe, request: Request, sample: LengthSample, shape: ModelShape | None = None
) -> Proposal:
    """Predict a recipe whose layout is decided, and add the fields that follow from the prediction."""
    job = _job_of(recipe, sample, shape)
    fleet, unknown_speeds = _fleet_of(recipe, job)
    row = predict_recipe(recipe, job, fleet)
    learning_rate = planned_learning_rate(recipe, row)
    recipe = request.update(recipe, "train", learning_rate=learning_rate, **_schedule(recipe, row))
    if steps := count_steps(recipe, row):
        recipe = with_evaluation(recipe, request, row, sample, steps)
    else:
        recipe = with_samples(recipe, request)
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
        extras=kernel_extras(configuration_of(recipe).to_dict()),
    )


def _describe_misfit(planner: VariantPlanner, fleet: Fleet) -> str:
    """Say by how much the smallest variant misses the fleet's memory, and which hardware would do."""
    smallest = planner.smallest
    failure = describe_failure(planner.job(smallest), fleet, planner.scope)
    if smallest.rank != planner.default.rank:
        failure = f"with LoRA of rank {smallest.rank}, {failure}"
    if not planner.request.hardware.topology.has_accelerators:
        return f"{failure}. Name GPUs with --cluster or --topology"
    job = planner.job(replace(smallest, quantization=planner.default.quantization))
    scope = planner.scope
    needed = describe_missing_hardware(job, fleet, object_store=scope.object_store, pipelines=scope.pipelines)
    return f"{failure}. {needed}"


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


def _schedule(recipe: Recipe, row: PlanRow) -> dict[str, Any]:
    """Return the `train` fields that depend on the length of the run."""
    steps = count_steps(recipe, row)
    if steps is None:
        return {}
    fields: dict[str, Any] = {"warmup_steps": math.ceil(_WARMUP_FRACTION * steps)}
    saves_by_default = recipe.train.checkpoint_every is None
    if row.fleet.interruptions_per_hour and saves_by_default and row.checkpoint_interval_s:
        fields["checkpoint_interval"] = f"{max(_MIN_CHECKPOINT_INTERVAL_S, row.checkpoint_interval_s):.0f} s"
    return fields
