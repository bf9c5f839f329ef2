"""Chooses a plan for a user who will not read the ranking, as in `moe-fragment init`.

The choice is narrower than that of `plan`. It uses every rank, never masks experts, keeps the clusters in lockstep, and
gives up exact gradients or unrounded experts only for a clear gain in time and cost.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final, Literal

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import allows
from moe_fragment.planning.cost_model.layout import stage_ranks
from moe_fragment.planning.cost_model.outer_state import quantizes_gradients
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.fine_tuning import MEASURED_EVERY, is_fine_tuning
from moe_fragment.planning.search.layouts import Layouts, padded_batches
from moe_fragment.planning.search.planner import no_plan_message
from moe_fragment.planning.search.preference import NEARLY_AS_FAST, NEGLIGIBLE_S, burden
from moe_fragment.planning.search.quantization import jobs_to_try, smaller_variants
from moe_fragment.planning.search.result import PlanRow, make_row
from moe_fragment.planning.search.search import Search
from moe_fragment.planning.search.strategies import EVERY
from moe_fragment.planning.search.variants import LEAST_ROUNDS, drifts_despite_dispatch, prefers_averaging
from moe_fragment.planning.simulator import predict
from moe_fragment.prose import join_names
from moe_fragment.schema import ConfigError
from moe_fragment.settings.spelling import standard_value
from moe_fragment.settings.sync import SyncConfig

_NEGLIGIBLE_USD = 1.0
"""A plan is also nearly as good as another if it adds at most `NEGLIGIBLE_S` and this much for traffic."""
_MIN_OUTER_STEPS = 20
"""A sync interval above the shortest must leave this many outer steps."""
_AVERAGING: Final = "local_sgd"
_MAX_DOUBLINGS = 6


class NoPlanError(ConfigError):
    """No configuration fits the fleet's memory."""


@dataclass(frozen=True)
class Recommendation:
    """The plans for a whole fleet, and the alternative of using only one cluster."""

    rows: tuple[PlanRow, ...]
    """Plans that use every rank, in order of preference."""
    alone: PlanRow | None
    """The fastest plan for one of several clusters, if any fits."""


@dataclass(frozen=True, kw_only=True)
class Scope:
    """The plans that a recommendation considers."""

    object_store: bool = False
    """Whether the clusters communicate only through a bucket, which requires local steps."""
    fixed_steps: bool = False
    """Whether a larger batch keeps the job's number of steps instead of its number of tokens."""
    pipelines: bool = True
    """Whether the model may be split into stages, inside or across clusters."""
    survives_cluster_loss: bool = False
    """Whether to rule out a pipeline across clusters, which stops if any cluster is lost."""
    placements: Literal["all", "common", "replicated", "dispatch", "pipeline"] = "all"
    """`common` omits weight fetching and partly replicated experts, and `replicated` keeps the whole model on every
    cluster. `dispatch` pins all experts, and sends the tokens to them. `pipeline` divides the layers instead."""
    sync: SyncConfig | None = None
    """The user's sync settings, around which everything else is planned. They rule out a pipeline across clusters."""


def recommend(
    job: Job, fleet: Fleet, *, object_store: bool = False, fixed_steps: bool = False, pipelines: bool = True
) -> Recommendation:
    """Return the preferred plans. Their batch sizes may exceed the job's, so that every rank has data.

    If `job.expert_quantization` is None, the plans' own jobs have quantized experts where nothing else fits, or
    where that is clearly faster than offloading the optimizer. The options are those of `Scope`.

    Raises:
        NoPlanError: nothing fits in memory.
    """
    scope = Scope(object_store=object_store, fixed_steps=fixed_steps, pipelines=pipelines)
    variants = jobs_to_try(job)
    found = []
    for variant in variants:
        if rows := rank_plans(variant, fleet, scope):
            found.append((variant, rows))
            if not rows[0].candidate.offload:
                break
    if not found:
        raise NoPlanError(describe_failure(variants[-1], fleet, scope))
    variant, rows = min(found, key=lambda pair: burden(pair[1][0]))
    return Recommendation(rows, best_single_cluster(variant, fleet, scope))


def rank_plans(job: Job, fleet: Fleet, scope: Scope) -> tuple[PlanRow, ...]:
    """Return the plans that use every rank and fit in memory, in order of preference. They keep the job's experts."""
    search = _search(job, fleet, scope, offload=None)
    rows = [_adjust(row, job, scope) for row in search.rows()]
    rows = sorted((row for row in rows if not row.too_full and not row.obstacles), key=burden)
    if not rows:
        return ()
    preferred, *others = sorted(rows, key=lambda row: _tier(row, rows[0]))
    return _prefer_measured_interval(preferred) if scope.sync is None else preferred, *others


def best_single_cluster(job: Job, fleet: Fleet, scope: Scope) -> PlanRow | None:
    """Return the fastest plan for one of several clusters, if any fits."""
    if len(fleet.sites) == 1:
        return None
    scope = replace(scope, object_store=False, sync=None)
    rows = [row for index in range(len(fleet.sites)) for row in rank_plans(job, fleet.only((index,)), scope)]
    return min(rows, key=burden, default=None)


def describe_failure(job: Job, fleet: Fleet, scope: Scope) -> str:
    """Say by how much a job without any plan misses the fleet's memory."""
    search = _search(job, fleet, scope, offload=None)
    if scope.sync is None or not rank_plans(job, fleet, replace(scope, sync=None)):
        return no_plan_message(job, fleet, search)
    return (
        f"no placement of the experts that the overrides of `sync` allow fits in memory (sync.strategy: "
        f"{standard_value('sync.strategy', scope.sync.strategy)}). Without these overrides, the model fits"
    )


def describe_missing_hardware(
    job: Job, fleet: Fleet, *, object_store: bool = False, pipelines: bool = True
) -> str:
    """Say how many ranks each cluster needs for a job that does not fit `fleet`, and whether quantization saves any."""
    scope = Scope(object_store=object_store, pipelines=pipelines)
    needed = _smallest_fleet(job, fleet, scope, least_doublings=1)
    choices = [needed] if needed else []
    if variants := smaller_variants(job):
        was_tried = job.expert_quantization is None
        fewer = _smallest_fleet(variants[-1], fleet, scope, least_doublings=int(was_tried))
        if fewer and fewer != needed:
            choices.append(f"{fewer} with model.expert_quantization={variants[-1].expert_quantization}")
    if not choices:
        return "More ranks do not help: it needs accelerators with more memory"
    return f"It fits on {', or on '.join(choices)}"


def _smallest_fleet(job: Job, fleet: Fleet, scope: Scope, *, least_doublings: int) -> str:
    """Double the ranks of every cluster until `job` fits. Describe that fleet, or return an empty string."""
    for doublings in range(least_doublings, _MAX_DOUBLINGS + 1):
        sites = tuple(replace(site, ranks=site.ranks * 2**doublings) for site in fleet.sites)
        larger = replace(fleet, sites=sites)
        if fits_fleet(job, larger, object_store=scope.object_store, pipelines=scope.pipelines):
            return join_names(f"{site.ranks} x {site.accelerator} in {site.name}" for site in sites)
    return ""


def fits_fleet(job: Job, fleet: Fleet, *, object_store: bool = False, pipelines: bool = True) -> bool:
    """Return whether any configuration that `recommend` considers fits `job` as it is, without offloading."""
    search = _search(job, fleet, Scope(object_store=object_store, pipelines=pipelines), offload=False)
    if any(search.layouts.best(fleet, start) for start in search.placements(fleet)):
        return True
    return len(fleet.sites) > 1 and any(search.pipelines(fleet))


def is_exact(candidate: Candidate) -> bool:
    """Return whether a configuration computes the gradients of single-process training, up to rounding."""
    is_lossy = quantizes_gradients(candidate) or candidate.uses_replicas or candidate.masked_steps
    return candidate.mode.all_reduces_gradients and not is_lossy


def _search(job: Job, fleet: Fleet, scope: Scope, *, offload: bool | None) -> Search:
    steps = job.steps
    wants_momentum = not prefers_averaging(job)

    def is_allowed(candidate: Candidate) -> bool:
        if len(candidate.batches) == 1:
            return len(fleet.sites) == 1
        if len(candidate.batches) < len(fleet.sites) or candidate.masked_steps:
            return False
        if candidate.mode.splits_layers and (scope.survives_cluster_loss or not scope.pipelines):
            return False
        if not _has_placement(candidate, scope):
            return False
        if scope.object_store and not allows(candidate, object_store=True):
            return False
        if scope.sync is not None and candidate.mode.splits_layers:
            return False
        if candidate.mode.all_reduces_gradients:
            return candidate.codec != "bf16" or job.dtype == "bf16"
        if scope.sync is not None:
            return True
        if drifts_despite_dispatch(candidate):
            return False
        longest_interval = max(min(EVERY), steps / _MIN_OUTER_STEPS)
        is_suitable = candidate.mode.has_outer_steps and candidate.has_outer_momentum == wants_momentum
        return is_suitable and candidate.every <= longest_interval

    if scope.object_store and steps < LEAST_ROUNDS * min(EVERY):
        # The search would find no strategy for so short a run. `_adjust` shortens the sync interval instead.
        job = job.model_copy(update={"tokens": float(LEAST_ROUNDS * min(EVERY) * job.tokens_per_step)})
    layouts = Layouts(
        job, offload=offload, recompute_zero3=True, assume_host_memory=True, pipelines=scope.pipelines
    )
    return Search(job, fleet, "fastest", is_allowed, layouts=layouts, sync=scope.sync)


def _has_placement(candidate: Candidate, scope: Scope) -> bool:
    if scope.placements == "replicated":
        return candidate.replicates_model
    if scope.placements == "pipeline":
        return candidate.mode.splits_layers
    if scope.placements == "dispatch":
        return candidate.sends_tokens and not candidate.replicated
    if scope.placements == "common" and any(candidate.pinned):
        return not candidate.replicated and not candidate.mode.gathers_weights
    return True


def _adjust(row: PlanRow, job: Job, scope: Scope) -> PlanRow:
    """Give every rank data in every micro-batch, and adapt the sync interval to the resulting number of steps."""
    candidate = row.candidate
    if candidate.mode.splits_layers:
        slots = candidate.micro_batches * max(stage_ranks(site, candidate) for site in row.fleet.sites)
        missing = max(0, slots - candidate.sequences)
        candidate = replace(candidate, batches=(candidate.batches[0] + missing, *candidate.batches[1:]))
    else:
        candidate = replace(candidate, batches=tuple(max(1, batch) for batch in candidate.batches))
        candidate = replace(candidate, batches=padded_batches(row.fleet, candidate))
    tokens = job.tokens
    if scope.fixed_steps and tokens is not None:
        tokens = tokens * candidate.sequences / job.batch
    job = job.model_copy(update={"batch": candidate.sequences, "tokens": tokens})
    if job.tokens is not None and scope.sync is None:
        longest_interval = max(1, int(job.steps / LEAST_ROUNDS))
        if candidate.every > longest_interval:
            candidate = replace(
                candidate, strategy=_AVERAGING, every=longest_interval, fragments=1, overlap=0
            )
    prediction = row.prediction if candidate == row.candidate else predict(job, row.fleet, candidate)
    return make_row(job, row.fleet, candidate, prediction)


def _prefer_measured_interval(row: PlanRow) -> PlanRow:
    """Shorten a fine-tune's sync interval to the longest one with a measured loss, if that is nearly as good."""
    if row.candidate.every <= MEASURED_EVERY or not is_fine_tuning(row.job):
        return row
    candidate = replace(row.candidate, every=MEASURED_EVERY)
    measured = make_row(row.job, row.fleet, candidate, predict(row.job, row.fleet, candidate))
    return measured if _is_nearly_as_good(measured, row) else row


def _is_nearly_as_good(row: PlanRow, best: PlanRow) -> bool:
    if burden(row) <= NEARLY_AS_FAST * burden(best):
        return True
    if row.job.tokens is None:
        return False
    row_s = row.job.tokens / row.useful_tokens_per_s
    best_s = row.job.tokens / best.useful_tokens_per_s
    extra_usd = (row_s * row.traffic_usd_per_hour - best_s * best.traffic_usd_per_hour) / 3600
    return row_s - best_s <= NEGLIGIBLE_S and extra_usd <= _NEGLIGIBLE_USD


def _tier(row: PlanRow, best: PlanRow) -> tuple[int, float]:
    """Rank the plans that are nearly as good as the one with the least burden by their quality; lower is better.

    Exact plans lead, and among them a pipeline is last, because any failure stops it. Next are quantized gradients, and
    then local steps that train every expert on all clusters' tokens.
    """
    candidate = row.candidate
    if not _is_nearly_as_good(row, best) or candidate.uses_replicas:
        return 4, 0.0
    if is_exact(candidate):
        return 1 if candidate.mode.splits_layers else 0, 0.0
    return 3 if candidate.has_local_steps else 2, row.penalty.relative if is_fine_tuning(row.job) else 0.0
