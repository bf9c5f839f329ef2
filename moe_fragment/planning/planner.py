"""Plan a training run: ranked ways to train a job on a fleet, and what to tell the person who asked."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Literal, get_args

from moe_fragment.planning.candidate import Candidate, PlannedStrategy
from moe_fragment.planning.cost_model.memory import USABLE_SHARE
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.advice import advice
from moe_fragment.planning.search.layouts import Layouts
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.search.search import Search
from moe_fragment.planning.search.variants import unsupported_dtypes
from moe_fragment.schema import FieldError
from moe_fragment.settings.sections import NO_OUTPUTS, ExchangeMode
from moe_fragment.units import format_rate

PlanObjective = Literal["fastest", "cheapest"]


@dataclass(frozen=True, kw_only=True)
class Plan:
    """What came of a search."""

    job: Job
    fleet: Fleet
    objective: PlanObjective
    rows: tuple[PlanRow, ...]
    """Ways to train, the best first; those that do not fit the memory last."""
    advice: tuple[str, ...]
    """Sentences: whether tokens should travel, who is left out, what a failure costs."""
    notes: tuple[str, ...]
    """Where the figures of the fleet are from."""

    @property
    def best(self) -> PlanRow:
        """The first row."""
        return self.rows[0]

    @property
    def choices(self) -> tuple[PlanRow, ...]:
        """The best row on each choice of clusters that was simulated and has enough memory."""
        best: dict[tuple[str, ...], PlanRow] = {}
        for row in self.rows:
            if not row.too_full:
                best.setdefault(row.clusters, row)
        return tuple(best.values())

    @property
    def launched(self) -> PlanRow | None:
        """The first row that `launch` can run, within budget and deadline; None if there is none."""
        able = (row for row in self.rows if not row.obstacles and not row.too_full and row.excess == 1)
        return next(able, None)

    @property
    def unlaunched(self) -> tuple[str, ...]:
        """A sentence if the question has accelerators or a number format that `launch` does not train with."""
        what = dict.fromkeys(each for row in self.rows for each in row.obstacles)
        return (
            (f"Plans with {' or '.join(what)} are predictions only: launch does not train so",)
            if what
            else ()
        )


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
    recompute: bool | None = None,
    offload: bool | None = None,
    progress: Callable[[str, float], None] = lambda part, done: None,
) -> Plan:
    """Search for ways to train ``job`` on ``fleet`` or a part of it, ranked.

    Ranked by tokens per second (or per dollar) after interruptions, divided by what the loss penalty costs in tokens.
    Rows within the job's budget and deadline come first.

    Args:
        job: model, batch, number format, limits.
        fleet: one cluster or more, as `sites.fleet_of` makes it.
        notes: of `fleet_of`, kept in the plan.
        left_out: clusters that are not in the fleet because they cannot take part, and why; told in the advice.
        objective: ``fastest`` to a number of tokens, or ``cheapest``; the latter needs the rent of all clusters.
        strategies: only these; none for all.
        exchange: only these exchange modes; none for all.
        launchable: leave out clusters whose accelerators `launch` cannot use, and refuse such number formats.
        together: only plans that use every cluster.
        recompute: whether layers are recomputed in backward; None lets the search choose.
        offload: whether the optimizer is in host memory; None lets the search choose where clusters say how much
            they have, and wherever nothing else fits.
        progress: called with what is being done, and how much of it is.

    Raises:
        FieldError: nonsense (no cluster, rates that are not above zero, negative prices, NaN), or nothing that is
            asked for fits the fleet; names what to change.
    """
    check(job, fleet, objective)
    if "outputs" in {*map(str, exchange)}:
        raise FieldError("exchange", NO_OUTPUTS)
    if launchable:
        if formats := unsupported_dtypes(job):
            raise FieldError("dtype", f"expected bf16 or fp32, in which launch trains, got {formats[0]}")
        fleet, unused = _launchable_fleet(fleet, together=together)
        left_out = {**left_out, **unused}

    def allowed(candidate: Candidate) -> bool:
        crosses = len(candidate.batches) > 1
        return not (
            (crosses and strategies and candidate.strategy not in strategies)
            or (crosses and exchange and candidate.exchange not in exchange)
            or (together and len(candidate.batches) < len(fleet.sites))
        )

    for offloaded in (None, True) if offload is None else (offload,):
        layouts = Layouts(job, recompute=recompute, offload=offloaded)
        search = Search(job, fleet, objective, allowed, progress, layouts)
        if rows := search.rows():
            break
    else:
        raise FieldError("model", _no_plan_message(job, fleet, search))
    return Plan(
        job=job,
        fleet=fleet,
        objective=objective,
        rows=tuple(rows),
        advice=(
            *advice(job, fleet, rows, objective),
            *(f"Leave out {name}: {reason}" for name, reason in left_out.items()),
        ),
        notes=(*notes, *_subset_bandwidth_notes(fleet, rows[0])),
    )


def _launchable_fleet(fleet: Fleet, *, together: bool) -> tuple[Fleet, dict[str, str]]:
    """The clusters whose accelerators `launch` can use, and why the others are left out.

    Raises:
        FieldError: there are none, or all are to take part.
    """
    unused = {
        site.name: f"launch cannot use {site.accelerator}" for site in fleet.sites if not site.is_launched
    }
    if unused and (together or len(unused) == len(fleet.sites)):
        name, why = next(iter(unused.items()))
        raise FieldError(f"clusters.{name}.accelerator", why)
    used = tuple(at for at, site in enumerate(fleet.sites) if site.is_launched)
    return (fleet.only(used) if unused else fleet), unused


def _subset_bandwidth_notes(fleet: Fleet, best: PlanRow) -> Iterator[str]:
    """Rates of the best row where a small cluster that it leaves out would have limited them."""
    names = [site.name for site in fleet.sites]
    for (i, j), path in best.fleet.paths.items():
        source, target = best.clusters[i], best.clusters[j]
        if path != fleet.paths[names.index(source), names.index(target)]:
            yield (
                f"{source} to {target} without the clusters that are left out: {format_rate(path.bytes_per_s)} "
                f"({path.source})"
            )


def check(job: Job, fleet: Fleet, objective: str) -> None:
    """Refuse what makes no sense.

    Raises:
        FieldError: names the cluster or link, and what was expected.
    """
    if objective not in get_args(PlanObjective):
        raise FieldError("objective", f"expected {' or '.join(get_args(PlanObjective))}, got {objective!r}")
    if not fleet.sites:
        raise FieldError("clusters", "expected at least 1, got 0")
    for site in fleet.sites:
        for field in (
            "ranks",
            "flops",
            "memory_bytes",
            "memory_bytes_per_s",
            "node_bytes_per_s",
            "local_bytes_per_s",
        ):
            _require_positive(f"clusters.{site.name}.{field}", getattr(site, field))
        _require_positive(f"clusters.{site.name}.egress_bytes_per_s", site.egress_bytes_per_s)
        if site.step_s_per_token is not None:
            _require_positive(f"clusters.{site.name}.step_s_per_token", site.step_s_per_token)
        for field in ("usd_per_hour", "interruptions_per_hour", "recovery_s", "local_one_way_s"):
            _require_non_negative(f"clusters.{site.name}.{field}", getattr(site, field))
        if objective == "cheapest" and site.usd_per_hour is None:
            raise FieldError(f"clusters.{site.name}.usd_per_hour", "required to plan for the cheapest")
        if job.budget_usd is not None and site.usd_per_hour is None:
            raise FieldError(f"clusters.{site.name}.usd_per_hour", "required to plan within a budget")
    for (i, j), path in fleet.paths.items():
        where = f"links.{fleet.sites[i].name}-{fleet.sites[j].name}"
        _require_positive(f"{where}.bytes_per_s", path.bytes_per_s)
        for field in ("one_way_s", "jitter_s", "message_s", "usd_per_gb"):
            _require_non_negative(f"{where}.{field}", getattr(path, field))
    if job.batch < len(fleet.sites):
        raise FieldError(
            "batch", f"expected at least a sequence for each of {len(fleet.sites)} clusters, got {job.batch}"
        )


def _require_positive(field: str, value: float) -> None:
    if not value > 0:
        raise FieldError(field, f"expected more than 0, got {value}")


def _require_non_negative(field: str, value: float | None) -> None:
    if value is not None and not 0 <= value < math.inf:
        raise FieldError(field, f"expected a number from 0, got {value}")


def _no_plan_message(job: Job, fleet: Fleet, search: Search) -> str:
    """The sentence for a fleet that cannot hold the model."""
    starts = list(search.placements(fleet))
    if not starts:
        return "nothing that was asked for composes: other strategies or exchange modes"
    nearest = min(
        (search.layouts.smallest(fleet, start) for start in starts),
        key=lambda found: max(
            one.memory.total / site.memory_bytes for one, site in zip(found[1], fleet.sites, strict=True)
        ),
    )
    worst = max(
        range(len(fleet.sites)), key=lambda i: nearest[1][i].memory.total / fleet.sites[i].memory_bytes
    )
    needs, has = nearest[1][worst].memory.total, fleet.sites[worst].memory_bytes
    for one, site in zip(nearest[1], fleet.sites, strict=True):
        if needs <= USABLE_SHARE * has and one.memory.host > (site.host_memory_bytes or math.inf):
            return (
                f"{count(job.model).total / 1e9:.4g} billion parameters do not fit: a rank of {site.name} needs "
                f"{one.memory.host / 1e9:.4g} GB of host memory; expected more host_memory, or more ranks"
            )
    return (
        f"{count(job.model).total / 1e9:.4g} billion parameters do not fit: at best a rank of "
        f"{fleet.sites[worst].name} needs {needs / 1e9:.4g} GB of its {has / 1e9:.4g} GB (a tenth of which stays "
        f"free); expected more ranks, more memory, a smaller model or shorter sequences"
    )
