"""Builds the model, optimizer and DeepSpeed engine that a recipe describes."""

from __future__ import annotations

from collections.abc import Callable

import torch

from moe_fragment import Backend, ModelInfo, RankInfo
from moe_fragment.backends.deepspeed.builder import build_engine
from moe_fragment.checkpoint.rng_state import seed_everything
from moe_fragment.data.mixture import ClusterData
from moe_fragment.fabric import Fabric
from moe_fragment.models.initial_experts import InitialExperts
from moe_fragment.models.load_balancing import balancing_method
from moe_fragment.models.materialize import AdaptedWeights, InitialWeights
from moe_fragment.models.placement import experts_of, place_model
from moe_fragment.models.trainable import has_trainable_experts, has_trainable_routers, select_trainable
from moe_fragment.run_directory import latest_manifest
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.dispatch_quantization import ROW_LEVELS
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.base_agreement import agree_on_base
from moe_fragment.train.base_model import record_base
from moe_fragment.train.data_agreement import data_notes
from moe_fragment.train.generation_config import generation_config
from moe_fragment.train.model_builder import build_deferred_model
from moe_fragment.train.pipeline_partition import agree_on_partition
from moe_fragment.train.vocabulary import vocabulary_notes


def build_backend(
    recipe: Recipe, data: ClusterData, rank: RankInfo, fabric: Fabric, log_event: Callable[[str, str], None]
) -> tuple[Backend, ModelInfo]:
    """Build this rank's part of the model; collective over the fleet.

    If the cluster has a checkpoint, trainable parameters get their values only in `FleetManager.prepare`.
    """
    topology, train = recipe.fleet(), recipe.train
    base = agree_on_base(recipe, fabric, data)
    if rank.is_first:  # Only this rank writes the log, and checking plain text reads its files.
        for kind, message in data_notes(recipe, data):
            log_event(kind, message)
    with fabric.busy(recipe.fabric.load_timeout_s, loading=True):
        model, weights = build_deferred_model(recipe.model, data.tokenizer, base)
        adapters = select_trainable(model, recipe.model, base.lora_layout if base else None)
        if adapters is not None:
            weights = AdaptedWeights(weights, adapters, recipe.model.seed)
            for message in adapters.notes:
                log_event("lora", message)
        if base is not None:
            for message in vocabulary_notes(base, adapters.token_ids if adapters else (), data.tokenizer):
                log_event("vocabulary", message)
        frozen_routers = recipe.model.is_partly_frozen and not has_trainable_routers(model)
        if balancing_method(model) is None and not frozen_routers:
            log_event("unbalanced", f"{type(model).__name__} has no load balancing loss or router bias")
        partition = None
        if recipe.chain is None:
            placement = place_model(model, recipe, topology)
        else:
            partition, warning = agree_on_partition(model, weights, recipe, fabric)
            placement = partition.placement(topology.names, **experts_of(model))
            if rank.cluster_index == partition.members[0]:
                for message in filter(None, (partition.outline(topology.names), warning)):
                    log_event("chain", message)
        latest = latest_manifest(recipe.run_directory / rank.cluster) if rank.is_first else None
        resumes = fabric.cluster_broadcast(bool(latest and latest[1].get("step")))
        hidden_size = model.config.get_text_config(decoder=True).hidden_size
        deepspeed_config = recipe.deepspeed_config(rank.cluster, hidden_size)
        dtype = torch.bfloat16 if is_bf16(deepspeed_config) else torch.float32
        bias_rate = recipe.model.router_bias_update_rate
        info = ModelInfo(
            config=model.config.to_dict(),
            frozen_experts=recipe.model.is_partly_frozen and not has_trainable_experts(model),
            router_bias_update_rate=0.0 if frozen_routers and bias_rate is None else bias_rate,
            base=None if base is None else record_base(base, recipe.model),
            generation_config=None if base is None else generation_config(base, data),
            pipeline_layers={} if partition is None else partition.by_name(topology.names),
            initial_experts=InitialExperts(model, weights, is_pretrained=base is not None),
            skipped_weights=InitialWeights(model, weights, dtype) if resumes else None,
        )
        micro_batch_size = rank.max_micro_batch_size(
            recipe.batches(topology)[rank.cluster_index], train.accumulation
        )
        for message in recipe.deepspeed_notes([rank.cluster], hidden_size):
            log_event("deepspeed", message)
        engine = build_engine(
            model,
            placement,
            fabric,
            deepspeed_config,
            weights=weights,
            skip_trainable=resumes,
            shares=recipe.local_shares(topology, rank.cluster),
            sample=(micro_batch_size, recipe.data.sequence_length),
            rows=ROW_LEVELS[(recipe.chain or recipe.experts).rows],
            turns=recipe.experts.interleave,
            ahead=recipe.experts.ahead,
            fetches=recipe.experts.exchange == "weights",
            chain=partition,
            accumulation=train.accumulation,
            optimizer=train.optimizer,
            muon_momentum=train.muon_momentum,
            learning_rate=train.learning_rate,
            betas=train.betas,
            eps=train.eps,
            weight_decay=train.weight_decay,
        )
    if engine.outline is not None:
        log_event("stages", engine.outline)
    seed_everything(train.seed, rank.cluster_index, rank.rank)
    return engine, info
