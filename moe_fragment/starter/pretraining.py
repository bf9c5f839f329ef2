"""Chooses the hyperparameters of pre-training, for a new model or for all weights of a published one."""

from __future__ import annotations

import math
from typing import Any

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.design import scaling
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.shape import ModelShape
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.request import Request
from moe_fragment.starter.workload import MIN_BATCH
from moe_fragment.train.preflight.data_lengths import corpus_passes, mean_length, training_sequences
from moe_fragment.train.preflight.planned_recipe import written_fields

_WEIGHT_DECAY = 0.1
_HELD_OUT_TOKENS = 1e7


def is_pretraining(recipe: Recipe, sample: LengthSample | None) -> bool:
    """Return whether a recipe trains a new model, or trains a published one on plain text without LoRA."""
    is_text = sample is not None and not sample.is_examples
    return recipe.model.pretrained is None or (is_text and recipe.model.lora is None)


def epoch_tokens(recipe: Recipe, sample: LengthSample) -> float | None:
    """Estimate the tokens in one epoch, or return None if the size of the data is unknown.

    In a weighted mixture of corpora, these are the tokens after which the one with the largest share is read once.
    """
    if _is_weighted(recipe):
        passes = corpus_passes(recipe, sample, 1)
        main = max(passes, key=lambda name: passes[name] * sample.corpora[name].tokens)
        return recipe.train.global_batch_size * recipe.data.sequence_length / passes[main]
    sequences = training_sequences(recipe, sample)
    return sequences and sequences * mean_length(recipe, sample)


def _is_weighted(recipe: Recipe) -> bool:
    return recipe.data.has_corpora and not recipe.data.mixes_by_size


def default_epochs(shape: ModelShape, tokens_per_epoch: float | None) -> int:
    """Return one epoch, or more if a new model would otherwise get too few tokens."""
    needed = scaling.optimal_tokens(shape) / (tokens_per_epoch or math.inf)
    return max(1, min(scaling.MAX_EPOCHS, round(needed)))


def global_batch_size(shape: ModelShape, length: int, tokens: float, ranks: int) -> int:
    """Return the sequences per step of a run on `tokens`. Every rank gets equally many."""
    per_rank = scaling.batch_tokens(shape, length, tokens) / length / ranks
    # Keeping two significant bits lets it divide into micro-batches without padding.
    unit = 2 ** max(0, math.floor(math.log2(per_rank)) - 1)
    return int(max(math.ceil(MIN_BATCH / ranks), unit * round(per_rank / unit))) * ranks


def with_workload(
    recipe: Recipe, request: Request, sample: LengthSample, shape: ModelShape, tokens: float | None
) -> Recipe:
    """Return `recipe` with its length, batch size and regularization. `tokens` is what a budget affords."""
    recipe = _with_held_out_fraction(recipe, request, sample)
    per_epoch = epoch_tokens(recipe, sample)
    epochs: float = 1 if recipe.model.pretrained else default_epochs(shape, per_epoch)
    if tokens and per_epoch:
        epochs = tokens / per_epoch
    fields = written_fields(recipe)
    if recipe.data.has_corpora and not request.sets("train.steps"):
        fields["train"].pop("steps", None)
    fields["train"] |= {"epochs": epochs, "weight_decay": _WEIGHT_DECAY, "schedule": "wsd"}
    recipe = request.build(fields)
    length = mean_length(recipe, sample)
    # `train.epochs` would last until the corpus with the smallest share is read, however often that repeats the others.
    is_by_steps = _is_weighted(recipe) and not request.sets("train.epochs", "train.steps")
    if recipe.train.epochs and per_epoch:
        sequences = training_sequences(recipe, sample) or 0
        tokens = recipe.train.epochs * (per_epoch if is_by_steps else sequences * length)
    tokens = tokens or scaling.optimal_tokens(shape)
    ranks = sum(recipe.fleet().sizes)
    batch = global_batch_size(shape, length, tokens, ranks)
    if recipe.train.steps:
        batch = _batch_for_steps(shape, length, recipe.train.steps, ranks)
    fields = written_fields(recipe)
    fields["train"]["global_batch_size"] = batch
    if is_by_steps:
        del fields["train"]["epochs"]
        fields["train"] = {"steps": math.ceil(tokens / (batch * length)), **fields["train"]}
    return request.build(fields)


def _with_held_out_fraction(recipe: Recipe, request: Request, sample: LengthSample) -> Recipe:
    """Hold out less than the default fraction of a large text."""
    if recipe.data.has_corpora:  # `with_datasets` has chosen it.
        return recipe
    fraction = float(f"{_HELD_OUT_TOKENS / (epoch_tokens(recipe, sample) or 1):.1g}")
    if fraction >= recipe.data.eval_fraction or any(
        domain.eval_files for domain in recipe.data.domains.values()
    ):
        return recipe
    return request.update(recipe, "data", eval_fraction=fraction)


def _batch_for_steps(shape: ModelShape, length: int, steps: int, ranks: int) -> int:
    """Find the batch size that suits the tokens of `steps` such batches."""
    batch = ranks
    while (larger := global_batch_size(shape, length, steps * batch * length, ranks)) > batch:
        batch = larger
    return batch


def with_scaled_outer_momentum(recipe: Recipe, request: Request) -> Recipe:
    """Adapt the outer momentum of a requested sync strategy to the run, as a planned one does.

    With DiLoCo's own momentum, the loss of `benchmarks.architecture.screening` rises twice as much.
    """
    sync = recipe.sync
    has_momentum = sync.outer.momentum > 0 and not sync.traits.asynchronous
    if not has_momentum or request.decides("sync.outer", "sync.preset"):
        return recipe
    return request.update(recipe, "sync", outer={"auto_scale": True})


def optimizer_fields(recipe: Recipe, row: PlanRow) -> dict[str, Any]:
    """Return the learning rate and the warm-up for the plan `row`."""
    job = row.job
    tokens = job.tokens or scaling.optimal_tokens(job.model)
    if recipe.model.pretrained:
        rate = scaling.continued_learning_rate(job.model, job.attention_length, row.tokens_per_step)
        rate = max(rate, recipe.objective.full_learning_rate)
    else:
        rate = scaling.learning_rate(job.model, job.attention_length, tokens, row.tokens_per_step)
    return {
        "learning_rate": float(f"{rate:.2g}"),
        "warmup_steps": scaling.warmup_steps(tokens / row.tokens_per_step),
    }


def reasons(recipe: Recipe) -> dict[str, str]:
    """Return the reason for each field that this module sets."""
    rate = f"the best for this much compute ({scaling.SOURCE})"
    epochs = f"up to {scaling.MAX_EPOCHS} passes if the text is small for the model (arXiv:2305.16264)"
    if recipe.model.pretrained:
        rate = "about where pre-training ended (arXiv:2407.07263), adapted to this batch size"
        epochs = "one pass over the text"
    return {
        "data.eval_fraction": "enough for validation",
        "train.steps": "whole passes over the dataset with the largest weight",
        "train.epochs": epochs,
        "train.epochs=1": epochs,
        "train.global_batch_size": f"sequences per step; grows with the compute ({scaling.SOURCE})",
        "train.learning_rate": rate,
        "train.warmup_steps": f"5% of the run, but at most 2,000 steps ({scaling.SOURCE})",
        "train.schedule": "constant until the last fifth, so you can extend the run or cool it down early",
        "train.weight_decay": f"usual for pre-training ({scaling.SOURCE})",
        "train.sample_tokens": "length of the sample continuations at each evaluation; 0 for none",
    }
