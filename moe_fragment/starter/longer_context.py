"""Adapts a recipe that continues a run with another `data.sequence_length`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.model_builder import configuration_of
from moe_fragment.train.preflight.data_lengths import find_sample


def with_context(trained: Recipe, load: Callable[[Mapping[str, Any]], Recipe]) -> Recipe:
    """Return the continuing recipe. It keeps the tokens per step and per micro-batch, as far as whole sequences allow.

    Args:
        trained: the settings of the run so far.
        load: returns the continuing recipe with some changed fields, unless the user has overridden them.
    """
    recipe = load({})
    length = recipe.data.sequence_length
    if length == trained.data.sequence_length:
        return recipe
    fields: dict[str, Any] = {}
    if recipe.data.has_corpora:
        fields["data.initial_sequence_length"] = trained.data.lane_sequence_length
    if length > _position_limit(recipe):
        fields["model.config.max_position_embeddings"] = length
    if not _fills_sequences(recipe):
        return load(fields)
    ratio = trained.data.sequence_length / length
    replicas = _count_replicas(recipe)
    per_replica = max(1, round(trained.train.global_batch_size * ratio / replicas))
    fields["train.global_batch_size"] = per_replica * replicas
    micro_batch = math.ceil(_sequences_per_replica(trained) / trained.train.gradient_accumulation_steps)
    micro_batch = max(1, math.floor(micro_batch * ratio))
    fields["train.gradient_accumulation_steps"] = math.ceil(
        _sequences_per_replica(load(fields)) / micro_batch
    )
    return load(fields)


def _fills_sequences(recipe: Recipe) -> bool:
    """Return whether the tokens of a step grow with the length. They do not if each sequence is one example."""
    if recipe.data.has_corpora or recipe.data.packing:
        return True
    sample = find_sample(recipe)
    return sample is not None and not sample.is_examples


def _position_limit(recipe: Recipe) -> float:
    configuration = configuration_of(recipe).get_text_config(decoder=True)
    return getattr(configuration, "max_position_embeddings", None) or math.inf


def _count_replicas(recipe: Recipe) -> int:
    """Return the number of data-parallel groups that share the global batch."""
    topology = recipe.fleet()
    counts = [
        size // (recipe.stages_of(name) * recipe.tensor_parallel_size(name))
        for name, size in zip(topology.names, topology.sizes, strict=True)
    ]
    return sum(counts) if recipe.mode.splits_batch else max(counts)


def _sequences_per_replica(recipe: Recipe) -> int:
    return math.ceil(recipe.train.global_batch_size / _count_replicas(recipe))
