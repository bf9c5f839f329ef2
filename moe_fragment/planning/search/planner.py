"""The planner's entry point: validates a job and a fleet, runs the search and returns ranked plans."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal, get_args

from moe_fragment.planning.candidate import Candidate
from moe_fragment.planning.candidate_rules import allows, allows_exchange
from moe_fragment.planning.cost_model.activations import ITEM_BYTES
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.mode import PlannedStrategy
from moe_fragment.planning.search.advice import advice
from moe_fragment.planning.search.layouts import Layouts, fullness
from moe_fragment.planning.search.quantization import describe_quantization, jobs_to_try, quantization_hint
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.search import Search
from moe_fragment.planning.search.variants import drifts_despite_dispatch, unsupported_dtypes
from moe_fragment.schema import FieldError
from moe_fragment.settings.activation_checkpointing import Level
from moe_fragment.settings.sections import NO_OUTPUTS, ExchangeMode
from moe_fragment.units import format_rate

PlanObjective = Literal["fastest", "cheapest"]


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The result of a search: ranked training configurations with advice."""

    job: Job
    fleet: Fleet
    objective: PlanObjective
    rows: tuple[PlanRow, ...]
    """Configurations from best to worst. Those that mask a pretrained model or exceed memory come last."""
    advice: tuple[str, ...]
    """Recommendations, such as whether to dispatch tokens across clusters and which clusters to exclude."""
    notes: tuple[str, ...]
    """The origin of each hardware figure that the plan uses."""

    @property
    def best(self) -> PlanRow:
        """The top-ranked configuration."""
        return self.rows[0]

    @property
    def choices(self) -> tuple[PlanRow, ...]:
        """The best configuration that fits in memory for each simulated subset of clusters."""
        best: dict[tuple[str, ...], PlanRow] = {}
        for row in self.rows:
            if not row.too_full:
                best.setdefault(row.clusters, row)
        return tuple(best.values())

    @property
    def best_launchable(self) -> PlanRow | None:
        """The best configuration that `launch` can run within the budget and deadline, or None."""
        feasible = (row for row in self.rows if not row.obstacles and not row.too_full and row.excess == 1)
        return next((row for row in feasible if self.best.masks_pretrained or not row.masks_pretrained), None)

    @property
    def launch_warnings(self) -> tuple[str, ...]:
        """Warnings about configurations that the planner can simulate but `moe-fragment launch` cannot run.

        The tuple holds one message that names the unsupported accelerators, dtypes or pipeline splits. It is empty if
        all ranked configurations can run.
        """
        unsupported = " or ".join(dict.fromkeys(name for row in self.rows for name in row.obstacles))
        warning = f"Plans with {unsupported} are predictions only: launch cannot run them"
        return (warning,) if unsupported else ()

    # Released names.
    launched = best_launchable
    unlaunched = launch_warnings


def plan(
    job: Job,
    fleet: Fleet,
    *,
    notes: Sequence[str] = (),
    left_out: Mapping[str, str] = MappingProxyType({}),
    objective: PlanObjective = "fastest",
    strategies: Sequence[PlannedStrategy] = (),
    exchange: Sequence[ExchangeMode] = (),
    launchable: bool = False,
    together: bool = False,
    recompute: Level | None = None,
    offload: bool | None = None,
    object_store: bool = False,
    failover: bool = False,
    survives_cluster_loss: bool = False,
    progress: Callable[[str, float], None] = lambda part, done: None,
) -> Plan:
    """Search for configurations that train `job` on `fleet` or a subset of it, and rank them.

    Plans are ranked by tokens per second or per dollar, allowing for time lost to interruptions. A plan's score is
    reduced if it needs more tokens than synchronous training to reach the same loss. Plans within the job's budget and
    deadline come first.

    If `job.expert_quantization` is None and nothing fits without masking pretrained experts, frozen experts are
    quantized with the least rounding that fits. `Plan.job` holds the choice.

    Args:
        notes: messages that say where the hardware figures came from. They are copied to the result.
        left_out: clusters already excluded from `fleet`, each with a reason to show to the user.
        objective: `fastest`, or `cheapest`, which needs a price for every cluster.
        strategies: sync strategies to consider. Default: all, but no local steps where tokens are dispatched.
        exchange: the modes to consider for using another cluster's experts, such as sending tokens to them. Default:
            all.
        launchable: plan only for accelerators that the `launch` command supports. An unsupported dtype is then an
            error.
        together: consider only plans that use every cluster.
        recompute: the level of activation checkpointing, as in a recipe. None takes the fastest that fits.
        offload: whether to offload the optimizer. With None, offloading is considered if host memory sizes are known,
            or if no other plan fits in memory.
        object_store: consider only plans that can communicate through a bucket. `fleet` must include its delays.
        failover: consider only plans that support `fabric.failover_after`.
        survives_cluster_loss: rank a pipeline across clusters, which stops if any is lost, after other usable plans.
        progress: called with the name of the current phase and its completed fraction.

    Raises:
        FieldError: an input is invalid, or no allowed configuration fits in memory.
    """
    check(job, fleet, objective)
    if "outputs" in {*map(str, exchange)}:
        raise FieldError("exchange", NO_OUTPUTS)
    if launchable:
        if formats := unsupported_dtypes(job):
            raise FieldError("dtype", f"`moe-fragment launch` cannot train in {formats[0]}; use bf16 or fp32")
        fleet, unused = _launchable_fleet(fleet, together=together)
        left_out = {**left_out, **unused}

    def allowed(candidate: Candidate) -> bool:
        crosses = len(candidate.batches) > 1
        return not (
            (crosses and strategies and candidate.strategy not in strategies)
            or (not strategies and drifts_despite_dispatch(candidate))
            or (crosses and exchange and candidate.exchange not in exchange)
            or (
                crosses
                and (object_store or failover)
                and not allows(candidate, object_store=object_store, failover=failover)
            )
            or (together and len(candidate.batches) < len(fleet.sites))
        )

    def run_search(variant: Job) -> list[PlanRow]:
        for offloaded in (None, True) if offload is None else (offload,):
            layouts = Layouts(variant, recompute=recompute, offload=offloaded)
            search = Search(variant, fleet, objective, allowed, progress, layouts)
            if rows := search.rows():
                return rows
        raise FieldError("model", no_plan_message(variant, fleet, search))

    modes = exchange or get_args(ExchangeMode)
    variants = [
        variant for variant in jobs_to_try(job) if any(allows_exchange(variant, mode) for mode in modes)
    ]
    if not variants:
        raise FieldError(
            "exchange", f"`{modes[0]}` cannot be used with model.expert_quantization; allow another mode"
        )
    chosen, rows = _choose_quantization(variants, run_search)
    if survives_cluster_loss:
        rows.sort(key=lambda row: (row.feasibility, row.candidate.mode.splits_layers))
    return Plan(
        job=chosen,
        fleet=fleet,
        objective=objective,
        rows=tuple(rows),
        advice=(
            *advice(chosen, fleet, rows, objective),
            *_quantization_advice(job, chosen),
            *(f"Leave out {name}: {reason}" for name, reason in left_out.items()),
        ),
        notes=(*notes, *_subset_bandwidth_notes(fleet, rows[0])),
    )


def _choose_quantization(
    variants: Sequence[Job], run_search: Callable[[Job], list[PlanRow]]
) -> tuple[Job, list[PlanRow]]:
    """Return the first of a job's `variants` that has a usable plan, and its plans.

    Masking harms a pretrained model more than rounding, so plans that mask are the last resort.
    """
    last_resort = None
    errors = []
    for variant in variants:
        try:
            rows = run_search(variant)
        except FieldError as error:
            errors.append(error)
            continue
        if not rows[0].masks_pretrained and not rows[0].too_full:
            return variant, rows
        last_resort = last_resort or (variant, rows)
    if last_resort is None:
        raise errors[-1]
    return last_resort


def _quantization_advice(job: Job, chosen: Job) -> Iterator[str]:
    if chosen.expert_quantization != job.expert_quantization:
        yield (
            f"Set model.expert_quantization: {chosen.expert_quantization}; no larger format fits, so in these "
            f"plans {describe_quantization(chosen)}"
        )


def _launchable_fleet(fleet: Fleet, *, together: bool) -> tuple[Fleet, dict[str, str]]:
    """Exclude the clusters whose accelerators `moe-fragment launch` does not support.

    Returns the remaining fleet, and a dict that maps each excluded cluster's name to the reason. Raises `FieldError` if
    no cluster remains. `together` means that all clusters must be used, so any exclusion raises that error.
    """
    unused = {
        site.name: f"launch cannot use {site.accelerator}" for site in fleet.sites if not site.is_launched
    }
    if unused and (together or len(unused) == len(fleet.sites)):
        name, reason = next(iter(unused.items()))
        raise FieldError(f"clusters.{name}.accelerator", f"{reason}; use NVIDIA or AMD GPUs")
    used = tuple(index for index, site in enumerate(fleet.sites) if site.is_launched)
    return (fleet.only(used) if unused else fleet), unused


def _subset_bandwidth_notes(fleet: Fleet, best: PlanRow) -> Iterator[str]:
    """Yield a note for each link that is faster because the best plan leaves out a small cluster.

    Each rail needs a gateway in every cluster, so the smallest cluster limits the number of rails. Without that
    cluster, the others can use more rails in parallel and get more bandwidth.
    """
    names = [site.name for site in fleet.sites]
    for (i, j), path in best.fleet.paths.items():
        source = best.clusters[i]
        target = best.clusters[j]
        if path != fleet.paths[names.index(source), names.index(target)]:
            yield (
                f"{source} to {target} without the excluded clusters: {format_rate(path.bytes_per_s)} "
                f"({path.source})"
            )


def check(job: Job, fleet: Fleet, objective: str) -> None:
    """Validate the planner's inputs, raising a `FieldError` that names the invalid cluster, link or field."""
    if objective not in get_args(PlanObjective):
        raise FieldError("objective", f"expected {' or '.join(get_args(PlanObjective))}, got {objective!r}")
    if not fleet.sites:
        raise FieldError("clusters", "expected at least 1 cluster, got 0")
    for site in fleet.sites:
        rates = (f"{tier}_bytes_per_s" for tier in ("memory", "node", "local", "egress"))
        for field in ("ranks", "flops", "memory_bytes", *rates):
            _require_positive(f"clusters.{site.name}.{field}", getattr(site, field))
        if site.step_s_per_token is not None:
            _require_positive(f"clusters.{site.name}.step_s_per_token", site.step_s_per_token)
        for field in ("usd_per_hour", "interruptions_per_hour", "recovery_s", "local_one_way_s"):
            _require_non_negative(f"clusters.{site.name}.{field}", getattr(site, field))
        if site.usd_per_hour is None and (objective == "cheapest" or job.budget_usd is not None):
            raise FieldError(
                f"clusters.{site.name}.usd_per_hour", "required to plan within a budget or by cost"
            )
    for (i, j), path in fleet.paths.items():
        where = f"links.{fleet.sites[i].name}-{fleet.sites[j].name}"
        _require_positive(f"{where}.bytes_per_s", path.bytes_per_s)
        for field in ("one_way_s", "jitter_s", "message_s", "usd_per_gb"):
            _require_non_negative(f"{where}.{field}", getattr(path, field))
    if job.batch < len(fleet.sites):
        raise FieldError(
            "batch",
            f"expected at least one sequence per cluster ({len(fleet.sites)} in total), got {job.batch}",
        )


def _require_positive(field: str, value: float) -> None:
    if not value > 0:
        raise FieldError(field, f"expected more than 0, got {value}")


def _require_non_negative(field: str, value: float | None) -> None:
    if value is not None and not 0 <= value < math.inf:
        raise FieldError(field, f"expected a finite non-negative number, got {value}")


def no_plan_message(job: Job, fleet: Fleet, search: Search) -> str:
    """Build the error message for a search that found no feasible plan."""
    starts = list(search.placements(fleet))
    if not starts:
        return "the requested strategies and exchange modes are incompatible; allow others"
    nearest = min((search.layouts.smallest(fleet, start) for start in starts), key=fullness)
    used, fullest = max(nearest, key=lambda usage: fullness([usage]))
    problem = f"{count(job.model).total / 1e9:.4g} billion parameters do not fit"
    if job.expert_format is not None:
        problem += f", even with model.expert_quantization={job.expert_quantization}"
    outsized_bytes = count(job.model).outsized_weight * ITEM_BYTES[job.dtype]
    if outsized_bytes > USABLE_SHARE * fullest.memory_bytes:
        return (
            f"{problem}: a single weight takes {outsized_bytes / 1e9:.4g} GB, and a rank must hold it whole, even "
            f"under ZeRO-3. A rank of {fullest.name} has {fullest.memory_bytes / 1e9:.4g} GB (10% is reserved)"
        )
    fits_device = used.total <= USABLE_SHARE * fullest.memory_bytes
    for memory, site in nearest:
        if fits_device and memory.host > (site.host_memory_bytes or math.inf):
            needs = f"a rank of {site.name} needs {memory.host / 1e9:.4g} GB of host memory"
            return f"{problem}: {needs}; raise host_memory or add ranks"
    message = (
        f"{problem}: at best a rank of {fullest.name} needs {used.total / 1e9:.4g} GB of its "
        f"{fullest.memory_bytes / 1e9:.4g} GB (10% is reserved); add ranks or memory, or shrink the model or sequences"
    )
    hint = quantization_hint(job)
    return f"{message}. {hint}" if hint else message
