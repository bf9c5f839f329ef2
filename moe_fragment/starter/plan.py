"""Decides the fields of a recipe: defaults first, then the data's needs, then the planner's choice.

The user's overrides are applied after each of these, so they both inform and win over what follows.
"""

from __future__ import annotations

import itertools
from dataclasses import replace
from typing import Any

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.search.fine_tuning import MEASURED_EVERY
from moe_fragment.planning.search.recommend import (
    Recommendation,
    Scope,
    best_single_cluster,
    describe_failure,
    describe_missing_hardware,
)
from moe_fragment.schema import ConfigError
from moe_fragment.settings.activation_checkpointing import LEVELS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.settings.storage_paths import OBJECT_STORE_FOLDER
from moe_fragment.starter import pretraining
from moe_fragment.starter.adapter_rank import DEFAULT_RANK, with_default_rank
from moe_fragment.starter.alternatives import (
    Alternative,
    init_alternatives,
    launch_alternatives,
    mode_tradeoffs,
    same_mode_alternatives,
    tradeoffs,
)
from moe_fragment.starter.proposal import Proposal, complete, fleet_for, job_for
from moe_fragment.starter.request import Request
from moe_fragment.starter.variants import Variant, VariantPlanner
from moe_fragment.starter.workload import choose_batch, choose_epochs, sequence_lengths
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.preflight.data_lengths import read_sample
from moe_fragment.train.preflight.planned_recipe import (
    apply_recommendation,
    scope_of,
    written_fields,
)
from moe_fragment.train.preflight.review import predict_recipe

_DEFAULT_LENGTH = 1024


class MisfitError(ConfigError):
    """No plan fits in the memory of the fleet."""


def default_fields(request: Request) -> dict[str, Any]:
    """Return the fields from which planning starts."""
    if request.sets("topology"):
        raise ConfigError("topology: cannot be overridden here; use --topology or --cluster")
    topology = request.hardware.topology
    weights: dict[str, Any] = {"pretrained": request.model, "lora": {"r": DEFAULT_RANK}}
    if request.model is None:
        weights = {}
    elif request.trains_all_weights:
        weights = {"pretrained": request.model}
    elif request.adapter is not None or request.sets("model.adapter"):
        weights = {"pretrained": request.model, "adapter": request.adapter}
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
        "model": {**weights, "activation_checkpointing": True},
        "data": {
            "domains": request.domains,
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
    if request.trains_all_weights and request.own_model and request.own_model.optimizer:
        fields["train"]["optimizer"] = request.own_model.optimizer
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
    if len(topology.names) > 1 and (strategy := request.implied_strategy):
        fields["sync"] = {**fields.get("sync", {}), "strategy": strategy}
    if request.is_asynchronous and not request.sets_layout:
        fields["experts"] = {"exchange": "replicas"}  # The default, token dispatch, would be refused.
    return fields


def plan(
    recipe: Recipe, request: Request, *, tokens: float | None = None, survives_cluster_loss: bool = False
) -> Proposal:
    """Choose the workload, the mode and the layout of a recipe whose model and tokenizer are decided.

    Args:
        tokens: the length of pre-training, if a budget decides it.
        survives_cluster_loss: whether to rule out a pipeline across clusters.
    """
    text_config = configuration_of(recipe).get_text_config(decoder=True)
    sample = read_sample(recipe)
    lengths = sequence_lengths(sample, getattr(text_config, "max_position_embeddings", None))
    if request.is_placeholder_data or request.sets("data.sequence_length"):
        lengths = [recipe.data.sequence_length]
    job = job_for(recipe, sample)
    fleet, _ = fleet_for(recipe, job)
    recipe = with_default_rank(recipe, request, job.model)

    def with_length(length: int) -> Recipe:
        resized = request.update(recipe, "data", sequence_length=length)
        if pretraining.is_pretraining(resized, sample):
            return pretraining.with_workload(resized, request, sample, job.model, tokens)
        resized = request.update(resized, "train", epochs=choose_epochs(resized, sample))
        return request.update(resized, "train", global_batch_size=choose_batch(resized, sample))

    if request.sets_layout:
        recipe = with_length(lengths[0])
        recipe = _with_replicated_adapters(recipe, request, sample, fleet)
        recipe = _with_lowest_checkpointing(recipe, request, sample, fleet)
        return replace(complete(recipe, request, sample), is_planned=False)
    scope = replace(
        scope_of(recipe), survives_cluster_loss=survives_cluster_loss, sync=request.given_sync(recipe)
    )
    if _keeps_experts_pinned(request, fleet, scope):
        scope = replace(scope, placements="dispatch")
    scopes = [scope]
    if scope.pipelines and recipe.model.pretrained and recipe.train.sample_tokens:
        # The user has asked for samples, which a pipeline cannot generate.
        scopes.insert(0, replace(scope, pipelines=False))
    for length, allowed in itertools.product(lengths, scopes):
        planner = VariantPlanner(request, with_length(length), sample, fleet, allowed)
        if (chosen := planner.choose()) is not None:
            return _plan_variant(planner, chosen, fleet)
    raise MisfitError(_describe_misfit(planner, fleet))


def _keeps_experts_pinned(request: Request, fleet: Fleet, scope: Scope) -> bool:
    """Return whether the model was trained with token dispatch, and this fleet can go on like that."""
    is_pinned = request.own_model is not None and request.own_model.has_pinned_experts
    return is_pinned and len(fleet.sites) > 1 and not scope.object_store and scope.sync is None


def _with_replicated_adapters(recipe: Recipe, request: Request, sample: LengthSample, fleet: Fleet) -> Recipe:
    """Train all adapters on every cluster if the user has chosen only how to sync them, and the model fits."""
    has_adapters = recipe.model.lora is not None or recipe.model.adapter is not None
    is_placed = request.sets("placement", "experts", "cross_cluster_pipeline")
    if not has_adapters or is_placed or not request.sets("sync") or len(fleet.sites) == 1:
        return recipe
    sections = {"placement": {"policy": "replicated"}, "experts": {"exchange": "local"}}
    replicated = request.build(written_fields(recipe) | sections)
    return recipe if predict_recipe(replicated, job_for(replicated, sample), fleet).too_full else replicated


def _with_lowest_checkpointing(
    recipe: Recipe, request: Request, sample: LengthSample, fleet: Fleet
) -> Recipe:
    """Lower activation checkpointing to the fastest level with which the user's layout fits."""
    if any(recipe.deepspeed_config(site.name)["zero_optimization"]["stage"] == 3 for site in fleet.sites):
        return recipe  # The memory estimate omits the experts that would stay gathered.
    job = job_for(recipe, sample)
    for level in LEVELS:
        lowered = request.update(recipe, "model", activation_checkpointing=level)
        if not predict_recipe(lowered, job, fleet).too_full:
            return lowered
    return recipe


def _plan_variant(planner: VariantPlanner, chosen: Variant, fleet: Fleet) -> Proposal:
    request = planner.request
    sample = planner.sample
    recipe = planner.recipe(chosen)
    job = planner.job(chosen)
    recommendation = Recommendation(
        planner.final_plans(chosen), best_single_cluster(job, fleet, planner.scope)
    )
    planned = apply_recommendation(recipe, recommendation)
    proposal = complete(request.build(planned.fields), request, sample, job.model)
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


def _describe_misfit(planner: VariantPlanner, fleet: Fleet) -> str:
    """Say by how much the smallest variant misses the fleet's memory, and which hardware would do."""
    smallest = planner.smallest
    failure = describe_failure(planner.job(smallest), fleet, planner.scope)
    if smallest.rank != planner.default.rank:
        failure = f"with LoRA of rank {smallest.rank}, {failure}"
    if planner.scope.sync is not None:
        return failure
    if not planner.request.hardware.topology.has_accelerators:
        return f"{failure}. Name GPUs with --cluster or --topology"
    job = planner.job(replace(smallest, quantization=planner.default.quantization))
    scope = planner.scope
    needed = describe_missing_hardware(job, fleet, object_store=scope.object_store, pipelines=scope.pipelines)
    return f"{failure}. {needed}"
