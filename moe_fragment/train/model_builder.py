"""Builds and validates a recipe's model, either from a transformers configuration or from pretrained weights."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, PreTrainedTokenizerBase

import moe_fragment.models.register  # noqa: F401 (makes the model type known)
from moe_fragment.backends.deepspeed.pipeline.stages import pipeline_layers
from moe_fragment.backends.deepspeed.tensor_parallel.plan import check_splittable
from moe_fragment.backends.expert_kernel import check_kernel
from moe_fragment.data.tokenizer import load_tokenizer, recorded_revisions
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.load_balancing import check_balance
from moe_fragment.models.materialize import Weights
from moe_fragment.models.meta_init import DeferredInit, DeferredWeights
from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.packing import check_packing
from moe_fragment.models.placement import experts_of, place_model
from moe_fragment.models.pretrained.config import check_fields
from moe_fragment.models.pretrained.loading import Pretrained, load_weights
from moe_fragment.models.router import routers
from moe_fragment.models.trainable import select_trainable
from moe_fragment.schema import ConfigError
from moe_fragment.settings.deepspeed import is_bf16
from moe_fragment.settings.fragments import check_overlap, split
from moe_fragment.settings.recipe import ModelConfig, Recipe
from moe_fragment.settings.sync import SyncConfig
from moe_fragment.topology import Topology
from moe_fragment.train.base_model import check_same_base, open_base
from moe_fragment.train.vocabulary import check_new_tokens, check_vocabulary_size


def configuration_of(recipe: Recipe) -> Any:
    """Return the transformers configuration of a recipe's model. Raises `ConfigError` if it is invalid."""
    if (base := open_base(recipe)) is not None:
        return base.config
    return model_configuration(recipe.model, _load_tokenizer(recipe))


def _load_tokenizer(recipe: Recipe) -> PreTrainedTokenizerBase:
    data = recipe.data
    revision = recorded_revisions(recipe, recipe.model).get(data.tokenizer)
    return load_tokenizer(data.tokenizer, revision=revision, trust_remote_code=data.trust_remote_code)


def model_configuration(config: ModelConfig, tokenizer: PreTrainedTokenizerBase) -> Any:
    """Build a new model's transformers configuration. Raises `ConfigError` for an invalid type, field or value."""
    tokens = {
        "vocab_size": len(tokenizer),
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": tokenizer.pad_token_id,
    }
    if config.architecture not in CONFIG_MAPPING:
        raise ConfigError(f"model.architecture: {config.architecture!r} is not a model type of transformers")
    family = CONFIG_MAPPING[config.architecture]
    check_fields(family, config.config)
    try:
        return family(**{**tokens, **deepcopy(config.config)})
    except Exception as error:  # the type depends on the architecture
        raise ConfigError(f"model.config: {str(error).strip().splitlines()[-1].strip()}") from None


def build_model(config: ModelConfig, tokenizer: PreTrainedTokenizerBase) -> Any:
    """Build the unsharded model in fp32 on the CPU. A new model takes its vocabulary from `tokenizer`."""
    if config.pretrained:
        model = load_weights(config.pretrained, attention=config.attention, overrides=config.config)
    else:
        torch.manual_seed(config.seed)
        model = _new_model(config, tokenizer)
    if config.activation_checkpointing:
        recompute_layers(model)
    return model


def build_deferred_model(
    config: ModelConfig, tokenizer: PreTrainedTokenizerBase, base: Pretrained | None = None
) -> tuple[Any, Weights | None]:
    """Build the model, leaving its large tensors on the meta device.

    Returns the model and a `Weights` object that loads or initializes those tensors later. `base` is the pretrained
    model to load, as returned by `open_base`. It defaults to the latest revision of `config.pretrained`.
    """
    weights: Weights | None
    if config.pretrained:
        stored = (base or Pretrained(config.pretrained, config.config)).open_weights(config.attention)
        model, weights = stored.model, stored
    else:
        torch.manual_seed(config.seed)
        with DeferredInit() as deferred:
            model = _new_model(config, tokenizer)
        weights = DeferredWeights(model, deferred)
    if config.activation_checkpointing:
        recompute_layers(model)
    return model, weights


def _new_model(config: ModelConfig, tokenizer: PreTrainedTokenizerBase) -> Any:
    return AutoModelForCausalLM.from_config(
        model_configuration(config, tokenizer), dtype=torch.float32, attn_implementation=config.attention
    )


def build_meta_model(configuration: Any, attention: str) -> Any:
    """Build a model entirely on the meta device, to inspect its structure.

    Raises:
        ConfigError: transformers cannot build it as a causal language model with this attention implementation.
    """

    def build(attention: str) -> Any:
        with torch.device("meta"):
            return AutoModelForCausalLM.from_config(configuration, attn_implementation=attention)

    try:
        return build(attention)
    except Exception as error:  # the type depends on the architecture
        reason = str(error).strip().partition("\n")[0].partition(". ")[0].removesuffix(".")
    try:
        plain = build("eager")
    except Exception:
        raise ConfigError(
            f"model.architecture: transformers cannot build {configuration.model_type} as a causal language model: "
            f"{reason}"
        ) from None
    experts_of(plain)  # report unsupported experts first, since eager attention would not help
    raise ConfigError(f"model.attention: {attention}: {reason}; set `model.attention: eager`")


def check_model(recipe: Recipe, topology: Topology) -> None:
    """Validate the model and its placement before any rank starts, without allocating weights.

    The weight files of a hub model are checked only if they are already downloaded.

    Raises:
        ConfigError: the model cannot be built or loaded, or does not fit the tokenizer, the fleet, the sync
            settings, the expert kernel or the run's checkpoints.
    """
    base = open_base(recipe)
    check_same_base(recipe, base)
    tokenizer = _load_tokenizer(recipe)
    if base is not None and len(tokenizer) > base.vocab_size:
        base = open_base(recipe, tokenizer)
    configuration = model_configuration(recipe.model, tokenizer) if base is None else base.config
    check_vocabulary_size(recipe, configuration, tokenizer)
    model = build_meta_model(configuration, recipe.model.attention)
    if recipe.chain is not None:
        _check_cross_cluster_pipeline(model, recipe, topology)
    elif recipe.stages > 1:
        from moe_fragment.backends.deepspeed.pipeline.partition import partition

        for name in topology.names:
            partition(model, recipe.deepspeed_config(name))
    place_model(model, recipe, topology)
    check_balance(model, recipe.model)
    if recipe.data.packing:
        check_packing(configuration)
    if recipe.experts.home_bias and not routers(model):
        raise ConfigError(
            f"experts.locality_bias needs a FragmentMoe model, got {type(model).__name__}; remove that setting"
        )
    select_trainable(model, recipe.model, base.lora_layout if base else None)
    if base is not None and base.new_token_ids:
        check_new_tokens(recipe, model, base, tokenizer)
    for name in topology.names:
        if (size := recipe.tensor_parallel_size(name)) > 1:
            check_splittable(model, size, expert_parallel=recipe.local_shares(topology, name) is not None)
    _check_fragments(model, recipe.sync)
    experts = [layer.module for layer in expert_layers(model)]
    dtype = torch.bfloat16 if is_bf16(recipe.deepspeed_config(topology.names[0])) else torch.float32
    for cluster in topology.clusters:
        check_kernel(recipe.experts.kernel, experts, cluster, dtype)
    if base is not None and not base.source.needs_download:
        base.open_weights()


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


def _check_cross_cluster_pipeline(model: Any, recipe: Recipe, topology: Topology) -> None:
    layers = len(pipeline_layers(model, "cross_cluster_pipeline")) - 3
    if recipe.given_layers is not None and (given := sum(recipe.given_layers.values())) != layers:
        raise ConfigError(
            f"cross_cluster_pipeline.layers: must add up to the model's {layers} decoder layers, got {given}"
        )
    if (stages := sum(map(recipe.stages_of, topology.names))) > layers:
        raise ConfigError(
            f"cross_cluster_pipeline: {stages} stages exceed the model's {layers} decoder layers; use fewer stages"
        )
