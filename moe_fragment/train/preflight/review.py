"""Find out whether a recipe would waste its GPUs, before anything is downloaded or rented, and say how to fix it.

A recipe is refused only if its weights and optimizer state cannot fit. All other findings rest on estimates, so they
are warnings.
"""

from __future__ import annotations

import contextlib
import copy
import math
import shlex
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from moe_fragment.planning import predict
from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.preference import NEARLY_AS_FAST
from moe_fragment.planning.search.quantization import describe_quantization
from moe_fragment.planning.search.recommend import (
    NEGLIGIBLE_S,
    NoPlanError,
    describe_missing_hardware,
    is_exact,
)
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError, dump_yaml
from moe_fragment.settings.activation_checkpointing import saves_more, useful_levels
from moe_fragment.settings.recipe import Recipe
from moe_fragment.train.preflight.data_lengths import find_sample, sampled_job
from moe_fragment.train.preflight.planned_recipe import PlannedRecipe, plan_recipe, written_fields
from moe_fragment.train.preflight.planner_inputs import candidate_of, fleet_from_recipe, given_quantization
from moe_fragment.units import format_duration, format_size

_SAMPLED_ROWS = 256
_MAX_WAITING = 0.5
_MIN_FLEET_GAIN = 1.1
"""Other clusters add nothing unless they make training faster by this factor."""


@dataclass(frozen=True)
class Review:
    """What is wrong with a recipe, and its fix. Empty for a good recipe."""

    problems: tuple[str, ...] = ()
    is_fatal: bool = False
    advice: str = ""
    overrides: tuple[str, ...] = ()

    @property
    def message(self) -> str:
        """The problems and their fix on one line, which ends with any overrides, quoted for a shell."""
        return f"{'; '.join(self.problems)}. {self.advice} {shlex.join(self.overrides)}".strip()


def check_recipe(recipe: Recipe) -> list[str]:
    """Return the warnings to show before `recipe` is launched or submitted.

    Raises:
        ConfigError: the model cannot fit in memory.
    """
    if not recipe.fleet().has_accelerators or recipe.train.is_diagnostic:
        return []
    try:
        review = review_recipe(recipe, sampled_job(recipe, find_sample(recipe, _SAMPLED_ROWS)))
    except ValueError as error:  # The model may be only on the clusters, or unknown to the planner.
        return [f"memory and speed were not checked: {error}"]
    if review.is_fatal:
        raise ConfigError(review.message)
    return [review.message] if review.problems else []


def review_recipe(recipe: Recipe, job: Job) -> Review:
    """Check the memory, the batch and the links of `recipe`, whose workload is `job`. CPU fleets are not checked."""
    if not recipe.fleet().has_accelerators:
        return Review()
    fleet, unknown_speeds = fleet_from_recipe(recipe, job)

    def find_problems(trial: Recipe, row: PlanRow) -> tuple[str, ...]:
        waits = () if unknown_speeds else _link_problems(row)
        return *_memory_problems(row), *_batch_problems(trial, row), *waits

    current = predict_recipe(recipe, job, fleet)
    problems = find_problems(recipe, current)
    if not problems:
        return Review()
    usage = zip(fleet.sites, current.prediction.memory, strict=True)
    is_fatal = any(used.states > site.memory_bytes for site, used in usage)
    fields = written_fields(recipe)

    if fix := small_fix(recipe, job, fleet, current, lambda trial, row: not find_problems(trial, row)):
        return Review(problems, is_fatal, "To fix this, add:", fix)

    job = job.model_copy(update={"batch": max(job.batch, sum(recipe.fleet().sizes))})
    try:
        planned = _plan_for_longest(recipe, job, fleet)
    except NoPlanError:
        needed = describe_missing_hardware(job, fleet, object_store=recipe.object_store_path is not None)
        return Review(problems, is_fatal, f"No other settings fit this hardware. {needed}")
    speedup = planned.row.useful_tokens_per_s / current.useful_tokens_per_s
    if speedup < NEARLY_AS_FAST and problems == tuple(_link_problems(current)):
        advice = (
            describe_single_cluster(current, planned.alone) or "A larger batch or a faster link would help"
        )
        return Review(problems, is_fatal, f"No other mode is much faster. {advice}")
    advice = f"To use the planner's choice ({planned.row.name}, {planned.row.placement}"
    if speedup >= NEARLY_AS_FAST and not current.too_full and not unknown_speeds:
        advice += f"; {speedup:,.1f} times as fast"
    if not is_exact(planned.row.candidate):
        advice += "; not exact"
    if planned.row.job.expert_format != current.job.expert_format:
        advice += f"; {describe_quantization(planned.row.job)}"
    return Review(problems, is_fatal, f"{advice}), add:", tuple(overrides_between(fields, planned.fields)))


def small_fix(
    recipe: Recipe, job: Job, fleet: Fleet, row: PlanRow, accepts: Callable[[Recipe, PlanRow], bool]
) -> tuple[str, ...]:
    """Return the first overrides that keep the mode of training and give an accepted plan, or none.

    `row` is the prediction for `recipe`.
    """
    for changed in _small_changes(recipe, row):
        with contextlib.suppress(ValueError):
            trial = Recipe.from_dict(copy.deepcopy(changed))
            if accepts(trial, predict_recipe(trial, job, fleet)):
                return tuple(overrides_between(written_fields(recipe), changed))
    return ()


def _plan_for_longest(recipe: Recipe, job: Job, fleet: Fleet) -> PlannedRecipe:
    """Plan for the whole sequence length, as `init` does, or for the longest sampled example if nothing fits that."""
    if job.max_length is not None:
        with contextlib.suppress(NoPlanError):
            return plan_recipe(recipe, job.model_copy(update={"max_length": None}), fleet)
    return plan_recipe(recipe, job, fleet)


def predict_recipe(recipe: Recipe, job: Job, fleet: Fleet) -> PlanRow:
    """Predict the speed, memory and cost of a recipe as it is written."""
    settings = {
        "batch": recipe.train.global_batch_size,
        "activation_checkpointing": recipe.model.activation_checkpointing,
        "expert_quantization": given_quantization(recipe),
    }
    job = job.model_copy(update=settings)
    if recipe.train.steps and not recipe.train.epochs:  # The number of tokens then depends on the batch size.
        job = job.model_copy(update={"tokens": float(recipe.train.steps * job.tokens_per_step)})
    candidate = candidate_of(recipe, job)
    return make_row(job, fleet, candidate, predict(job, fleet, candidate))


def describe_single_cluster(together: PlanRow, alone: PlanRow | None) -> str:
    """Say that one cluster would do as well as the whole fleet, or return an empty string if it would not."""
    if alone is None or together.useful_tokens_per_s > _MIN_FLEET_GAIN * alone.useful_tokens_per_s:
        return ""
    speedup = alone.useful_tokens_per_s / together.useful_tokens_per_s
    speed = f"{speedup:,.1f} times as fast" if speedup > _MIN_FLEET_GAIN else "about as fast"
    return f"Cluster {alone.clusters[0]} alone would reach the same loss {speed}"


def _memory_problems(row: PlanRow) -> Iterator[str]:
    """Describe each shortage of memory once, with all clusters that have it."""
    names_by_problem: dict[tuple[str, str], list[str]] = {}
    for site, used in zip(row.fleet.sites, row.prediction.memory, strict=True):
        if used.host > (site.host_memory_bytes or math.inf):
            problem = "a rank of", f" needs {format_size(used.host)}, more than its `host_memory`"
        elif not used.fits(site):
            verdict = "does not fit" if used.states > site.memory_bytes else "may not fit"
            sizes = f"{format_size(used.total)} and has {format_size(site.memory_bytes)}"
            problem = f"the run {verdict}", f": a rank needs {sizes} (`memory` in the topology)"
        else:
            continue
        names_by_problem.setdefault(problem, []).append(site.name)
    for (before, after), names in names_by_problem.items():
        yield f"{before} {'clusters' if len(names) > 1 else 'cluster'} {join_names(names)}{after}"


def _batch_problems(recipe: Recipe, row: PlanRow) -> Iterator[str]:
    shares = recipe.train.shares if isinstance(recipe.train.shares, dict) else {}
    idle = sum(
        _idle_ranks(row.fleet, row.candidate, index)
        for index, site in enumerate(row.fleet.sites)
        if shares.get(site.name) != 0  # Such a cluster is meant to serve only experts.
    )
    if idle:
        ranks = sum(site.ranks for site in row.fleet.sites)
        yield f"{idle} of {ranks} GPUs get no data from a batch of {recipe.train.global_batch_size} sequences"


def _data_parallel_size(fleet: Fleet, candidate: Candidate, cluster: int) -> int:
    layout = candidate.of(cluster)
    return stage_ranks(fleet.sites[cluster], layout) // layout.tensor_parallel


def _idle_ranks(fleet: Fleet, candidate: Candidate, cluster: int) -> int:
    """Count a cluster's ranks without any sequence in a step, as `Rank.micro_batch_ranges` assigns them."""
    sequences = candidate.batches[cluster] if candidate.mode.splits_batch else candidate.sequences
    replicas = _data_parallel_size(fleet, candidate, cluster)
    slots = replicas * candidate.micro_batches
    fed = {
        slot % replicas
        for slot in range(slots)
        if sequences * slot // slots < sequences * (slot + 1) // slots
    }
    return (replicas - len(fed)) * fleet.sites[cluster].ranks // replicas


def _link_problems(row: PlanRow) -> Iterator[str]:
    if len(row.clusters) == 1:
        return
    step_s = row.prediction.step_s
    waiting_s = sum(row.prediction.terms[cause] for cause in ("exchange", "sync", "meeting"))
    steps = (row.job.tokens or math.inf) / row.tokens_per_step
    if waiting_s > _MAX_WAITING * step_s and steps * waiting_s > NEGLIGIBLE_S:
        percent = min(99, math.floor(100 * waiting_s / step_s))
        yield f"{percent}% of each step ({format_duration(step_s)}) is spent waiting for other clusters"


def _small_changes(recipe: Recipe, row: PlanRow) -> Iterator[dict[str, Any]]:
    """Yield the recipe's fields with more and more changes that keep its mode of training."""
    fields = written_fields(recipe)
    train = fields["train"]
    replicas = sum(_data_parallel_size(row.fleet, row.candidate, index) for index in range(len(row.clusters)))
    sequences_per_rank = math.ceil(recipe.train.global_batch_size / replicas)
    if any(_batch_problems(recipe, row)):
        train["global_batch_size"] = sequences_per_rank * replicas
        train["gradient_accumulation_steps"] = min(
            recipe.train.gradient_accumulation_steps, sequences_per_rank
        )
        yield fields
    if not row.too_full:
        return
    if not recipe.experts.expert_parallel and replicas > len(row.clusters):
        fields.setdefault("experts", {})["expert_parallel"] = True
        yield fields
    zero_stage = max(row.candidate.of(index).zero for index in range(len(row.clusters)))
    for level in useful_levels(zero_stage):
        if saves_more(level, recipe.model.activation_checkpointing):
            fields.setdefault("model", {})["activation_checkpointing"] = level
            yield fields
    train["gradient_accumulation_steps"] = sequences_per_rank
    yield fields


def overrides_between(old: Mapping[str, Any], new: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield the overrides that turn the recipe `old` into `new`. A mapping that loses a key is replaced whole."""
    for section in sorted(old.keys() - new.keys()):
        yield f"{section}={'null' if section == 'cross_cluster_pipeline' else '{}'}"
    for key, value in new.items():
        before = old.get(key, {})
        if value == before:
            continue
        is_section = (
            isinstance(value, dict) and isinstance(before, dict) and key not in ("shares", "table", "layers")
        )
        if is_section and before.keys() <= value.keys():
            yield from overrides_between(before, value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}={dump_yaml(value, one_line=True)}"
