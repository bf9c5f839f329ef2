"""Proposes a recipe that continues to train a published model, an adapter or an earlier run."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from moe_fragment.data.chat_format import ROLE_TOKENS, TOOL_TOKENS
from moe_fragment.data.tokenizer import run_tokenizer
from moe_fragment.schema import ConfigError
from moe_fragment.settings.data import PREFERENCE
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.data_option import DataOption
from moe_fragment.starter.datasets import with_datasets
from moe_fragment.starter.objective import (
    default_learning_rate,
    objective_fields,
    preference_datasets,
)
from moe_fragment.starter.own_model import OwnModel
from moe_fragment.starter.plan import MisfitError, default_fields, plan
from moe_fragment.starter.proposal import Proposal
from moe_fragment.starter.request import Request
from moe_fragment.starter.validation import with_samples
from moe_fragment.train.model_builder import build_meta_model, configuration_of
from moe_fragment.train.preflight.planned_recipe import (
    written_fields,
)


def propose_stage(request: Request, datasets: Sequence[DataOption]) -> tuple[Request, Proposal]:
    """Return the completed request and its recipe. A model of our own trains all its weights, if that fits."""
    assert request.model is not None
    request = replace(request, own_model=OwnModel.read(request.model))
    notes = []
    if request.own_model and request.adapter is None and not request.sets("model.lora", "model.adapter"):
        full = with_datasets(replace(request, trains_all_weights=True), datasets)
        try:
            return full, propose(full)
        except MisfitError:
            notes.append("training all weights does not fit in memory, so the recipe uses LoRA")
    request = with_datasets(request, datasets)
    proposal = propose(request)
    return request, replace(proposal, notes=[*proposal.notes, *notes])


def propose(request: Request) -> Proposal:
    """Return a recipe for the request, without downloading weights or writing a file.

    If the request names only a model and data, a recipe that cannot be planned is returned with general defaults and
    a warning, because it may be meant for other machines.

    Raises:
        ConfigError: an input is invalid, or the model does not fit the named hardware.
    """
    recipe = request.build(default_fields(request))
    if names := preference_datasets(recipe):
        fields = written_fields(recipe)
        for name in names:
            fields["data"]["domains"][name]["format"] = PREFERENCE
        recipe = request.build(fields)
    recipe = request.update(recipe, "train", **objective_fields(recipe))
    recipe = request.update(recipe, "train", learning_rate=default_learning_rate(recipe, request.own_model))
    recipe = _with_trainable_chat_tokens(recipe, request)
    try:
        recipe = _with_supported_attention(recipe, request)
        return plan(recipe, request)
    except ConfigError as error:
        if request.hardware.is_given or request.overrides or request.bucket or request.trains_all_weights:
            raise
        return Proposal(
            recipe=with_samples(recipe, request),
            warnings=[
                f"the recipe has general defaults instead of a plan: {error}. Edit it, or "
                "delete these files and run init again"
            ],
        )


def _with_trainable_chat_tokens(recipe: Recipe, request: Request) -> Recipe:
    """Let LoRA train the reserved chat tokens of a model of our own, which pre-training has never seen.

    That includes the end-of-text token, which ends an answer, but is rare in a corpus of long documents.
    """
    if request.own_model is None or recipe.model.lora is None or recipe.model.adapter is not None:
        return recipe
    tokenizer = run_tokenizer(recipe.data)
    vocabulary = tokenizer.get_vocab()
    tokens = [vocabulary[token] for token in (*ROLE_TOKENS, *TOOL_TOKENS) if token in vocabulary]
    if not tokens:
        return recipe
    fields = written_fields(recipe)
    fields["model"]["lora"]["trainable_token_indices"] = [tokenizer.eos_token_id, *tokens]
    return request.build(fields)


def _with_supported_attention(recipe: Recipe, request: Request) -> Recipe:
    """Fall back to eager attention for a model that has no SDPA implementation, such as DeepSeek-V4."""
    try:
        build_meta_model(configuration_of(recipe), "sdpa")
    except ConfigError:
        build_meta_model(configuration_of(recipe), "eager")  # raises if attention was not the cause
        return request.update(recipe, "model", attention="eager")
    return recipe
