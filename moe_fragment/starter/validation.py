"""Chooses how often a recipe evaluates, on how much data, and how long its samples are.

Together, evaluations and samples should take at most 5 % of a run. Every run also evaluates after its last step.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

from moe_fragment.data.lengths import LengthSample
from moe_fragment.planning.cost_model.checkpoint_traffic import economic_interval_s
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.settings.recipe import Recipe
from moe_fragment.starter.evaluation_cost import (
    generated_token_s,
    generates_remotely,
    loss_s,
    training_step_s,
)
from moe_fragment.starter.request import Request
from moe_fragment.train.preflight.data_lengths import training_sequences
from moe_fragment.train.sampling import can_generate

_BUDGET = 0.045
"""The predicted time of evaluations and samples, relative to that of training. It leaves a margin for errors."""
_MIN_INTERVAL = 10
_UNPLANNED_SAMPLE_TOKENS = 32
_EVALUATIONS = (10, 6, 4, 3, 2)
_ENOUGH_EVALUATIONS = 3
"""With fewer, there is hardly a choice of a best checkpoint."""
_LONG_RUN_INTERVAL_S = 3600.0
_LONG_RUN_BUDGET = 0.01
"""A long run evaluates about hourly, as far as that takes at most this part of its time."""
_SEQUENCES = (64, 32, 16, 8)
_SAMPLE_TOKENS = (128, 64, 32, 16, 8)
_ENOUGH_TOKENS = 64


@dataclass(frozen=True, kw_only=True)
class _Schedule:
    """The values of `train.eval_every`, `data.eval_sequences` and `train.sample_tokens`."""

    eval_every: int
    eval_sequences: int
    sample_tokens: int

    def count_evaluations(self, steps: int) -> int:
        """Return the number of evaluations in a run, including the one at its end."""
        return math.ceil(steps / (self.eval_every or steps))


def with_samples(recipe: Recipe, request: Request) -> Recipe:
    """Turn on the samples of a recipe whose duration is unknown."""
    if not can_generate(recipe):
        return recipe
    return request.update(recipe, "train", sample_tokens=_UNPLANNED_SAMPLE_TOKENS)


def with_evaluation(
    recipe: Recipe, request: Request, row: PlanRow, sample: LengthSample, steps: int
) -> Recipe:
    """Return `recipe` with the best schedule that fits the time budget, or else the cheapest. Overrides stay."""
    # Across a slow link, even the shortest samples can take longer than the held-out loss.
    lengths = (*_SAMPLE_TOKENS, 0) if generates_remotely(recipe, row) else _SAMPLE_TOKENS
    options = itertools.product(_affordable_evaluations(recipe, row, steps), _SEQUENCES, lengths)
    schedules = [_schedule(recipe, request, steps, *option) for option in options]
    held_out = _count_held_out(recipe, sample)
    times = _relative_times(recipe, row, steps, held_out, schedules)
    fitting = [schedule for schedule in schedules if times[schedule] <= _BUDGET]
    chosen = max(fitting, key=lambda schedule: _usefulness(schedule, steps, held_out), default=schedules[-1])
    if chosen.eval_every and not request.sets("train.eval_every"):
        chosen = _for_long_run(chosen, recipe, row, steps, times[chosen])
    if chosen.eval_sequences < min(recipe.data.eval_sequences, held_out):
        recipe = request.update(recipe, "data", eval_sequences=chosen.eval_sequences)
    fields = {"eval_every": chosen.eval_every, "sample_tokens": chosen.sample_tokens}
    return request.update(recipe, "train", **{name: value for name, value in fields.items() if value})


def _for_long_run(
    schedule: _Schedule, recipe: Recipe, row: PlanRow, steps: int, relative_time: float
) -> _Schedule:
    """Return `schedule` with more evaluations, if hours would pass between them."""
    interval_s = max(_LONG_RUN_INTERVAL_S, _shortest_interval_s(recipe, row))
    affordable = schedule.count_evaluations(steps) * _LONG_RUN_BUDGET / relative_time
    interval = max(_MIN_INTERVAL, interval_s / row.prediction.step_s, steps / affordable)
    unit = 5 * 10 ** max(0, math.floor(math.log10(interval)) - 1)  # A round number is easier to read.
    rounded = recipe.sync.every * math.ceil(unit * math.ceil(interval / unit) / recipe.sync.every)
    return replace(schedule, eval_every=min(schedule.eval_every, rounded))


def _shortest_interval_s(recipe: Recipe, row: PlanRow) -> float:
    """Each evaluation may save a best step, which is uploaded like any checkpoint."""
    return economic_interval_s(row.job, row.fleet, row.candidate) if recipe.train.saves_best else 0.0


def _affordable_evaluations(recipe: Recipe, row: PlanRow, steps: int) -> list[int]:
    """Return the numbers of evaluations to try."""
    interval_s = _shortest_interval_s(recipe, row)
    run_s = steps * row.prediction.step_s
    return [count for count in _EVALUATIONS if count <= _ENOUGH_EVALUATIONS or count * interval_s <= run_s]


def predicted_fraction(recipe: Recipe, row: PlanRow, sample: LengthSample, steps: int) -> float:
    """Estimate the part of a run that its evaluations and samples take."""
    schedule = _Schedule(
        eval_every=recipe.train.eval_every,
        eval_sequences=recipe.data.eval_sequences,
        sample_tokens=recipe.train.sample_tokens if can_generate(recipe) else 0,
    )
    relative = _relative_times(recipe, row, steps, _count_held_out(recipe, sample), [schedule])[schedule]
    return relative / (1 + relative)


def evaluated_sequences(recipe: Recipe, sample: LengthSample) -> int:
    """Estimate the number of sequences or pairs in an evaluation."""
    return math.ceil(
        min(recipe.data.eval_sequences * len(recipe.data.domains), _count_held_out(recipe, sample))
    )


def _schedule(
    recipe: Recipe, request: Request, steps: int, evaluations: int, sequences: int, tokens: int
) -> _Schedule:
    # Evaluations follow a sync, where the clusters wait for each other anyway, and the global weights are new.
    sync_every = recipe.sync.every
    interval = sync_every * math.ceil(max(_MIN_INTERVAL, steps / evaluations) / sync_every)
    if request.sets("train.eval_every"):
        interval = recipe.train.eval_every
    if request.sets("data.eval_sequences"):
        sequences = recipe.data.eval_sequences
    if request.sets("train.sample_tokens"):
        tokens = recipe.train.sample_tokens
    return _Schedule(
        eval_every=interval if interval < steps else 0,
        eval_sequences=sequences,
        sample_tokens=tokens if can_generate(recipe) else 0,
    )


def _usefulness(schedule: _Schedule, steps: int, held_out: float) -> tuple[float, ...]:
    """Return a sort key that favors a balance between the three quantities."""
    evaluations = schedule.count_evaluations(steps)
    tokens = schedule.sample_tokens
    balance = evaluations * min(schedule.eval_sequences, held_out) * min(max(1, tokens), _ENOUGH_TOKENS)
    return evaluations >= _ENOUGH_EVALUATIONS, tokens > 0, balance, tokens


def _relative_times(
    recipe: Recipe, row: PlanRow, steps: int, held_out: float, schedules: Sequence[_Schedule]
) -> dict[_Schedule, float]:
    """Estimate the time of each schedule's evaluations and samples, divided by that of the training steps."""
    training_s = steps * training_step_s(row)
    token_s = generated_token_s(recipe, row)
    losses_s = {
        size: loss_s(recipe, row, math.ceil(min(size * len(recipe.data.domains), held_out)))
        for size in {schedule.eval_sequences for schedule in schedules}
    }
    times = {}
    for schedule in schedules:
        each_s = losses_s[schedule.eval_sequences] + schedule.sample_tokens * token_s
        times[schedule] = schedule.count_evaluations(steps) * each_s / training_s
    return times


def _count_held_out(recipe: Recipe, sample: LengthSample) -> float:
    """Estimate the number of held-out sequences or pairs in all datasets. An unknown number is infinite."""
    data = recipe.data
    unpacked = recipe.model_copy(update={"data": data.model_copy(update={"packing": False})})
    trained = training_sequences(unpacked, sample)
    if trained is None or any(domain.eval_files for domain in data.domains.values()):
        return math.inf
    return max(1.0, trained * data.eval_fraction / (1 - data.eval_fraction))
