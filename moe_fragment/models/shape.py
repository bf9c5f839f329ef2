"""Derive the planner's `ModelShape` by building a transformers model on the meta device, and tracing its layers.

Configurations alone are inconsistent and incomplete across model families. Building takes a second or two. This
module is outside `planning` because that package never imports torch.
"""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import deepcopy
from typing import Any, Literal

import torch
from transformers import AutoModelForCausalLM

import moe_fragment.models.register  # noqa: F401 (makes the model type known)
from moe_fragment.experts.frozen import PROJECTIONS
from moe_fragment.models.build_failure import describe_missing_field
from moe_fragment.models.moe_layers import TOP_K, ExpertLayer, expert_layers, top_k_of
from moe_fragment.models.pretrained.config import causal_lm_config, native_model_type
from moe_fragment.models.tracing.layers import trace_model
from moe_fragment.models.trainable import select_trainable
from moe_fragment.planning.model_config import has_experts
from moe_fragment.planning.shape import ModelShape, Trainable, from_transformers
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig

_LIMITED_CONTEXT = re.compile("sliding|chunked|linear|mamba|conv|recurrent|^moe$|^mlp$")
"""Matches layer types that do not attend to the full context: with a window, a recurrent state or no attention."""

log = logging.getLogger(__name__)

_DTYPES = {"bf16": torch.bfloat16, "fp32": torch.float32}
_MAX_CACHED_SHAPES = 64
_shapes: dict[tuple[object, ...], ModelShape] = {}
"""The results of `shape_of`, which one command needs many times."""


def shape_of(
    configuration: Any, settings: ModelConfig | None = None, dtype: Literal["bf16", "fp32"] = "bf16"
) -> ModelShape:
    """Return a causal LM's dimensions, parameter counts, and the activations and FLOPs of its layers.

    They reflect the attention, LoRA adapters and frozen weights in `settings`, and the compute dtype `dtype`. Parameter
    counts are averaged, separately for dense layers and for MoE layers.

    Raises:
        ConfigError: If the model cannot be built, its experts are unsupported, or `settings` names unknown
            parameters.
    """
    relevant = None if settings is None else (settings.attention, settings.lora, settings.freeze)
    key = (type(configuration), repr(configuration.to_dict()), repr(relevant), dtype)
    if key not in _shapes:
        if len(_shapes) >= _MAX_CACHED_SHAPES:
            _shapes.clear()
        _shapes[key] = _read_shape(deepcopy(configuration), settings, _DTYPES[dtype])
    return _shapes[key]


def shape_of_dict(config: Mapping[str, Any]) -> ModelShape | None:
    """Return the shape of the text model in a `config.json`, or None if transformers does not know its type.

    Raises:
        ConfigError: If the configuration is invalid or its experts are unsupported.
    """
    if native_model_type(dict(config)) is None:
        return None
    try:
        configuration = causal_lm_config(dict(config))
    except Exception as error:  # Configuration classes can raise any exception type.
        raise ConfigError(f"{config['model_type']}: {str(error).strip().splitlines()[-1]}") from None
    return shape_of(configuration)


def _read_shape(configuration: Any, settings: ModelConfig | None, dtype: torch.dtype) -> ModelShape:
    text = configuration.get_text_config(decoder=True)
    is_bf16_checkpoint = (text.dtype or configuration.dtype) in (torch.bfloat16, "bfloat16")
    model = _build(configuration)
    try:
        experts = expert_layers(model, may_have_none=not has_experts(text.to_dict()))
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if settings is not None:
        select_trainable(model, settings)
    fields = _dimensions(model, experts)
    if experts:
        fields |= _expert_dimensions(experts, fields["hidden_size"])
    if settings is not None and settings.is_partly_frozen:
        fields["trainable"] = _count_trainable(model, experts, is_bf16_checkpoint=is_bf16_checkpoint)
    fields |= _trace(model, experts, "sdpa" if settings is None else settings.attention, dtype)
    return from_transformers({**text.to_dict(), "head_dim": _head_dim(text)}, fields)


def _build(configuration: Any) -> Any:
    try:
        with torch.device("meta"):
            # The trace selects the attention and the dtype. Every family can be built with eager attention, and
            # any other dtype would become the default of all threads meanwhile.
            return AutoModelForCausalLM.from_config(
                configuration, attn_implementation="eager", dtype=torch.get_default_dtype()
            )
    except Exception as error:  # Model code can raise any exception type.
        raise ConfigError(
            f"{configuration.model_type}: transformers cannot build a causal language model from this "
            f"configuration: {describe_missing_field(configuration, error) or _first_line(error)}"
        ) from None


def _dimensions(model: Any, experts: Sequence[ExpertLayer]) -> dict[str, Any]:
    """Return the fields of a shape that do not depend on the form of the experts."""
    text = model.config.get_text_config(decoder=True)
    embedding = model.get_input_embeddings().weight
    num_experts = experts[0].module.num_experts if experts else 0
    layers, routed, ends = _count(model, experts)
    sparse = [layers.pop(layer.index) for layer in experts]
    dense = list(layers.values())
    largest = _largest_trunk_weight(model, experts)
    vocab_size, hidden_size = embedding.shape
    fields: dict[str, Any] = {
        "hidden_size": hidden_size,
        "vocab_size": vocab_size,
        "num_layers": len(dense) + len(sparse),
        "num_experts": num_experts,
        "first_k_dense": len(dense) if experts else 0,
        "tie_word_embeddings": model.get_output_embeddings().weight is embedding,
        "counted": {
            "dense_layer": _mean(dense),
            "sparse_layer": _mean(sparse),
            "expert": routed.total() // (len(experts) * num_experts) if experts else 0,
            "ends": ends,
            "outsized_weight": largest if largest > max(_mean(dense), _mean(sparse)) else 0,
        },
    }
    if experts and experts[0].index < len(dense):
        fields["moe_layer_indices"] = tuple(layer.index for layer in experts)
    if dense and not isinstance(text.to_dict().get("intermediate_size"), int):
        # This estimate includes the attention parameters, which are comparatively few.
        fields["intermediate_size"] = max(1, _mean(dense) // (3 * hidden_size))
    if kinds := getattr(text, "layer_types", None):
        fields["context_layers"] = sum(not _LIMITED_CONTEXT.search(kind) for kind in kinds)
    return fields


def _expert_dimensions(experts: Sequence[ExpertLayer], hidden_size: int) -> dict[str, Any]:
    module = experts[0].module
    down_EOI = module.down_proj.mT if module.is_transposed else module.down_proj
    _, width, intermediate_size = down_EOI.shape
    return {
        "moe_intermediate_size": intermediate_size,
        "moe_latent_size": None if width == hidden_size else width,
        "gated_experts": module.has_gate,
    }


def _trace(model: Any, experts: Sequence[ExpertLayer], attention: str, dtype: torch.dtype) -> dict[str, Any]:
    """Return the fields of a shape that running the model reveals. If it does not run, the formulas apply."""
    try:
        trace, dispatch = trace_model(model, experts, attention, dtype)
    except Exception as error:  # Model code can raise any exception type.
        top_k = top_k_of(model.config) if experts else 0
        if top_k is None:
            raise ConfigError(
                f"{TOP_K[0]}: required, but not given in the model configuration; "
                f"set it to the number of experts per token"
            ) from None
        log.warning(
            "The layers of %s do not run on the meta device (%s). Predictions assume ordinary attention and "
            "feed-forward blocks, and may be too low.",
            model.config.model_type,
            _first_line(error),
        )
        return {"top_k": top_k}
    return {"top_k": dispatch.top_k if dispatch else 0, "traced": trace}


def _count_trainable(model: Any, experts: Sequence[ExpertLayer], *, is_bf16_checkpoint: bool) -> Trainable:
    embedding = model.get_input_embeddings().weight
    head = model.get_output_embeddings().weight
    num_experts = experts[0].module.num_experts if experts else 1
    sparse = [layer.index for layer in experts]
    dense = [index for index in _count(model, experts)[0] if index not in sparse]
    layers, routed, ends = _count(model, experts, trainable_only=True)
    return Trainable(
        layers=tuple(layers[index] for index in dense + sparse),
        expert=tuple(routed[index] // num_experts for index in dense + sparse),
        embedding=embedding.numel() if embedding.requires_grad else 0,
        head=head.numel() if head.requires_grad and head is not embedding else 0,
        ends=ends,
        bf16_checkpoint=is_bf16_checkpoint,
        frozen_expert_weights=_frozen_expert_weights(experts),
    )


def _count(
    model: Any, experts: Sequence[ExpertLayer], *, trainable_only: bool = False
) -> tuple[Counter[int], Counter[int], int]:
    """Count the model's parameters in three categories.

    Returns:
        1. The trunk parameters of each decoder layer, including shared experts.
        2. The parameters of each layer's routed experts.
        3. The parameters outside the decoder layers, excluding the embedding and the LM head.
    """
    embedding, head = model.get_input_embeddings().weight, model.get_output_embeddings().weight
    stacks = {f"{layer.name}.{name}": layer.index for layer in experts for name, _ in layer.stacked()}
    layers, routed, ends = Counter[int](), Counter[int](), 0
    for name, parameter in model.named_parameters():
        if trainable_only and not parameter.requires_grad:
            continue
        if name in stacks:
            routed[stacks[name]] += parameter.numel()
        elif match := re.search(r"\.(\d+)\.", name):
            layers[int(match[1])] += parameter.numel()
        elif parameter is not embedding and parameter is not head:
            ends += parameter.numel()
    return layers, routed, ends


def _largest_trunk_weight(model: Any, experts: Sequence[ExpertLayer]) -> int:
    """Return the size of the largest parameter other than the routed experts, the embedding and the LM head."""
    excluded = {id(weight) for layer in experts for _, weight in layer.stacked()}
    excluded |= {id(model.get_input_embeddings().weight), id(model.get_output_embeddings().weight)}
    return max(weight.numel() for weight in model.parameters() if id(weight) not in excluded)


def _frozen_expert_weights(experts: Sequence[ExpertLayer]) -> int:
    """Return the mean number of parameters in one routed expert's matrices, or 0 if any matrix is trained."""
    matrices = [weight for layer in experts for name, weight in layer.stacked() if name in PROJECTIONS]
    if not matrices or any(weight.requires_grad for weight in matrices):
        return 0
    return sum(weight.shape[1:].numel() for weight in matrices) // len(experts)


def _head_dim(text: Any) -> int:
    return text.to_dict().get("head_dim") or text.hidden_size // text.num_attention_heads


def _mean(counts: list[int]) -> int:
    return round(sum(counts) / len(counts)) if counts else 0


def _first_line(error: Exception) -> str:
    return str(error).strip().partition("\n")[0]
