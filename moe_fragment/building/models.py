"""Instantiates a whole transformers model, from a configuration or from pretrained weights."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

import torch
from transformers import CONFIG_MAPPING, AutoModelForCausalLM, PreTrainedTokenizerBase

import moe_fragment.models.register  # noqa: F401 (makes the model type known)
from moe_fragment.models.activation_checkpointing import recompute_layers
from moe_fragment.models.attention.decoder import attention_implementation
from moe_fragment.models.build_failure import describe_missing_field
from moe_fragment.models.materialize import Weights
from moe_fragment.models.meta_init import DeferredInit, DeferredWeights
from moe_fragment.models.packing import supports_documents
from moe_fragment.models.placement import experts_of
from moe_fragment.models.pretrained.config import check_fields
from moe_fragment.models.pretrained.loading import Pretrained, load_weights
from moe_fragment.models.quantized_experts import QuantizedExperts
from moe_fragment.models.training_settings import request_balance_loss
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig


def model_configuration(config: ModelConfig, tokenizer: PreTrainedTokenizerBase | None) -> Any:
    """Build a new model's transformers configuration. Raises `ConfigError` for an invalid type, field or value."""
    tokens = {}
    if tokenizer is not None:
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


def build_model(config: ModelConfig, tokenizer: PreTrainedTokenizerBase | None) -> Any:
    """Build the unsharded model in fp32 on the CPU. A new model takes its vocabulary from `tokenizer`."""
    if config.pretrained:
        model = load_weights(config.pretrained, attention=config.attention, overrides=config.config)
    else:
        torch.manual_seed(config.seed)
        model = _new_model(config, tokenizer)
    _apply_training_options(model, config)
    return model


def build_deferred_model(
    config: ModelConfig, tokenizer: PreTrainedTokenizerBase | None, base: Pretrained | None = None
) -> tuple[Any, Weights | None]:
    """Build the model, leaving its large tensors on the meta device.

    Returns the model and a `Weights` object that loads or initializes those tensors later. `base` is the pretrained
    model to load, as returned by `open_base`. It defaults to the latest revision of `config.pretrained`.
    """
    weights: Weights | None
    if config.pretrained:
        stored = (base or Pretrained(config.pretrained, config.config)).open_weights(config.attention)
        model = stored.model
        weights = stored
        if config.expert_quantization != "none":
            weights = QuantizedExperts.of(stored, config.expert_quantization)
    else:
        torch.manual_seed(config.seed)
        with DeferredInit() as deferred:
            model = _new_model(config, tokenizer)
        weights = DeferredWeights(model, deferred)
    _apply_training_options(model, config)
    return model, weights


def _apply_training_options(model: Any, config: ModelConfig) -> None:
    if config.activation_checkpointing:
        recompute_layers(model, config.activation_checkpointing)
    if "router_aux_loss_coef" in config.config:
        request_balance_loss(model)


def _new_model(config: ModelConfig, tokenizer: PreTrainedTokenizerBase | None) -> Any:
    configuration = model_configuration(config, tokenizer)
    attention = attention_implementation(configuration, config.attention)
    return AutoModelForCausalLM.from_config(configuration, dtype=torch.float32, attn_implementation=attention)


def build_meta_model(configuration: Any, attention: str) -> Any:
    """Build a model entirely on the meta device, to inspect its structure.

    Raises:
        ConfigError: transformers cannot build it as a causal language model with this attention implementation.
    """

    def build(attention: str) -> Any:
        with torch.device("meta"):
            return AutoModelForCausalLM.from_config(configuration, attn_implementation=attention)

    try:
        return build(attention_implementation(configuration, attention))
    except Exception as error:  # the type depends on the architecture
        reason = str(error).strip().partition("\n")[0].partition(". ")[0].removesuffix(".")
    try:
        plain = build("eager")
    except Exception as error:
        reason = describe_missing_field(configuration, error) or reason
        raise ConfigError(
            f"model.architecture: transformers cannot build {configuration.model_type} as a causal language model: "
            f"{reason}"
        ) from None
    experts_of(plain)  # report unsupported experts first, since eager attention would not help
    has_sdpa = supports_documents(configuration) or plain._supports_sdpa
    alternative = "sdpa" if has_sdpa and attention != "sdpa" else "eager"
    raise ConfigError(f"model.attention: {attention}: {reason}; set `model.attention: {alternative}`")
