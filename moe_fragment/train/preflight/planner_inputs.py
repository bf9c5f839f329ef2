"""Convert a recipe to the planner's description of a job, a fleet and a configuration."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from pydantic import ValidationError

from moe_fragment.planning import fleet_of
from moe_fragment.planning.architecture import NATIVE_MODEL_TYPE
from moe_fragment.planning.bucket_location import with_uploads
from moe_fragment.planning.candidate import Candidate, Engine
from moe_fragment.planning.cost_model.bucket import through_bucket
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.pipelines import Partitioner
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import ConfigError, FieldError, explain, parse_yaml
from moe_fragment.settings.deepspeed import is_bf16, offloads
from moe_fragment.settings.deepspeed_auto import resolve_config
from moe_fragment.settings.fleet_sections import DEFAULT_BACKUP_FRACTION
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.recipe import Recipe
from moe_fragment.topology import Cluster, Topology
from moe_fragment.topology.measurements import MeasuredCompute
from moe_fragment.wire_formats.blocks import ScaledFormat
from moe_fragment.wire_formats.quantization_config import published_format

_PLACEHOLDER_CPU_TFLOPS = 0.05
_PLACEHOLDER_GPU_TFLOPS = 50.0


def with_pretrained(recipe: Recipe, pretrained: str) -> Recipe:
    """Return the recipe with another base model and that model's tokenizer. LoRA and freezing settings are kept."""
    if recipe.model.pretrained == pretrained:
        return recipe
    written = parse_yaml(recipe.dump())
    kept = {
        key: value
        for key, value in written.get("model", {}).items()
        if key not in ("architecture", "config", "adapter")
    }
    written["model"] = kept | {"pretrained": pretrained}
    written.get("data", {}).pop("tokenizer", None)
    return Recipe.from_dict(written, where=recipe.name)


def job_from_recipe(recipe: Recipe, topology: Topology | None = None, shape: ModelShape | None = None) -> Job:
    """Describe a recipe's training workload (model, batch size, precision) for the planner.

    `topology`, if given, is used instead of the recipe's topology to resolve `bf16.enabled: auto`. Without `shape`,
    the model is built on the meta device.

    Raises:
        ConfigError: the model configuration is invalid, or the planner has no cost model for its layers.
    """
    from moe_fragment.building.base_model import open_base
    from moe_fragment.building.initial_adapter import with_adapter_settings
    from moe_fragment.models.shape import shape_of
    from moe_fragment.train.model_builder import configuration_of
    from moe_fragment.train.preflight.data_preview import preview

    base = open_base(recipe, recipe.model)
    configuration = configuration_of(recipe) if base is None else base.config
    hidden_size = configuration.get_text_config(decoder=True).hidden_size
    deepspeed = resolve_config(
        recipe.deepspeed, recipe.fleet().names[0], lambda: topology or recipe.fleet(), hidden_size
    ).config
    train = recipe.train
    length = recipe.data.sequence_length
    steps = train.steps or preview(recipe, ())["steps"]  # None if epochs depend on data at other sites
    fleet = topology or recipe.fleet()
    fraction = recipe.fabric.backup_bandwidth_fraction
    if fraction is None:
        fraction = DEFAULT_BACKUP_FRACTION if recipe.fabric.object_store is None else 0.0
    requires_all = recipe.fabric.min_clusters == len(recipe.fleet().names)
    dtype: Literal["bf16", "fp32"] = "bf16" if is_bf16(deepspeed) else "fp32"
    renamed: dict[str, Any] = {  # The type checker knows only the names under which `Job` declares these.
        "dispatch_quantization": recipe.mode.quantization,
        "traffic_budget": recipe.experts.traffic_budget and float(recipe.experts.traffic_budget),
        "traffic_budget_fraction": recipe.experts.traffic_budget_fraction,
        "overlap_forward_backward": recipe.experts.overlap_forward_backward,
        "delay_wgrad": recipe.experts.delay_wgrad,
        "overlap_grad_reduce": recipe.sync.overlap_grad_reduce,
    }
    try:
        shape = shape or shape_of(configuration, with_adapter_settings(recipe, recipe.model), dtype)
        return Job(
            **checkpoint_fields(recipe),
            backup_bandwidth_fraction=fraction,
            reduce_bucket_size=int(deepspeed["zero_optimization"].get("reduce_bucket_size") or 0) or None,
            model=shape,
            sequence_length=length,
            batch=train.global_batch_size,
            tokens=float(steps * train.global_batch_size * recipe.data.sequences_per_sample * length)
            if steps
            else None,
            dtype=dtype,
            optimizer=train.optimizer,
            activation_checkpointing=recipe.model.activation_checkpointing,
            eager_attention=recipe.model.attention == "eager",
            compile=recipe.model.compile,
            is_native=configuration.model_type == NATIVE_MODEL_TYPE,
            has_adapters=recipe.model.lora is not None or recipe.model.adapter is not None,
            groups=(
                getattr(configuration, "n_group", None) or 1,
                getattr(configuration, "topk_group", None) or 1,
            ),
            **renamed,
            uses_pairs=recipe.objective.uses_pairs,
            dpo=_reference_of(recipe),
            is_pretrained=recipe.model.pretrained is not None,
            expert_quantization=given_quantization(recipe),
            published_format=_published_format(base.quantization, shape) if base else None,
            replica_quantization=recipe.experts.replica_quantization,
            replica_refresh_every=recipe.experts.replica_refresh_every,
            on_cluster_loss=recipe.experts.on_cluster_loss,
            expert_source="checkpoint" if fleet.is_local else "backup" if fraction else "none",
            min_clusters=len(fleet.names) if requires_all else recipe.min_clusters,
        )
    except ValidationError as error:
        raise ConfigError(explain(error, recipe.name)) from None


def checkpoint_fields(recipe: Recipe) -> dict[str, Any]:
    """Return the fields of a `Job` that say when a recipe saves checkpoints."""
    train = recipe.train
    return {
        "checkpoint_every": train.checkpoint_every or None,
        "checkpoint_interval_s": train.checkpoint_interval_s,
        "saves_periodically": train.checkpoints_by_time or bool(train.checkpoint_every),
        "best_checkpoint_every": train.eval_every if train.best_checkpoints else None,
    }


def _reference_of(recipe: Recipe) -> Literal["lora", "full"] | None:
    if not recipe.objective.needs_reference:
        return None
    return "full" if recipe.model.lora is None or recipe.model.adapter else "lora"


def given_quantization(recipe: Recipe) -> ExpertQuantization | None:
    """Return `model.expert_quantization`, or None if the recipe leaves it for a plan to choose."""
    return (
        recipe.model.expert_quantization if "expert_quantization" in recipe.model.model_fields_set else None
    )


def _published_format(quantization: Mapping[str, Any], shape: ModelShape) -> ScaledFormat | None:
    if not quantization or not shape.moe_intermediate_size:
        return None
    return published_format(quantization, (shape.moe_intermediate_size, shape.expert_width))


def candidate_of(recipe: Recipe, job: Job) -> Candidate:
    """Convert a recipe's placement, sync and parallelism settings to a configuration that the planner can evaluate."""
    if recipe.mode.splits_layers:
        return _pipeline_candidate(recipe, job, recipe.mode.warmup_micro_batches)
    topology = recipe.fleet()
    sync = recipe.sync
    if job.tokens is not None:
        sync = sync.fitted(math.ceil(job.steps), recipe.train.momentum)
    layers = job.model.moe_layers
    placement = recipe.place(topology, num_experts=job.model.num_experts, layers=layers, top_k=None)
    # Tables may differ by layer; the planner uses the first MoE layer for all.
    held = [{*placement.experts_of(layers[0], cluster)} for cluster in range(len(topology.names))]
    everywhere = set.intersection(*held)
    engines = _engines(recipe)
    return Candidate(
        strategy=sync.strategy,
        batches=recipe.batches(topology),
        pinned=tuple(len(experts - everywhere) for experts in held),
        replicated=len(everywhere),
        exchange=recipe.experts.exchange,
        exchange_every=recipe.experts.exchange_every,
        interleave=recipe.experts.interleave,
        overlap_forward_backward=recipe.experts.overlap_forward_backward,
        delay_wgrad=recipe.experts.delay_wgrad,
        row_codec=job.dtype,
        zero=engines[0].zero,
        offload=engines[0].offload,
        stages=engines[0].stages,
        tensor_parallel=engines[0].tensor_parallel,
        engines=engines if len(set(engines)) > 1 else (),
        micro_batches=recipe.train.gradient_accumulation_steps,
        expert_parallel=bool(recipe.experts.expert_parallel),
    ).with_sync(sync, len(layers))


def _engines(recipe: Recipe) -> tuple[Engine, ...]:
    configs = {name: recipe.deepspeed_config(name) for name in recipe.fleet().names}
    shares = recipe.experts.expert_parallel
    return tuple(
        Engine(
            config["zero_optimization"]["stage"],
            offloads(config),
            recipe.stages_of(name),
            recipe.tensor_parallel_size(name),
            shards_experts=not isinstance(shares, dict) or name in shares,
        )
        for name, config in configs.items()
    )


def _pipeline_candidate(recipe: Recipe, job: Job, warmup: int | None) -> Candidate:
    """Convert a recipe with a cross-cluster pipeline to the planner's configuration format.

    The pipeline hides link latency by running extra warm-up micro-batches. `warmup` is the number of extra
    micro-batches per link, or None to let the planner choose.

    If the recipe does not assign layers to clusters, the planner assigns them.
    """
    topology = recipe.fleet()
    given = recipe.given_layers
    layout = Candidate(
        strategy="pipeline",
        batches=recipe.batches(topology),
        pinned=(0,) * len(topology.names),
        replicated=job.model.num_experts,
        exchange="local",
        micro_batches=recipe.train.gradient_accumulation_steps,
        expert_parallel=bool(recipe.experts.expert_parallel),
        layers=tuple(given[name] for name in topology.names) if given else (),
        stages=recipe.stages,
        engines=_engines(recipe),
    )
    partitioner = Partitioner(job, relative_speed_fleet(recipe, job), layout, Layouts(job))
    if warmup is None:
        return next(partitioner.fitting(), replace(partitioner.fastest, warmup_micro_batches=0))
    return partitioner.with_warmup(warmup) or replace(partitioner.fastest, warmup_micro_batches=warmup)


def relative_speed_fleet(recipe: Recipe, job: Job) -> Fleet:
    """Describe a recipe's clusters and links for the planner's cost model.

    If any cluster's compute speed is unknown, all ranks are assumed to be equally fast.
    """
    topology = recipe.fleet()
    fleet = partial(fleet_of, dtype=job.dtype, streams=recipe.fabric.streams, emulated=recipe.fabric.emulate)
    with contextlib.suppress(ConfigError, FieldError):
        return fleet(topology)[0]
    measured = MeasuredCompute(as_of="1970-01-01", step_s_per_token=1e-3)
    uniform = [
        cluster.model_copy(update={"accelerator": "cpu", "measured": measured})
        for cluster in topology.clusters
    ]
    return fleet(topology.model_copy(update={"clusters": tuple(uniform)}))[0]


def fleet_from_recipe(recipe: Recipe, job: Job) -> tuple[Fleet, list[str]]:
    """Describe a recipe's clusters and links. Also return the clusters whose speed is too uncertain to report a time.

    These are unlisted accelerators, and CPUs without a measurement. A CPU's matmul rate says little about steps on
    short examples, which are dominated by reading the weights.
    """
    topology = recipe.fleet()
    clusters = []
    unknown = []
    for cluster in topology.clusters:
        try:
            site = fleet_of(Topology(clusters=(cluster,)), dtype=job.dtype)[0].sites[0]
        except ConfigError:
            clusters.append(_with_placeholder_speed(cluster))
            unknown.append(cluster.name)
            continue
        clusters.append(cluster)
        if site.accelerator == "cpu" and site.rate != "measured" and job.mean_length is not None:
            unknown.append(cluster.name)
    topology = topology.model_copy(update={"clusters": tuple(clusters)})
    fleet, _ = fleet_of(
        topology, dtype=job.dtype, streams=recipe.fabric.streams, emulated=recipe.fabric.emulate
    )
    fleet = with_uploads(fleet, topology, recipe.remote_storage_path)
    if recipe.object_store_path is not None:
        fleet = through_bucket(fleet)
    return fleet, unknown


def _with_placeholder_speed(cluster: Cluster) -> Cluster:
    tflops = _PLACEHOLDER_CPU_TFLOPS if cluster.accelerator == "cpu" else _PLACEHOLDER_GPU_TFLOPS
    return cluster.model_copy(update={"measured": MeasuredCompute(as_of="1970-01-01", matmul_tflops=tflops)})
