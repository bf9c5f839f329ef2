"""Checks that a model suits the fleet and its configuration, without allocating weights."""

from __future__ import annotations

from itertools import accumulate
from typing import Any

import torch

from moe_fragment.backends.deepspeed.pipeline.stages import layers_inside_shortcuts, pipeline_layers
from moe_fragment.backends.deepspeed.tensor_parallel.plan import check_splittable
from moe_fragment.backends.expert_kernel import check_kernel
from moe_fragment.building.base_model import check_same_base, check_same_vocabulary, open_base
from moe_fragment.building.initial_adapter import check_adapter_base
from moe_fragment.building.models import build_meta_model, model_configuration
from moe_fragment.building.spec import ModelSpec
from moe_fragment.building.vocabulary import check_new_tokens, check_vocabulary_size
from moe_fragment.models.load_balancing import check_balance
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.placement import place_model
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.models.quantized_experts import QuantizedExperts, check_frozen_experts, not_quantized_error
from moe_fragment.models.router import routers
from moe_fragment.models.trainable import select_trainable
from moe_fragment.schema import ConfigError, FieldError
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.settings.fragments import check_overlap, split
from moe_fragment.settings.model import ExpertQuantization
from moe_fragment.settings.option_rules import check_model_options
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.topology import Topology


def check_buildable(config: FleetConfig, spec: ModelSpec, topology: Topology) -> Any:
    """Validate a model and its placement, and return its transformers configuration. Not collective.

    The weight files of a hub model are checked only if they are already downloaded.

    Raises:
        ConfigError: the model cannot be built or loaded, or does not fit the tokenizer, the fleet, the sync
            settings, the expert kernel or the run's checkpoints.
    """
    settings = spec.model
    tokenizer = spec.tokenizer
    try:
        check_model_options(config, settings)
    except FieldError as error:
        raise ConfigError(str(error)) from None
    base = open_base(config, settings, tokenizer)
    check_same_base(config, settings, base)
    configuration = model_configuration(settings, tokenizer) if base is None else base.config
    if tokenizer is not None:
        check_same_vocabulary(config, tokenizer)
        check_vocabulary_size(settings, configuration, tokenizer)
    model = build_meta_model(configuration, settings.attention)
    _check_pipelines(model, config, topology)
    place_model(model, config, topology)
    check_balance(model, settings)
    check_locality_bias(model, config)
    select_trainable(model, settings, base.lora_layout if base else None)
    if settings.expert_quantization != "none":
        check_frozen_experts(model)
    if base is not None and base.new_token_ids and tokenizer is not None:
        check_new_tokens(spec, model, base, tokenizer)
    for name in topology.names:
        if (size := config.tensor_parallel_size(name)) > 1:
            check_splittable(model, size, expert_parallel=config.local_shares(topology, name) is not None)
    _check_fragments(model, config.sync)
    experts = [layer.module for layer in expert_layers(model)]
    dtype = torch.bfloat16 if is_bf16(config.deepspeed_config(topology.names[0])) else torch.float32
    for cluster in topology.clusters:
        check_kernel(config.experts.kernel, experts, cluster, dtype)
    if base is not None:
        _check_weights(base, settings.expert_quantization)
    return configuration


def _check_weights(base: Pretrained, quantization: ExpertQuantization) -> None:
    if quantization == "native" and not base.quantization:
        raise not_quantized_error(base.name)
    if base.source.needs_download:
        return
    stored = base.open_weights()
    check_adapter_base(base)
    if quantization != "none":
        QuantizedExperts.of(stored, quantization)


def check_locality_bias(model: Any, config: FleetConfig) -> None:
    """Raise `ConfigError` if the configuration biases routers that do not support it."""
    if config.experts.locality_bias and not routers(model):
        raise ConfigError(
            f"experts.locality_bias needs a FragmentMoe model, got {type(model).__name__}; remove that setting"
        )


def can_split_into_stages(model: Any) -> bool:
    """Return whether a model supports pipeline parallelism."""
    try:
        pipeline_layers(model)
    except ConfigError:
        return False
    return True


def _check_pipelines(model: Any, config: FleetConfig, topology: Topology) -> None:
    if config.mode.partition_unit == "layers":
        _check_cross_cluster_pipeline(model, config, topology)
    elif config.stages > 1:
        from moe_fragment.backends.deepspeed.pipeline.partition import partition

        for name in topology.names:
            partition(model, config.deepspeed_config(name))


def _check_fragments(model: Any, sync: SyncConfig) -> None:
    layers = expert_layers(model)
    if sync.fragments:
        # Asynchronous strategies put replicated experts into the trunk's fragments.
        excluded = () if sync.is_asynchronous else tuple(f"{layer.name}." for layer in layers)
        sizes = {
            name: weight.numel()
            for name, weight in model.named_parameters()
            if weight.requires_grad and not name.startswith(excluded)
        }
        split(sizes, sync.fragments)
    if not sync.is_asynchronous:
        check_overlap(sync.overlap, sync.every, sync.fragment_count(len(layers)))


def _check_cross_cluster_pipeline(model: Any, config: FleetConfig, topology: Topology) -> None:
    layers = len(pipeline_layers(model, "cross_cluster_pipeline")) - 3
    if config.given_layers is not None and (given := sum(config.given_layers.values())) != layers:
        raise ConfigError(
            f"cross_cluster_pipeline.layers: must add up to the model's {layers} decoder layers, got {given}"
        )
    if (stages := sum(map(config.stages_of, topology.names))) > layers:
        raise ConfigError(
            f"cross_cluster_pipeline: {stages} stages exceed the model's {layers} decoder layers; use fewer stages"
        )
    inside = layers_inside_shortcuts(model)
    if stages > layers - len(inside):
        raise ConfigError(
            "cross_cluster_pipeline: the layers that a shortcut bypasses (moe_shortcut) must share a stage, which "
            f"allows at most {layers - len(inside)} stages, got {stages}"
        )
    given_counts = [(config.given_layers or {}).get(name, 0) for name in topology.names]
    if cuts := inside.intersection(accumulate(given_counts)):
        raise ConfigError(
            f"cross_cluster_pipeline.layers: a cluster would start at layer {min(cuts)}, inside the shortcut of an "
            "MoE layer (moe_shortcut); let the previous cluster end after an MoE layer"
        )
