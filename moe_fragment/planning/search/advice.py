"""What a plan says in sentences: a word of why per row, and the questions behind the table answered."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from moe_fragment.planning.cost_model.availability import needs_all_clusters
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.units import format_duration, format_rate, format_size

_WAITS = {
    "exchange": "for experts elsewhere",
    "sync": "for the sync of the trunk",
    "meeting": "for other clusters to be done",
    "local": "for its own cluster's ranks",
}
_RATES = {
    "measured": "this package's own, as it was measured",
    "peer": "that of well-tuned peers (Megatron, OLMo-core), not this package's, which is likely slower; "
    "`moe-fragment profile` measures it",
    "flat": "one share of the peak for every model, not this package's own; `moe-fragment profile` measures it",
}
MIN_REPORTED_SHARE = 0.03
"""Shares of a step below it are not told."""
CHEAPER = 0.95
"""A plan is told as cheaper below that part of the price."""


def summarize(row: PlanRow) -> str:
    """One sentence on a row."""
    if row.too_full:
        return f"does not fit: {', '.join(_memory_shortfalls(row))}"
    parts = [f"computes {row.prediction.compute_utilisation:.0%} of the time"]
    waits = sorted(row.prediction.terms.items(), key=lambda term: -term[1])
    parts += [
        f"waits {seconds / row.prediction.step_s:.0%} {wait_label(row, what)}"
        for what, seconds in waits
        if seconds > MIN_REPORTED_SHARE * row.prediction.step_s
    ]
    if row.candidate.offload:
        host = max(used.host or used.offloaded for used in row.prediction.memory)
        rest = (
            1
            - row.prediction.compute_utilisation
            - sum(row.prediction.terms.values()) / row.prediction.step_s
        )
        parts.append(
            f"the offloaded optimizer takes {rest:.0%}, and {format_size(host)} of host memory per rank"
        )
    if row.excess > 1:
        parts.append(f"over the limit: {_time_and_cost(row)}")
    if row.penalty.relative > 0:
        parts.append(f"loss {row.penalty.relative:.1%} higher")
    parts += [f"{what}, at a cost in loss that nobody has published" for what in row.penalty.unknown]
    return "; ".join(parts)


def wait_label(row: PlanRow, what: str) -> str:
    """What the clusters of a row wait for, in words."""
    if what == "exchange" and row.candidate.strategy == "pipeline":
        return "for activations of other clusters and stages"
    return _WAITS[what]


def format_usd(dollars: float) -> str:
    """Whole dollars, from ten on."""
    return f"{dollars:,.0f}" if dollars >= 10 else f"{dollars:.2g}"


def _format_ratio(number: float) -> str:
    return f"{number:.3g}" if number < 1000 else f"{number:,.0f}"


def _memory_shortfalls(row: PlanRow) -> Iterator[str]:
    for site, used in zip(row.fleet.sites, row.prediction.memory, strict=True):
        if site.name not in row.too_full:
            continue
        if site.host_memory_bytes is not None and used.host > site.host_memory_bytes:
            yield (
                f"{site.name} needs {format_size(used.host)} per rank of host memory and has "
                f"{format_size(site.host_memory_bytes)}"
            )
        else:
            yield f"{site.name} needs {format_size(used.total)} per rank and has {format_size(site.memory_bytes)}"


def advice(job: Job, fleet: Fleet, rows: Sequence[PlanRow], objective: str) -> tuple[str, ...]:
    """Sentences on the plan as a whole.

    Args:
        job: what is trained.
        fleet: all clusters there are.
        rows: of the plan, the best first.
        objective: ``fastest`` or ``cheapest``.
    """
    best = rows[0]
    return (
        *_limits(job, best),
        *_dispatch(best, rows),
        *_left_out(fleet, best, rows, objective),
        *_speedup(best, rows),
        *_failures(best),
        *_target(job, best, rows, objective),
        *_batch(best),
        *_recomputation(best),
        *_rates(best),
    )


def _time_and_cost(row: PlanRow) -> str:
    """Time and dollars to the job's useful tokens."""
    seconds, price = (row.job.tokens or 0.0) / row.useful_tokens_per_s, row.usd_per_hour
    return format_duration(seconds) + (
        "" if price is None else f" and {format_usd(seconds / 3600 * price)} USD"
    )


def _limits(job: Job, best: PlanRow) -> Iterator[str]:
    limits = " and ".join(
        [
            *([format_duration(job.deadline_s)] if job.deadline_s else []),
            *([f"{format_usd(job.budget_usd)} USD"] if job.budget_usd else []),
        ]
    )
    if not limits or job.tokens is None:
        return
    if best.excess == 1:
        yield f"Within {limits}: {job.tokens:.3g} useful tokens take {_time_and_cost(best)}"
    else:
        yield (
            f"No plan stays within {limits}: the nearest takes {_time_and_cost(best)} for {job.tokens:.3g} useful tokens, "
            f"and reaches {job.tokens / best.excess:.3g} within them"
        )


def _batch(best: PlanRow) -> Iterator[str]:
    batch, full = best.candidate.sequences, best.full_batch
    if full > (1 + MIN_REPORTED_SHARE) * batch:
        crosses = best.candidate.exchange == "tokens" and len(best.clusters) > 1
        yield (
            f"A batch of {full:,} computes as long as one of {batch:,}, whose micro-batches are not all full: "
            f"{full / batch - 1:.1%} more tokens a step are free{', but for their trips' if crosses else ''} "
            f"(--batch {full})"
        )


def _recomputation(best: PlanRow) -> Iterator[str]:
    if best.candidate.recomputes(best.job):
        yield "Recompute layers in backward (model.activation_checkpointing: true): the times here count it"


def _rates(best: PlanRow) -> Iterator[str]:
    """Whose speed the plan promises."""
    for rate, words in _RATES.items():
        names = [site.name for site in best.fleet.sites if site.rate == rate]
        if names:
            yield f"Speed{'' if len(names) == len(best.clusters) else ' of ' + ', '.join(names)}: {words}"
    if best.job.fp8 and (names := [s.name for s in best.fleet.sites if s.rate != "peer" or not s.fp8_flops]):
        yield f"No FP8 rate is known of {', '.join(names)}: counted as {best.job.dtype}"


def dispatches_tokens(row: PlanRow) -> bool:
    """Whether tokens cross clusters in every step."""
    c = row.candidate
    return len(row.clusters) > 1 and any(c.pinned) and (c.exchange, c.exchange_every) == ("tokens", 1)


def _dispatch(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    sending = next((row for row in rows if dispatches_tokens(row)), None)
    if sending is None:
        return
    share = sending.prediction.terms["exchange"] / sending.prediction.step_s
    (i, j), sent = max(
        sending.prediction.wan_bytes.items(),
        key=lambda pair: pair[1] / sending.fleet.paths[pair[0]].bytes_per_s,
    )
    path, names = sending.fleet.paths[i, j], sending.clusters
    back = sending.fleet.paths[j, i]
    link = (
        f"{names[i]} to {names[j]} carries {format_size(sent)} a step at {format_rate(path.bytes_per_s)}, "
        f"{format_duration(path.one_way_s + back.one_way_s)} round trip"
    )
    if sending is next((row for row in rows if not row.obstacles and not row.too_full), None):
        condition = "" if sending is best else " where launch is to run it"
        yield f"Send tokens to their experts{condition}: clusters wait {share:.0%} of a step for it; {link}"
        return
    times = best.useful_tokens_per_s / sending.useful_tokens_per_s
    if times < 1:
        return
    always = " in every step" if best.candidate.exchange_every > 1 else ""
    yield (
        f"Do not send tokens between clusters{always}: the best plan that does ({sending.name}, {sending.placement}) "
        f"takes {_format_ratio(times)} times as long to the same loss: its clusters wait {share:.0%} of a step of "
        f"{format_duration(sending.prediction.step_s)} for experts elsewhere; {link}"
    )


def _left_out(fleet: Fleet, best: PlanRow, rows: Sequence[PlanRow], objective: str) -> Iterator[str]:
    for site in fleet.sites:
        if site.name in best.clusters:
            continue
        having = next((row for row in rows if set(row.clusters) >= {*best.clusters, site.name}), None)
        if having is None:
            yield f"Leave out {site.name}: with it nothing fits"
            continue
        if having.excess > best.excess:
            yield f"Leave out {site.name}: the plan with it that comes nearest to the limit takes {_time_and_cost(having)}"
            continue
        if objective == "cheapest":
            yield (
                f"Leave out {site.name}: with it a billion useful tokens cost {_price(having)} USD, without it "
                f"{_price(best)}"
            )
            continue
        slower = 1 - having.useful_tokens_per_s / best.useful_tokens_per_s
        yield (
            f"Leave out {site.name}: the best plan with it ({having.name}, {having.placement}) is {slower:.0%} "
            f"slower to the same loss"
        )


def _price(row: PlanRow) -> str:
    price = row.usd_per_billion_useful_tokens
    return "?" if price is None else format_usd(price)


def _speedup(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    alone = next((row for row in rows if len(row.clusters) == 1 and not row.too_full), None)
    if alone is not None and alone is not best and len(best.clusters) > 1:
        times = best.useful_tokens_per_s / alone.useful_tokens_per_s
        yield f"Together they reach the same loss {_format_ratio(times)} times as fast as {alone.clusters[0]} alone"


def _failures(best: PlanRow) -> Iterator[str]:
    rate = sum(site.interruptions_per_hour for site in best.fleet.sites)
    if rate:
        lost = f"A cluster is lost every {format_duration(3600 / rate)}"
        leaves = f"which leaves {best.goodput:.1%} of the pace"
        if len(best.clusters) == 1:
            yield f"{lost}; it stops until it is back, {leaves}"
        elif needs_all_clusters(best.candidate):
            yield f"{lost}; all stop until it is back, {leaves}"
        elif best.min_clusters > 1:
            yield (
                f"{lost}; have all stop until it is back (fabric.min_clusters: {best.min_clusters}), {leaves}: "
                f"if the others went on, it would take long to get the trunk again ({best.goodput_apart:.1%})"
            )
        else:
            yield f"{lost}; the others go on until it is back, {leaves} ({best.goodput_stopped:.1%} if all stopped)"


def _target(job: Job, best: PlanRow, rows: Sequence[PlanRow], objective: str) -> Iterator[str]:
    if job.tokens is not None and not (job.budget_usd or job.deadline_s):
        seconds, price = job.tokens / best.tokens_per_s, best.usd_per_hour
        cost = "" if price is None else f" and {format_usd(seconds / 3600 * price)} USD"
        yield f"{job.tokens:,.0f} tokens take {format_duration(seconds)}{cost}"
    priced = [row for row in rows if row.usd_per_hour is not None and not row.too_full]
    if objective == "fastest" and priced:
        cheap = min(priced, key=lambda row: row.better("cheapest"))
        least, now = (row.usd_per_billion_useful_tokens for row in (cheap, best))
        if cheap.clusters != best.clusters and least is not None and (now is None or least < CHEAPER * now):
            names = ", ".join(cheap.clusters)
            yield (
                f"Cheapest to the same loss: {names} ({_price(cheap)} USD per billion useful tokens, the fastest plan "
                f"{_price(best)})"
            )
