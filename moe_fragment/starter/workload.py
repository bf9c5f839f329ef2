"""Chooses the sequence length, the number of epochs, the batch size and the compilation that plans assume."""

from __future__ import annotations

import math
from statistics import fmean

from moe_fragment.data.lengths import LengthSample
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.data_lengths import longest_example, mean_length, training_sequences

_MIN_LENGTH = 128
_TEXT_LENGTH = 2048
_MIN_TEXT_SEQUENCES = 64
_MAX_TRUNCATED = 0.05
_ONE_EPOCH_SEQUENCES = 20_000
MIN_BATCH = 8
_TOKENS_PER_GPU = 8192
"""The tokens per step that keep a GPU busy."""
MIN_STEPS = 100
_LARGE_BATCH = 128
_MIN_STEPS_WITH_LARGE_BATCH = 1000


def sequence_lengths(sample: LengthSample, context: int | None) -> list[int]:
    """Return the lengths to try until one fits in memory. The first truncates only what exceeds the model's context."""
    if sample.is_examples:
        length = max(_MIN_LENGTH, 2 ** math.ceil(math.log2(longest_example(sample))))
    else:
        tokens = fmean(sample.lengths) * (sample.rows or math.inf)
        length = 2 ** math.floor(math.log2(min(_TEXT_LENGTH, max(16, tokens / _MIN_TEXT_SEQUENCES))))
    lengths = [min(length, context or length)]
    while lengths[-1] > 4 * _MIN_LENGTH and truncated_fraction(sample, lengths[-1] // 2) <= _MAX_TRUNCATED:
        lengths.append(lengths[-1] // 2)
    return lengths


def truncated_fraction(sample: LengthSample, sequence_length: int) -> float:
    """Return the fraction of the sampled examples that lose their end. Plain text continues in the next sequence."""
    return fmean(length - 1 > sequence_length for length in sample.lengths) if sample.is_examples else 0.0


def choose_epochs(recipe: Recipe, sample: LengthSample) -> int:
    """Return three epochs for a small dataset, and one for a large one, whether or not its examples are packed."""
    unpacked = recipe.model_copy(update={"data": recipe.data.model_copy(update={"packing": False})})
    return 3 if (training_sequences(unpacked, sample) or math.inf) < _ONE_EPOCH_SEQUENCES else 1


def choose_batch(recipe: Recipe, sample: LengthSample) -> int:
    """Return a global batch size that keeps the GPUs busy, unless that would leave too few optimizer steps."""
    topology = recipe.fleet()
    ranks = sum(topology.sizes)
    least_per_rank = math.ceil(MIN_BATCH / ranks)
    if not topology.has_accelerators:
        return least_per_rank * ranks
    sequences = (recipe.train.epochs or 1) * (training_sequences(recipe, sample) or math.inf)
    largest = max(min(_LARGE_BATCH, sequences / MIN_STEPS), sequences / _MIN_STEPS_WITH_LARGE_BATCH)
    sample_tokens = recipe.data.sequences_per_sample * mean_length(recipe, sample)
    per_rank = min(largest / ranks, _TOKENS_PER_GPU / sample_tokens)
    # A power of two divides into micro-batches without padding.
    return max(least_per_rank, 2 ** math.floor(math.log2(max(1, per_rank)))) * ranks


def may_compile(recipe: Recipe) -> bool:
    """Return whether a recipe is planned as compiled: on request, or by default if all clusters have GPUs."""
    if "compile" in recipe.model.model_fields_set:
        return recipe.model.compile
    return all(cluster.accelerator != "cpu" for cluster in recipe.fleet().clusters)
