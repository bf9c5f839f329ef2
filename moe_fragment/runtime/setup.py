"""Validates the arguments of `FleetManager.prepare`, and builds the step executor and training state from them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch.utils.data import DataLoader

from moe_fragment.backends import wrap
from moe_fragment.backends.base import Backend
from moe_fragment.backends.expert_kernel import select_kernel
from moe_fragment.checkpoint.checkpointer import Checkpointer
from moe_fragment.checkpoint.train_state import ModelInfo, TrainState
from moe_fragment.checkpoint.vocabulary_record import VocabularyRecord
from moe_fragment.data.lane_state import LaneSource
from moe_fragment.fabric import Fabric, FleetConfigError
from moe_fragment.fault_tolerance.storage import Storage
from moe_fragment.models.attention.recurrent.warning import slow_recurrence_warning
from moe_fragment.models.fsdp_support import compute_dtype
from moe_fragment.models.placement import split_group_warning
from moe_fragment.models.trainable import has_trainable_experts, has_trainable_routers
from moe_fragment.models.training_settings import (
    bias_update_rate,
    describe_training_settings,
    describe_unrequested_balance,
    is_pretrained,
)
from moe_fragment.observe.layout import MASKED
from moe_fragment.replicas.failover import ReplicaFailover
from moe_fragment.replicas.policy import ReplicaPolicy, Report
from moe_fragment.replicas.refresh import ReplicaRefresh
from moe_fragment.replicas.sources import ReplicaSources
from moe_fragment.replicas.store import ReplicaStore
from moe_fragment.runtime.context import RunContext
from moe_fragment.runtime.hooks import HookDispatcher
from moe_fragment.runtime.optimizer_step import StepExecutor
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.optimizer import OptimizerConfig
from moe_fragment.sync.health import outer_momentum_warning, slow_sync_warning
from moe_fragment.sync.outer_optimizer import OuterOptimizer


def check_arguments(data: object, scheduler: object, state: Mapping[str, object]) -> None:
    """Raise `ConfigError` for arguments of `FleetManager.prepare` that would otherwise fail during training."""
    for name, value in state.items():
        if value is scheduler:
            raise ConfigError(
                f"FleetManager.prepare: the manager restores lr_scheduler itself; "
                f"remove {name!r} from the `state` argument"
            )
    is_source = isinstance(data, DataLoader | LaneSource) or (
        hasattr(data, "read") and hasattr(data, "fingerprint")
    )
    is_schedule = callable(scheduler) or hasattr(scheduler, "step")
    for value, is_valid, rule in (
        (data, data is None or is_source, "data must be a DataLoader or a BatchSource"),
        (scheduler, scheduler is None or is_schedule, "lr_scheduler must be a scheduler or a function"),
    ):
        if not is_valid:
            raise ConfigError(f"FleetManager.prepare: {rule}, got {type(value).__name__}")


def as_backend(config: FleetConfig, model: Any, optimizer: Any, accumulation: int | None) -> Backend:
    """Wrap the user's model and optimizer in a `Backend`.

    Raise `ConfigError` if either is unsupported. This error type tells the launcher that a restart would not help.
    """
    if isinstance(model, Backend):
        return model
    if isinstance(optimizer, OptimizerConfig):
        raise ConfigError(
            "FleetManager.prepare: an OptimizerConfig needs the unwrapped result of FleetManager.build; pass a torch "
            "optimizer with any other model"
        )
    refuse_engine_settings(config)
    if any(parameter.is_meta for parameter in model.parameters()):
        raise ConfigError(
            "FleetManager.prepare: a torch optimizer needs loaded weights, but the model is on the meta device; "
            "do not pass lazy=True to FleetManager.build"
        )
    try:
        return wrap(model, optimizer, accumulation=accumulation)
    except ValueError as error:
        raise ConfigError(f"FleetManager.prepare: {error}") from error


def check_same_precision(config: FleetConfig, fabric: Fabric) -> None:
    """Raise `FleetError` if the default precision, which follows each site's topology, differs between clusters."""
    if config.deepspeed is not None:  # The precision was compared on connecting.
        return
    cluster = fabric.names[fabric.cluster]
    ours = "bf16" if is_bf16(config.deepspeed_config(cluster)) else "fp32"
    for peer, theirs in fabric.gather("precision", [cluster, ours], kept=True):
        if theirs != ours:
            raise FleetConfigError(
                f"cluster {cluster} would train in {ours}, but cluster {peer} in {theirs}; name the same accelerators "
                "in every copy of the topology, or set the precision, such as with deepspeed=zero1-bf16"
            )


def refuse_engine_settings(config: FleetConfig) -> None:
    """Raise `ConfigError` for settings that a script's own model or optimizer would ignore."""
    if config.script and config.engine_settings:
        raise ConfigError(
            f"{', '.join(config.engine_settings)}: needs a model from FleetManager.build, and an OptimizerConfig in "
            "place of a torch optimizer; change the script, or remove this from the fleet's configuration"
        )


def describe_model(model: Any, hooks: HookDispatcher) -> ModelInfo:
    """Collect a model's metadata, such as its configuration and whether its experts are frozen.

    `model` must come from `FleetManager.fragment`, and must not be split into pipeline stages. `hooks` receives a note
    if its routers train without load balancing.
    """
    trains_routers = has_trainable_routers(model)
    bias_rate = bias_update_rate(model, None, trains_routers=trains_routers)
    if trains_routers and (note := describe_unrequested_balance(model, bias_rate)):
        hooks.log_event("unbalanced", note)
    return ModelInfo(
        config=model.config.to_dict(),
        frozen_experts=not has_trainable_experts(model),
        router_bias_update_rate=bias_rate,
    )


def record_reference(backend: Backend, fabric: Fabric, info: ModelInfo) -> None:
    """Make the model at the start of the run the reference model. Collective over the cluster."""
    copies_weights = info.keeps_initial_weights
    if info.base is not None:
        continues_adapter = info.base.initial_adapter is not None
    else:  # A script may have loaded an adapter itself.
        continues_adapter = any(fabric.cluster_gather(backend.has_trained_adapter()))
        copies_weights = copies_weights or (continues_adapter and info.frozen_experts)
    backend.record_reference(copies_weights=copies_weights, continues_adapter=continues_adapter)


def build_executor(
    context: RunContext,
    hooks: HookDispatcher,
    backend: Backend,
    info: ModelInfo,
    sequence_length: int,
    outer_optimizer: OuterOptimizer | None,
) -> StepExecutor:
    """Build the step executor with its sync strategy, and log warnings about inefficient settings."""
    config = context.config
    train = context.config.train
    sync = config.sync.fitted(train.steps, train.momentum)
    if config.sync.outer.auto_scale:
        values = f"learning rate {sync.outer.learning_rate:g} and momentum {sync.outer.momentum:g}"
        hooks.log_event("outer", f"the outer optimizer is fitted to this run: {values}")
    initial = info.initial_experts
    is_fine_tuning = initial is not None and initial.is_pretrained and len(context.topology.names) > 1
    if (
        is_fine_tuning
        and outer_optimizer is None
        and (warning := outer_momentum_warning(config.sync, train.steps))
    ):
        hooks.log_event("outer_momentum", warning)
    if is_pretrained(backend.module) and (note := describe_training_settings(info.config)):
        hooks.log_event("model_settings", note)
    if warning := split_group_warning(backend.module, backend.fragmented.placement):
        hooks.log_event("groups", warning)
    modules = [layer.module for layer in backend.fragmented.layers]
    trunk_dtype = compute_dtype(next(backend.module.parameters()))
    if warning := slow_recurrence_warning(backend.module.config, backend.device, trunk_dtype):
        hooks.log_event("kernel", warning)
    # Quantized experts compute in the precision of the trunk.
    dtype = trunk_dtype if any(backend.fragmented.quantized()) else None
    select_kernel(
        config.experts, modules, backend.device, lambda message: hooks.log_event("kernel", message), dtype
    )
    executor = StepExecutor(
        backend,
        context.fabric,
        expected_tokens=train.global_batch_size * sequence_length,
        clip_norm=train.max_grad_norm,
        sync=sync,
        outer_optimizer=outer_optimizer,
        defer=config.experts.delay_wgrad,
        exchange_tokens=config.mode.uses_remote_experts,
        exchange_every=config.experts.exchange_every,
        router_bias_update_rate=info.router_bias_update_rate,
    )
    if config.experts.locality_bias:
        backend.fragmented.set_locality_bias(config.experts.locality_bias)
    if config.fabric.emulate or not context.topology.is_local:
        replicas = [(group.among, sum(group.sizes.values())) for group in executor.sync.layout.groups]
        if warning := slow_sync_warning(config.sync, context.topology, replicas):
            hooks.log_event("slow_sync", warning)
    return executor


def build_replica_policy(
    context: RunContext, hooks: HookDispatcher, checkpointer: Checkpointer, report: Report
) -> ReplicaPolicy:
    """Build the policy for using frozen copies of other clusters' experts.

    Depending on the settings, the copies are used always, only while a cluster is lost, or never. Collective over the
    cluster.

    Warns if a pretrained model is restricted to each cluster's own experts, because that harms its quality.
    """
    config = context.config
    experts = context.config.experts
    state = checkpointer.state
    if config.mode.partition_unit == "layers" or state.placement.is_fully_replicated:
        return ReplicaPolicy()
    store = ReplicaStore(
        state.shards.engine, context.fabric, experts.replica_quantization, context.rank.stages
    )
    storage = Storage(context.directory, config.remote_storage_path)
    sources = ReplicaSources(store, storage, checkpointer, config.batches(context.topology))
    if experts.local_routing_setting and sources.is_pretrained:
        hooks.log_event(
            MASKED,
            f"warning: {experts.local_routing_setting} masks the pretrained experts of other clusters; "
            f"{MASKING_COST}. Use experts.exchange: replicas instead",
            setting=experts.local_routing_setting,
        )
    if config.mode.keeps_replicas:
        return ReplicaRefresh(config, store, sources, report, state.sync)
    if config.mode.uses_remote_experts:
        return ReplicaFailover(config, store, sources, report)
    return ReplicaPolicy()


def build_state(context: RunContext, executor: StepExecutor, info: ModelInfo, tokenizer: Any) -> TrainState:
    """Collect everything that a checkpoint saves; collective over the cluster."""
    backend = executor.engine
    trained = executor.shards.canonical_sizes
    by_rank = context.fabric.cluster_gather(backend.parameter_shapes())
    return TrainState(
        model=backend.module,
        shards=executor.shards,
        sync=executor.sync,
        placement=backend.fragmented.placement,
        info=info,
        shapes={name: shape for shapes in by_rank for name, shape in shapes.items() if name in trained},
        tokenizer=tokenizer,
        vocabulary=VocabularyRecord.of(tokenizer),
        masks_lost_experts=context.config.mode.masks_lost_experts,
        saves_buffers=context.rank.replica == 0
        and context.rank.rank % context.rank.tensor_parallel_size == 0,
    )
