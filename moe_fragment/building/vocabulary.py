"""Compares a run's tokenizer with its base model, and finds the tokens that the model has never learned.

LoRA freezes the embedding and the LM head. Tokens that pretraining never saw have nearly equal rows there, so no
adapter can make the model prefer one of them. A model whose end-of-turn token is among them never stops.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any

import torch
from transformers import PreTrainedTokenizerBase

from moe_fragment.building.generation_config import stop_ids
from moe_fragment.building.spec import ModelSpec
from moe_fragment.data.tokenizer import load_tokenizer
from moe_fragment.models.pretrained.loading import Pretrained
from moe_fragment.schema import ConfigError
from moe_fragment.settings.model import ModelConfig

_MIN_DISTANCE = 0.03
"""The distance to the nearest row below which a row counts as untrained, relative to the median distance from the mean
row. Unused tokens of SmolLM2-135M and Granite 3.1 1B have 0.001 to 0.03; the chat tokens of their instruct models have
0.12 or more."""
_CHUNK_ROWS = 4096
_MAX_LISTED = 8


def check_vocabulary_size(model: ModelConfig, configuration: Any, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raise `ConfigError` if the model with this transformers configuration has too few rows for `tokenizer`."""
    vocabulary = configuration.get_text_config(decoder=True).vocab_size
    if len(tokenizer) > vocabulary:
        remedy = "use the model's tokenizer, or raise model.config.vocab_size"
        if model.pretrained and "vocab_size" not in model.config:
            remedy = "use the tokenizer that the run started with, or set another `name` to start a new run"
        raise ConfigError(
            f"data.tokenizer: has {len(tokenizer)} tokens, but the model's vocabulary only {vocabulary}; {remedy}"
        )


def check_new_tokens(
    spec: ModelSpec, model: Any, base: Pretrained, tokenizer: PreTrainedTokenizerBase
) -> None:
    """Raise `ConfigError` if `base` has grown for an unrelated tokenizer, or if `model` freezes the new rows."""
    if not _extends(tokenizer, _base_tokenizer(base, spec, tokenizer)):
        raise ConfigError(
            f"data.tokenizer: {tokenizer.name_or_path!r} gives other ids to the tokens of {base.name!r}; use the "
            "model's tokenizer, and extend it with add_tokens()"
        )
    modules = (model.get_input_embeddings(), model.get_output_embeddings())
    if spec.model.freeze and not all(module.weight.requires_grad for module in modules):
        raise ConfigError(
            f"model.freeze: freezes the embedding or the LM head, so the {len(base.new_token_ids)} added token(s) "
            "could not be learned; remove that pattern, or use model.lora, which trains only their rows"
        )


def untrained_tokens(base: Pretrained, spec: ModelSpec) -> set[int]:
    """Return the ids of the tokens that the run uses, but that the base model has not learned.

    These are the tokens added to the model's tokenizer. If the token that ends an answer is untrained, the chat
    template is new to the model, and its special tokens count too. An instruct model has no such tokens.
    """
    tokenizer = spec.tokenizer
    if tokenizer is None:
        return set(base.new_token_ids)
    original = _base_tokenizer(base, spec, tokenizer)
    untrained = set(base.new_token_ids)
    if original is not tokenizer and _extends(tokenizer, original):
        added = tokenizer.get_vocab().items() - original.get_vocab().items()
        untrained |= {index for _, index in added}
        if tokenizer.pad_token_id != tokenizer.eos_token_id:
            untrained.discard(tokenizer.pad_token_id)
    if (end := spec.stop_token_id) is None:
        return untrained
    stops = {*stop_ids(base), original.eos_token_id}
    if end in untrained or end not in stops or is_untrained_row(_read_head(base), end, stops):
        untrained |= {end, *_template_tokens(tokenizer)}
    return untrained


def is_untrained_row(head_VD: torch.Tensor, token: int, synonyms: Collection[int] = ()) -> bool:
    """Return whether a token's row of the LM head is nearly zero, the mean row, or a copy of another row.

    The rows of `synonyms` are not compared, because the model may generate those tokens instead.
    """
    row_D = head_VD[token]
    mean_D = head_VD.mean(0)
    distances_V = _distances(head_VD, row_D)
    distances_V[[index for index in (token, *synonyms) if index < len(head_VD)]] = torch.inf
    nearest = min(distances_V.min(), row_D.norm(), (row_D - mean_D).norm())
    return bool(nearest < _MIN_DISTANCE * _distances(head_VD, mean_D).median())


def vocabulary_notes(
    base: Pretrained, trained: Sequence[int], tokenizer: PreTrainedTokenizerBase | None
) -> list[str]:
    """Return messages about a grown vocabulary, and about the tokens whose rows are `trained` with LoRA."""
    notes = []
    if new := base.new_token_ids:
        notes.append(f"the vocabulary grows from {new.start:,} to {new.stop:,} tokens")
    if trained:
        names = ", ".join(
            repr((tokenizer and tokenizer.decode([index])) or index) for index in trained[:_MAX_LISTED]
        )
        more = f" and {len(trained) - _MAX_LISTED:,} more" if len(trained) > _MAX_LISTED else ""
        notes.append(
            f"also training the embedding and LM head rows of {names}{more} "
            "(see model.lora.trainable_token_indices); inference servers will need the merged model"
        )
    return notes


def _base_tokenizer(
    base: Pretrained, spec: ModelSpec, tokenizer: PreTrainedTokenizerBase
) -> PreTrainedTokenizerBase:
    """Return the base model's own tokenizer, or the run's `tokenizer` if the model has no other."""
    with suppress(ConfigError):
        return load_tokenizer(
            base.name, revision=base.source.revision, trust_remote_code=spec.trust_remote_code
        )
    return tokenizer


def _extends(tokenizer: PreTrainedTokenizerBase, original: PreTrainedTokenizerBase) -> bool:
    """Return whether `tokenizer` keeps the ids of the ordinary tokens of `original`. Reserved ones may be renamed."""
    changed = original.get_vocab().items() - tokenizer.get_vocab().items()
    return {index for _, index in changed} <= original.added_tokens_decoder.keys()


def _template_tokens(tokenizer: PreTrainedTokenizerBase) -> set[int]:
    """Return the ids of the special tokens that the chat template writes."""
    text = str(tokenizer.chat_template or "")
    # Some templates assemble a token from the role's name, so the source text alone does not show it.
    for roles in (("user", "assistant"), ("system", "user", "assistant")):
        with suppress(Exception):  # a template can reject a conversation with any error
            messages = [{"role": role, "content": "?"} for role in roles]
            text += str(tokenizer.apply_chat_template(messages, tokenize=False))
    added = tokenizer.added_tokens_decoder
    return {index for index, token in added.items() if token.content.strip() and token.content in text}


def _read_head(base: Pretrained) -> torch.Tensor:
    weights = base.open_weights()
    head = weights.model.get_output_embeddings()
    path = next(path for path, module in weights.model.named_modules() if module is head)
    head_VD = weights.read(f"{path}.weight")
    assert head_VD is not None
    return head_VD


def _distances(head_VD: torch.Tensor, point_D: torch.Tensor) -> torch.Tensor:
    return torch.cat([(chunk - point_D).norm(dim=1) for chunk in head_VD.split(_CHUNK_ROWS)])
