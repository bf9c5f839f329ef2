"""Split a transformers model into pipeline stages.

The pipeline layers are the embedding, the decoder layers, the final norm and the head. A stage keeps a range of them
and runs the model's own forward, so nothing is reimplemented: a stage without the embedding receives hidden states as
`inputs_embeds`, and a stage without the head returns hidden states.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from moe_fragment.models.moe_layers import expert_layers
from moe_fragment.models.token_rows import trained_attribute
from moe_fragment.schema import ConfigError

EMBEDDING, NORM, HEAD = "embed_tokens", "norm", "lm_head"
_WITHOUT_WEIGHTS = "rotary_emb"
_ATTRIBUTES = {"nemotron_h": ("embeddings", "norm_f")}
"""The attributes that hold the embedding and the final norm, in families that name them differently."""


@dataclass(frozen=True)
class PipelineLayer:
    """The smallest unit of a pipeline partition: the embedding, one decoder layer, the final norm or the head."""

    name: str
    module: nn.Module
    can_start_stage: bool = True
    """False inside the shortcut of routed experts, where more than the hidden states passes between layers."""


def _attributes(model: Any) -> tuple[str, str]:
    return _ATTRIBUTES.get(model.config.model_type, (EMBEDDING, NORM))


def pipeline_layers(model: Any, asked_by: str = "deepspeed: pipeline.stages") -> list[PipelineLayer]:
    """Return the model's embedding, decoder layers, final norm and head, in execution order.

    `model` must still have all its layers. Raise `ConfigError` if it cannot be split into pipeline stages. `asked_by`
    is the config key that enabled pipelining, and appears in the error message.
    """
    decoder, head = model.base_model, getattr(model, HEAD, None)
    children = dict(decoder.named_children())
    embedding, norm = _attributes(model)
    unknown = {*children, *decoder._parameters} - {embedding, "layers", norm, _WITHOUT_WEIGHTS}
    missing = {embedding, "layers", norm} - children.keys()
    if decoder is model or not isinstance(head, nn.Module) or unknown or missing:
        problem = (
            f"has {min(unknown)}"
            if unknown
            else f"lacks {min(missing)}"
            if missing
            else f"has no separate decoder and {HEAD}"
        )
        raise ConfigError(
            f"{asked_by}: {type(model).__name__} cannot be split into pipeline stages: it {problem}. "
            f"The model must consist of exactly {EMBEDDING}, layers, {NORM} and {HEAD}. "
            "Train it without pipeline parallelism."
        )
    if model.config.model_type == "kolibri1_1" or "shared" in getattr(decoder.config, "indexer_types", ()):
        raise ConfigError(
            f"{asked_by}: {type(model).__name__} cannot be split into pipeline stages: its layers exchange more than "
            f"hidden states. Train it without pipeline parallelism."
        )
    inside = layers_inside_shortcuts(model)
    layers = [
        PipelineLayer(f"layers.{number}", layer, can_start_stage=number not in inside)
        for number, layer in enumerate(decoder.layers)
    ]
    return [
        PipelineLayer(EMBEDDING, children[embedding]),
        *layers,
        PipelineLayer(NORM, children[norm]),
        PipelineLayer(HEAD, head),
    ]


def layers_inside_shortcuts(model: Any) -> set[int]:
    """Return the decoder layers at which no stage can start, because routed experts bypass the boundary."""
    return {number for span in getattr(model.config, "shortcuts", ()) for number in span[1:]}


def is_tied(model: Any) -> bool:
    """Return whether the output head and the input embedding share a trainable weight.

    The first and last pipeline stages must exchange the gradients of such a weight. A frozen weight has no gradients,
    so it does not count.
    """
    weight = trained_weight(model.get_input_embeddings())
    return trained_weight(model.get_output_embeddings()) is weight and weight.requires_grad


def trained_weight(module: nn.Module) -> nn.Parameter:
    """Return the trained token rows of an embedding or a head if it has any, and otherwise its weight."""
    return module.get_parameter(trained_attribute(module))


@dataclass(frozen=True)
class StageRange:
    """The range [`low`, `high`) of pipeline layers that a stage runs, out of the model's `count` layers."""

    low: int
    high: int
    count: int

    @property
    def is_first(self) -> bool:
        """Whether the stage starts with the embedding and so takes token ids."""
        return self.low == 0

    @property
    def is_last(self) -> bool:
        """Whether the stage ends with the head and so returns logits."""
        return self.high == self.count

    @staticmethod
    def of(bounds: Sequence[int], stage: int) -> StageRange:
        """Return the layer range of stage number `stage`, given the boundaries of all stages."""
        return StageRange(bounds[stage], bounds[stage + 1], bounds[-1])


def prune_to_stage(model: Any, stage: StageRange) -> None:
    """Remove all layers outside `stage` from a complete model, in place and without renaming parameters.

    With tied embeddings, the last stage also keeps the embedding module, which owns the head's weight.
    """
    decoder, names, tied = model.base_model, [piece.name for piece in pipeline_layers(model)], is_tied(model)
    kept = set(names[stage.low : stage.high])
    layers = nn.ModuleList()
    for number, layer in enumerate(decoder.layers):
        if f"layers.{number}" in kept:
            layers.add_module(str(number), layer)
    decoder.layers = layers
    if kinds := getattr(decoder.config, "layer_types", None):
        # The decoder selects a layer's attention mask by the layer's position in the list.
        decoder.config = copy.copy(decoder.config)
        decoder.config.layer_types = [kinds[int(number)] for number in layers._modules]
    if not stage.is_first and hasattr(decoder, "embedding_multiplier"):
        decoder.embedding_multiplier = 1
    embedding, norm = _attributes(model)
    if NORM not in kept:
        setattr(decoder, norm, nn.Identity())
    if EMBEDDING not in kept and not (tied and HEAD in kept):
        setattr(decoder, embedding, nn.Identity())
    if HEAD not in kept:
        model.lm_head = nn.Identity()


def copy_layer(model: Any, index: int) -> tuple[Any, StageRange]:
    """Return a copy of `model` that contains only pipeline layer `index`.

    `model` must still have all its layers. Also returns the `StageRange` needed to run the copy as a pipeline stage.
    """
    decoder, stage = model.base_model, StageRange(index, index + 1, len(pipeline_layers(model)))
    part, part_decoder = copy.copy(model), copy.copy(decoder)
    part_decoder._modules = {**decoder._modules}
    part._modules = {**model._modules, model.base_model_prefix: part_decoder}
    prune_to_stage(part, stage)
    part = copy.deepcopy(part)
    for layer in part.base_model.layers:
        if getattr(layer, "shortcut", 0):  # The copy lacks the bypassed layers. Its experts do the same work.
            layer.shortcut = 1
    return part, stage


def run(model: Any, stage: StageRange, inputs: Any, **options: Any) -> tuple[Any, Any]:
    """Run the forward pass of one pipeline stage. `model` must contain only the layers of `stage`.

    The first stage takes token ids [batch, seq] as `inputs`. Later stages take hidden states [batch, seq, hidden].

    Return the stage's output tensor and the full transformers output object. The tensor holds logits [batch, seq,
    vocab] on the last stage, and hidden states on the others.
    """
    source = {"input_ids": inputs} if stage.is_first else {"inputs_embeds": inputs}
    if not stage.is_last:
        outputs = model.base_model(**source, use_cache=False, **options)
        return outputs.last_hidden_state, outputs
    if not expert_layers(model, may_have_none=True):  # the auxiliary loss fails without router logits
        options["output_router_logits"] = False
    outputs = type(model).forward(model, **source, use_cache=False, **options)  # it may scale or cap logits
    return outputs.logits, outputs


def parameters_of(module: nn.Module) -> Iterator[nn.Parameter]:
    """Return a layer's floating-point parameters, including frozen ones, which also cost memory and compute."""
    return (parameter for parameter in module.parameters() if parameter.is_floating_point())
