"""Where a transformers model can be cut into the stages of a pipeline, and the cut itself.

A model is a row of pieces: the embedding, the decoder layers, the last norm, the head. A stage keeps a range of them
and runs the family's own forward over what it kept, so there is no second implementation of anything: a stage that does
not begin with the embedding is given the hidden vectors instead, one that does not end with the head returns them.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from torch import nn

from moe_fragment.models.fragment import expert_layers
from moe_fragment.schema import ConfigError

EMBEDDING, NORM, HEAD = "embed_tokens", "norm", "lm_head"
_WITHOUT_WEIGHTS = "rotary_emb"


@dataclass(frozen=True)
class Piece:
    """A part of a model that one stage runs."""

    name: str
    module: nn.Module


def pieces(model: Any, asked_by: str = "deepspeed: pipeline.stages") -> list[Piece]:
    """The pieces of a whole model, in the order in which they run.

    Raises:
        ConfigError: the model is no such row; it names the field `asked_by`.
    """
    decoder, head = model.base_model, getattr(model, HEAD, None)
    children = dict(decoder.named_children())
    unknown = {*children, *decoder._parameters} - {EMBEDDING, "layers", NORM, _WITHOUT_WEIGHTS}
    lacks = {EMBEDDING, "layers", NORM} - children.keys()
    if decoder is model or not isinstance(head, nn.Module) or unknown or lacks:
        what = f"has {min(unknown)}" if unknown else f"lacks {min(lacks)}" if lacks else "has another head"
        raise ConfigError(
            f"{asked_by}: {type(model).__name__} cannot be cut into stages: it {what}; expected an "
            f"embedding, layers, a norm and {HEAD}"
        )
    if model.config.model_type == "kolibri1_1" or "shared" in getattr(decoder.config, "indexer_types", ()):
        raise ConfigError(
            f"{asked_by}: {type(model).__name__} cannot be cut into stages: its layers hand each other more than "
            f"hidden vectors"
        )
    layers = [Piece(f"layers.{number}", layer) for number, layer in enumerate(decoder.layers)]
    return [Piece(EMBEDDING, decoder.embed_tokens), *layers, Piece(NORM, decoder.norm), Piece(HEAD, head)]


def is_tied(model: Any) -> bool:
    """Whether head and embedding are one trainable parameter; a frozen one needs no gradient exchange."""
    weight = model.get_input_embeddings().weight
    return model.get_output_embeddings().weight is weight and bool(weight.requires_grad)


@dataclass(frozen=True)
class StageRange:
    """Which pieces of a model a stage runs: [`low`, `high`) of `count`."""

    low: int
    high: int
    count: int

    @property
    def is_first(self) -> bool:
        """Whether it begins with token ids."""
        return self.low == 0

    @property
    def is_last(self) -> bool:
        """Whether it ends with logits."""
        return self.high == self.count

    @staticmethod
    def of(bounds: Sequence[int], stage: int) -> StageRange:
        """Number `stage` of those with these bounds."""
        return StageRange(bounds[stage], bounds[stage + 1], bounds[-1])


def cut(model: Any, stage: StageRange) -> None:
    """Leave nothing of a whole model but a stage, in place; what stays has the names it had.

    The last stage of a model with tied embeddings keeps the embedding for its weight.
    """
    decoder, names, tied = model.base_model, [piece.name for piece in pieces(model)], is_tied(model)
    kept = set(names[stage.low : stage.high])
    layers = nn.ModuleList()
    for number, layer in enumerate(decoder.layers):
        if f"layers.{number}" in kept:
            layers.add_module(str(number), layer)
    decoder.layers = layers
    if kinds := getattr(decoder.config, "layer_types", None):
        decoder.config = copy.copy(
            decoder.config
        )  # in which it looks up a layer's mask by its place in the row
        decoder.config.layer_types = [kinds[int(number)] for number in layers._modules]
    if not stage.is_first and hasattr(decoder, "embedding_multiplier"):
        decoder.embedding_multiplier = 1
    if NORM not in kept:
        decoder.norm = nn.Identity()
    if EMBEDDING not in kept and not (tied and HEAD in kept):
        decoder.embed_tokens = nn.Identity()
    if HEAD not in kept:
        model.lm_head = nn.Identity()


def alone(model: Any, index: int) -> tuple[Any, StageRange]:
    """A copy of one piece of a whole model as a stage of its own."""
    decoder, stage = model.base_model, StageRange(index, index + 1, len(pieces(model)))
    part, its_decoder = copy.copy(model), copy.copy(decoder)
    its_decoder._modules = {**decoder._modules}
    part._modules = {**model._modules, model.base_model_prefix: its_decoder}
    cut(part, stage)
    return copy.deepcopy(part), stage


def run(model: Any, stage: StageRange, inputs: Any, **options: Any) -> tuple[Any, Any]:
    """A stage's forward.

    Args:
        model: of which `cut` has left this stage.
        stage: itself.
        inputs: token ids [B, S] on the first stage, else hidden vectors [B, S, D].
        options: for the decoder.

    Returns:
        hidden vectors [B, S, D], or of the last stage logits [B, S, V]; and all outputs.
    """
    source = {"input_ids": inputs} if stage.is_first else {"inputs_embeds": inputs}
    if not stage.is_last:
        outputs = model.base_model(**source, use_cache=False, **options)
        return outputs.last_hidden_state, outputs
    if not expert_layers(model, may_have_none=True):  # of whose routers' logits a family would want a loss
        options["output_router_logits"] = False
    outputs = type(model).forward(model, **source, use_cache=False, **options)  # it may scale or cap logits
    return outputs.logits, outputs


def parameters_of(module: nn.Module) -> Iterator[nn.Parameter]:
    """The weights of a piece. Frozen weights count too, since they cost memory and compute."""
    return (parameter for parameter in module.parameters() if parameter.is_floating_point())
