"""Describe a recipe's workload for the planner with the real lengths of its examples."""

from __future__ import annotations

import functools
import math
from statistics import fmean

from moe_fragment.data.examples import pack
from moe_fragment.data.lengths import LengthSample, sample_lengths
from moe_fragment.data.tokenizer import recorded_revisions, run_tokenizer
from moe_fragment.planning.job import Job
from moe_fragment.planning.shape import ModelShape
from moe_fragment.schema import ConfigError
from moe_fragment.settings.epochs import count_passes
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.planner_inputs import job_from_recipe

SAMPLED_ROWS = 2000
_UNSEEN_MARGIN = 1.5
"""The assumed length of the longest example, relative to the longest in a partial sample."""


def read_sample(recipe: Recipe, rows: int = SAMPLED_ROWS) -> LengthSample:
    """Sample the lengths of a recipe's data. Raises `ConfigError` if the data or the tokenizer is unusable."""
    tokenizer = run_tokenizer(recipe.data, recorded_revisions(recipe, recipe.model))
    return sample_lengths(recipe.data, tokenizer, rows)


def find_sample(recipe: Recipe, rows: int = SAMPLED_ROWS) -> LengthSample | None:
    """Like `read_sample`, but return None for data that is not on this host, or is known to fill every sequence."""
    if all(domain.source == "builtin" or domain.streaming for domain in recipe.data.domains.values()):
        return None
    try:
        return read_sample(recipe, rows)
    except ConfigError:
        return None


def longest_example(sample: LengthSample) -> int:
    """Estimate the token count of the longest example in the whole data."""
    is_whole = sample.rows is not None and len(sample.lengths) >= round(sample.rows * sample.examples_per_row)
    return math.ceil(max(sample.lengths) * (1 if is_whole else _UNSEEN_MARGIN))


def mean_length(recipe: Recipe, sample: LengthSample) -> int:
    """Return the mean number of input tokens per sequence. The last token of an example is not an input."""
    limit = recipe.data.sequence_length
    if not sample.is_examples:
        return limit
    per_example = fmean(min(length - 1, limit) for length in sample.lengths)
    return max(1, min(limit, round(per_example * _examples_per_sequence(recipe, sample))))


def _examples_per_sequence(recipe: Recipe, sample: LengthSample) -> float:
    if not recipe.data.packing:
        return 1.0
    trained = sample.lengths
    if len(recipe.data.domains) == 1:
        # The sample is in the order of the rows. Short held-out ones would fill gaps that stay empty in training.
        trained = trained[: max(1, round(len(trained) * _trained_fraction(recipe)))]
    return len(trained) / _count_packed(trained, recipe.data.sequence_length + 1)


def _trained_fraction(recipe: Recipe) -> float:
    """Return the fraction of the rows that is trained on. The last rows are held out."""
    data = recipe.data
    return 1.0 if all(domain.eval_files for domain in data.domains.values()) else 1 - data.eval_fraction


@functools.lru_cache(maxsize=16)
def _count_packed(lengths: tuple[int, ...], width: int) -> int:
    return sum(1 for _ in pack([min(length, width) for length in lengths], width))


def training_sequences(recipe: Recipe, sample: LengthSample) -> float | None:
    """Estimate the number of sequences or pairs in one epoch, or return None if the size of the data is unknown."""
    if sample.rows is None:
        return None
    data = recipe.data
    if sample.corpora:  # An epoch lasts until each has been read.
        return recipe.train.global_batch_size / min(corpus_passes(recipe, sample, 1).values())
    examples = sample.rows * sample.examples_per_row / data.sequences_per_sample * _trained_fraction(recipe)
    if not sample.is_examples:
        return examples * fmean(sample.lengths) / data.sequence_length
    return examples / _examples_per_sequence(recipe, sample)


def corpus_passes(recipe: Recipe, sample: LengthSample, steps: int) -> dict[str, float]:
    """Return how often a run of `steps` reads each corpus."""
    width = recipe.data.sequence_length + 1
    return count_passes(recipe, {name: size.tokens / width for name, size in sample.corpora.items()}, steps)


def with_lengths(job: Job, recipe: Recipe, sample: LengthSample | None) -> Job:
    """Return the job of `recipe` with the sample's lengths, and the same number of steps."""
    if sample is None or not sample.is_examples:
        return job
    mean = mean_length(recipe, sample)
    lengths = {
        "mean_length": mean,
        "max_length": None if recipe.data.packing else min(job.sequence_length, longest_example(sample)),
        "tokens": job.tokens and job.tokens / job.attention_length * mean,
    }
    if recipe.data.packing and not job.eager_attention:
        lengths["packed_length"] = max(1, round(mean / _examples_per_sequence(recipe, sample)))
    return job.model_copy(update=lengths)


def sampled_job(recipe: Recipe, sample: LengthSample | None, shape: ModelShape | None = None) -> Job:
    """Return the job of `recipe` without tokenizing its data. The length of an epoch is estimated from `sample`.

    A known `shape` saves building the model.
    """
    return with_workload(
        job_from_recipe(recipe.with_steps(recipe.train.steps or 1), shape=shape), recipe, sample
    )


def with_workload(job: Job, recipe: Recipe, sample: LengthSample | None) -> Job:
    """Return `job` with the batch size, the sequence lengths and the number of steps of `recipe`."""
    train = recipe.train
    length = recipe.data.sequence_length
    steps = train.steps
    if train.epochs and sample is not None:
        steps = math.ceil(train.epochs * (training_sequences(recipe, sample) or 0) / train.global_batch_size)
    workload = {
        "batch": train.global_batch_size,
        "sequence_length": length,
        "mean_length": None,
        "max_length": None,
        "packed_length": None,
        "tokens": float(steps * train.global_batch_size * recipe.data.sequences_per_sample * length)
        if steps
        else None,
    }
    return with_lengths(job.model_copy(update=workload), recipe, sample)
