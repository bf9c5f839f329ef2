"""What a transformers configuration describes, for the planner: counted in the model itself, on the meta device.

Configurations name the same thing in many ways and leave much unsaid; the model they build does not. Takes a second or
two and no memory. Not here: how plans are made (`planning`), which never imports torch.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from transformers import CONFIG_MAPPING, AutoModelForCausalLM

import moe_fragment.models.register  # noqa: F401 (makes the model type known)
from moe_fragment.models.fragment import TOP_K, ExpertLayer, expert_layers, top_k_of
from moe_fragment.models.pretrained.multimodal import text_config
from moe_fragment.models.trainable import select_trainable
from moe_fragment.planning.model_config import has_experts
from moe_fragment.planning.shape import ModelShape, Trainable, from_transformers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig

_SHORT = re.compile("sliding|chunked|linear|mamba|conv|recurrent")
"""Kinds of layers that see a window, or keep a state, instead of the whole context."""


def shape_of(configuration: Any, settings: ModelConfig | None = None) -> ModelShape:
    """The shape of the decoder that a transformers configuration builds.

    Layers without experts are taken to come first, wherever they are; parts of one kind that differ count as their
    mean.

    Args:
        configuration: the transformers configuration of a causal language model.
        settings: the `model` section of a recipe, for its LoRA adapters and frozen parameters.

    Raises:
        ConfigError: transformers cannot build it as a causal language model, or its experts do not dispatch through
            the interface that `fragment` needs, or `settings` names parameters that it does not have.
    """
    text = configuration.get_text_config(decoder=True)
    stored_dtype = text.dtype or configuration.dtype
    try:
        with torch.device("meta"):
            model: Any = AutoModelForCausalLM.from_config(configuration)
    except Exception as error:  # whatever a family's own code raises
        reason = str(error).strip().partition("\n")[0]
        raise ConfigError(f"{configuration.model_type}: transformers cannot build it: {reason}") from None
    try:
        experts = expert_layers(model, may_have_none=not has_experts(text.to_dict()))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if settings is not None:
        select_trainable(model, settings)
    embedding, head = model.get_input_embeddings().weight, model.get_output_embeddings().weight
    number = experts[0].module.num_experts if experts else 0
    layers, routed, ends = _count(model, experts)
    sparse = [layers.pop(layer.index) for layer in experts]
    dense = list(layers.values())
    hidden = embedding.shape[1]
    found: dict[str, Any] = {
        "hidden_size": hidden,
        "vocab_size": embedding.shape[0],
        "num_layers": len(dense) + len(sparse),
        "num_experts": number,
        "top_k": 0,
        "first_k_dense": len(dense) if experts else 0,
        "tie_word_embeddings": head is embedding,
        "counted": {
            "dense_layer": _mean(dense),
            "sparse_layer": _mean(sparse),
            "expert": routed.total() // (len(experts) * number) if experts else 0,
            "ends": ends,
        },
    }
    if settings is not None and settings.is_partly_frozen:
        order = [*layers, *(layer.index for layer in experts)]
        layers, routed, ends = _count(model, experts, trainable_only=True)
        found["trainable"] = Trainable(
            layers=tuple(layers[index] for index in order),
            expert=tuple(routed[index] // max(1, number) for index in order),
            embedding=embedding.numel() if embedding.requires_grad else 0,
            head=head.numel() if head.requires_grad and head is not embedding else 0,
            ends=ends,
            bf16_checkpoint=stored_dtype in (torch.bfloat16, "bfloat16"),
        )
    if experts:
        found["top_k"] = top_k_of(configuration)
        if found["top_k"] is None:
            raise ConfigError(f"{TOP_K[0]}: required, but not given")
        found["moe_intermediate_size"] = experts[0].module.down_proj.numel() // (number * hidden)
    if dense and not isinstance(getattr(text, "intermediate_size", None), int):
        found["intermediate_size"] = max(
            1, _mean(dense) // (3 * hidden)
        )  # attention counts to it, which is little
    if kinds := getattr(text, "layer_types", None):
        found["context_layers"] = sum(not _SHORT.search(kind) for kind in kinds)
    return from_transformers({**text.to_dict(), "head_dim": _head_dim(text)}, found)


def shape_of_dict(config: Mapping[str, Any]) -> ModelShape | None:
    """The same for what a ``config.json`` says; None if the installed transformers does not know its ``model_type``.

    Only the text model of a multimodal configuration is counted.

    Raises:
        ConfigError: see `shape_of`; or the family refuses a value.
    """
    if config.get("model_type") not in CONFIG_MAPPING:
        return None
    try:
        configuration = CONFIG_MAPPING[config["model_type"]].from_dict(dict(config))
        if getattr(configuration, "text_config", None) is not None:
            configuration = text_config(configuration)
    except Exception as error:  # whatever a family's own checks raise
        raise ConfigError(f"{config['model_type']}: {str(error).strip().splitlines()[-1]}") from None
    return shape_of(configuration)


def _count(
    model: Any, experts: Sequence[ExpertLayer], *, trainable_only: bool = False
) -> tuple[Counter[int], Counter[int], int]:
    """Count trunk parameters by layer, routed-expert parameters by layer, and the rest without embedding and head."""
    embedding, head = model.get_input_embeddings().weight, model.get_output_embeddings().weight
    stacks = {f"{layer.name}.{name}": layer.index for layer in experts for name, _ in layer.stacked()}
    layers, routed, ends = Counter[int](), Counter[int](), 0
    for name, parameter in model.named_parameters():
        if trainable_only and not parameter.requires_grad:
            continue
        if name in stacks:
            routed[stacks[name]] += parameter.numel()
        elif place := re.search(r"\.(\d+)\.", name):
            layers[int(place[1])] += parameter.numel()
        elif parameter is not embedding and parameter is not head:
            ends += parameter.numel()
    return layers, routed, ends


def _head_dim(text: Any) -> int:
    return getattr(text, "head_dim", None) or text.hidden_size // text.num_attention_heads


def _mean(counts: list[int]) -> int:
    return round(sum(counts) / len(counts)) if counts else 0
