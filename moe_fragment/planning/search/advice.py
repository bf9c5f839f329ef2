"""Generates the prose of a plan: a summary of each configuration, and overall recommendations."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from moe_fragment.planning.cost_model.checkpoints import interval_steps, peer_restore_s, save_s
from moe_fragment.planning.cost_model.frozen_replicas import full_transfer_s
from moe_fragment.planning.fleet import Fleet
from moe_fragment.planning.job import Job
from moe_fragment.planning.search.fine_tuning import learning_rate_factor
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.prose import join_names
from moe_fragment.settings.activation_checkpointing import format_level
from moe_fragment.settings.experts import MASKING_COST
from moe_fragment.units import format_duration, format_rate, format_size

_WAITS = {
    "exchange": "for remote experts",
    "sync": "for trunk sync",
    "meeting": "for commit votes",
    "local": "for intra-cluster communication",
    "host": "for the host to launch kernels",
}
_RATES = {
    "measured": "measured with this package",
    "range": (
        "a range, fitted on published runs of transformers with ZeRO-3 (slow end) and with tuned kernels (fast end). "
        "The ranking, times and costs use the slow end; measure it with `moe-fragment profile`"
    ),
    "peer": (
        "estimated from well-tuned frameworks (Megatron, OLMo-core); this package is likely slower, so measure "
        "it with `moe-fragment profile`"
    ),
    "flat": "estimated from a fixed MFU; measure it with `moe-fragment profile`",
}
MIN_REPORTED_SHARE = 0.03
"""Effects smaller than this fraction of a step are not reported."""
CHEAPER = 0.95
"""A cheaper alternative is reported if it costs less than this fraction of the best plan's price."""


def summarize(row: PlanRow) -> str:
    """Describe in one sentence how a plan spends its step time and how it affects the loss."""
    if row.too_full:
        return f"does not fit: {', '.join(_memory_shortfalls(row))}"
    parts = [f"computes {row.prediction.compute_utilisation:.0%} of the time"]
    shares = {term: seconds / row.prediction.step_s for term, seconds in row.prediction.terms.items()}
    for term, share in sorted(shares.items(), key=lambda item: -item[1]):
        if share > MIN_REPORTED_SHARE:
            parts.append(f"waits {share:.0%} {wait_label(row, term)}")
    if row.candidate.offload:
        host = max(used.host or used.offloaded for used in row.prediction.memory)
        rest = 1 - row.prediction.compute_utilisation - sum(shares.values())
        parts.append(f"optimizer offload takes {rest:.0%}, and {format_size(host)} of host memory per rank")
    if row.excess > 1:
        parts.append(f"over the limit: {_time_and_cost(row)}")
    if replicas := max((used.replicas for used in row.prediction.memory), default=0.0):
        parts.append(f"frozen replicas take {format_size(replicas)} per rank")
    if row.candidate.masked_steps:
        parts.append("masks the experts of other clusters")
    if loss := row.penalty.describe():
        parts.append(f"loss {loss}")
    parts += [f"{term} (no published loss penalty)" for term in row.penalty.unknown]
    return "; ".join(parts)


def wait_label(row: PlanRow, term: str) -> str:
    """Return a phrase that names a cause of waiting, such as "for trunk sync".

    `row` is the training plan being described. `term` names one component of its step time, such as "sync". The
    components are listed in `Prediction.terms`.
    """
    if term == "exchange" and row.candidate.mode.splits_layers:
        return "for other pipeline stages"
    if term == "sync" and row.candidate.mode.keeps_replicas:
        return "for trunk sync and replica updates"
    return _WAITS[term]


def format_usd(dollars: float) -> str:
    """Format a price as whole dollars, or with two significant digits below 10."""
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
    """Return the planner's recommendations to the user.

    `rows` holds the evaluated training plans, best first. `fleet` must include unused clusters too, so that the advice
    can explain why they were left out.
    """
    best = rows[0]
    return (
        *_limits(job, best),
        *_dispatch(best, rows),
        *_pipeline(best, rows),
        *_masking(best, rows),
        *_replicas(best),
        *_learning_rate(best),
        *_left_out(fleet, best, rows, objective),
        *_speedup(best, rows),
        *_failures(best),
        *_checkpoints(best),
        *_target(job, best, rows, objective),
        *_batch(best),
        *_recomputation(best),
        *_rates(best),
    )


def _time_and_cost(row: PlanRow, *, useful: bool = True) -> str:
    """Format a plan's total training time and price. With `useful`, both include making up for its loss penalty."""
    seconds = (row.job.tokens or 0.0) / (row.useful_tokens_per_s if useful else row.tokens_per_s)
    cost = "" if row.usd_per_hour is None else f" and {format_usd(seconds / 3600 * row.usd_per_hour)} USD"
    return format_duration(seconds) + cost


def _limits(job: Job, best: PlanRow) -> Iterator[str]:
    deadline = [format_duration(job.deadline_s)] if job.deadline_s else []
    budget = [f"{format_usd(job.budget_usd)} USD"] if job.budget_usd else []
    limits = join_names(deadline + budget)
    if not limits or job.tokens is None:
        return
    if best.excess == 1:
        yield f"Within {limits}: {job.tokens:.3g} useful tokens take {_time_and_cost(best)}"
    else:
        yield (
            f"No plan stays within {limits}: the closest takes {_time_and_cost(best)} for {job.tokens:.3g} useful "
            f"tokens, and reaches {job.tokens / best.excess:.3g} within the limit"
        )


def _batch(best: PlanRow) -> Iterator[str]:
    batch = best.candidate.sequences
    full = best.full_batch
    if full > (1 + MIN_REPORTED_SHARE) * batch:
        crosses = best.candidate.mode.dispatches_tokens and len(best.clusters) > 1
        yield (
            f"Use --batch {full} to fill every micro-batch: {full / batch - 1:.1%} more tokens per step in the "
            f"same compute time{', plus their dispatch traffic' if crosses else ''}"
        )


def _recomputation(best: PlanRow) -> Iterator[str]:
    if level := best.candidate.checkpointing_level(best.job):
        yield f"Set model.activation_checkpointing: {format_level(level)}; the predicted times include recomputation"


def _rates(best: PlanRow) -> Iterator[str]:
    """State whether each cluster's compute speed was measured or estimated."""
    for rate, words in _RATES.items():
        names = [
            site.name for site in best.fleet.sites if ("range" if site.slowdown > 1 else site.rate) == rate
        ]
        if names:
            yield f"Speed{'' if len(names) == len(best.clusters) else ' of ' + ', '.join(names)}: {words}"
    if best.job.fp8 and (names := [s.name for s in best.fleet.sites if s.rate != "peer" or not s.fp8_flops]):
        yield f"No FP8 rate is known for {', '.join(names)}; assuming {best.job.dtype} speed"


def dispatches_tokens(row: PlanRow) -> bool:
    """Return whether the plan dispatches tokens across clusters in every step."""
    return row.candidate.always_sends_tokens


def _dispatch(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    dispatching = next((row for row in rows if dispatches_tokens(row)), None)
    if dispatching is None:
        return
    share = dispatching.prediction.terms["exchange"] / dispatching.prediction.step_s
    (i, j), sent = max(
        dispatching.prediction.wan_bytes.items(),
        key=lambda pair: pair[1] / dispatching.fleet.paths[pair[0]].bytes_per_s,
    )
    path = dispatching.fleet.paths[i, j]
    names = dispatching.clusters
    back = dispatching.fleet.paths[j, i]
    link = (
        f"{names[i]} to {names[j]} carries {format_size(sent)} per step at {format_rate(path.bytes_per_s)}, "
        f"{format_duration(path.one_way_s + back.one_way_s)} round trip"
    )
    if dispatching is next((row for row in rows if not row.obstacles and not row.too_full), None):
        condition = "" if dispatching is best else " in the best launchable plan"
        yield f"Send tokens to their experts{condition}: dispatch and combine take {share:.0%} of a step; {link}"
        return
    times = best.useful_tokens_per_s / dispatching.useful_tokens_per_s
    if times < 1:
        return
    always = " in every step" if best.candidate.exchange_every > 1 else ""
    yield (
        f"Do not send tokens between clusters{always}: the best plan that does ({dispatching.name}, "
        f"{dispatching.placement}) takes {_format_ratio(times)} times as long to reach the same loss. It waits for "
        f"remote experts for {share:.0%} of its {format_duration(dispatching.prediction.step_s)} step; {link}"
    )


def _pipeline(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    """Say what a pipeline across clusters gives up, if it is the best plan or faster than that."""
    usable = [row for row in rows if not row.too_full and not row.masks_pretrained]
    pipeline = next((row for row in usable if row.candidate.mode.splits_layers), None)
    other = next((row for row in usable if not row.candidate.mode.splits_layers), None)
    if pipeline is None or other is None or len(other.clusters) == 1:
        return
    times = pipeline.useful_tokens_per_s / other.useful_tokens_per_s
    if pipeline is best:
        yield (
            f"The pipeline stops while any cluster is lost; the best other plan ({other.name}, {other.placement}) "
            f"takes {_format_ratio(times)} times as long"
        )
    elif times > 1 and pipeline.feasibility <= best.feasibility:
        yield (
            f"A pipeline across the clusters would be {_format_ratio(times)} times as fast, but stops while any "
            "cluster is lost; to plan one, add --strategy pipeline"
        )


def _masking(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    if best.masks_pretrained:
        yield (
            f"Warning: this plan masks pretrained experts, because no other allowed plan fits; {MASKING_COST}. "
            "Allow --exchange replicas, or add memory"
        )
    elif any(row.masks_pretrained for row in rows):
        yield f"Plans that mask pretrained experts rank last: {MASKING_COST}"
    elif best.candidate.masked_steps:
        yield (
            "Use this plan only to train from scratch, because masking ruins a pretrained model. To plan "
            "fine-tuning, give a hub name or directory as --model"
        )


def _replicas(best: PlanRow) -> Iterator[str]:
    if seconds := full_transfer_s(best.job, best.fleet, best.candidate):
        yield f"Each start, resume and rejoin first sends the frozen replicas, which takes {format_duration(seconds)}"
    for fix in dict.fromkeys(loss.fix for loss in best.cluster_losses.values() if loss.fix):
        yield f"To keep training while a cluster is lost, {fix}"


def _learning_rate(best: PlanRow) -> Iterator[str]:
    if (factor := round(learning_rate_factor(best.job, best.candidate), 1)) > 1:
        yield (
            f"Set train.learning_rate to {factor:g} times that of exact training, because averaging shortens the "
            "updates; the predicted loss assumes this"
        )


def _left_out(fleet: Fleet, best: PlanRow, rows: Sequence[PlanRow], objective: str) -> Iterator[str]:
    for site in fleet.sites:
        if site.name in best.clusters:
            continue
        including = next((row for row in rows if set(row.clusters) >= {*best.clusters, site.name}), None)
        if including is None:
            reason = "no plan that includes it fits in memory"
        elif including.masks_pretrained and not best.masks_pretrained:
            reason = "the best plan with it masks pretrained experts"
        elif including.excess > best.excess:
            reason = f"the best plan with it exceeds the limit, at {_time_and_cost(including)}"
        elif objective == "cheapest":
            reason = (
                f"with it a billion useful tokens cost {_price(including)} USD, without it {_price(best)}"
            )
        else:
            slower = 1 - including.useful_tokens_per_s / best.useful_tokens_per_s
            plan = f"{including.name}, {including.placement}"
            speed = f"{slower:.0%} slower" if round(100 * slower) > 0 else "no faster"
            reason = f"the best plan with it ({plan}) is {speed} to reach the same loss"
        yield f"Leave out {site.name}: {reason}"


def _price(row: PlanRow) -> str:
    price = row.usd_per_billion_useful_tokens
    return "?" if price is None else format_usd(price)


def _speedup(best: PlanRow, rows: Sequence[PlanRow]) -> Iterator[str]:
    alone = next((row for row in rows if len(row.clusters) == 1 and not row.too_full), None)
    if alone is not None and alone is not best and len(best.clusters) > 1:
        times = best.useful_tokens_per_s / alone.useful_tokens_per_s
        yield (
            f"Together the clusters reach the same loss {_format_ratio(times)} times as fast as "
            f"{alone.clusters[0]} alone"
        )


def _failures(best: PlanRow) -> Iterator[str]:
    if rate := best.fleet.interruptions_per_hour:
        lost = f"A cluster is lost every {format_duration(3600 / rate)}"
        goodput = f"for a goodput of {best.goodput:.1%}"
        if len(best.clusters) == 1:
            yield f"{lost}; training stops until it recovers, {goodput}"
        elif best.candidate.mode.splits_layers:
            yield f"{lost}; all clusters stop until it recovers, {goodput}"
        elif best.min_clusters > 1:
            yield (
                f"{lost}; stop all clusters until it recovers (fabric.min_clusters: {best.min_clusters}), "
                f"{goodput}. Continuing without it gives only {best.goodput_apart:.1%}, because catch-up is slow"
            )
        elif needed := [name for name, loss in best.cluster_losses.items() if loss.halts_progress]:
            yield f"{lost}; training makes no progress without {' or '.join(needed)}, {goodput}"
        else:
            yield (
                f"{lost}; the other clusters continue until it rejoins, {goodput} ({best.goodput_stopped:.1%} if "
                "all stopped)"
            )


def describe_checkpoint_traffic(row: PlanRow, *, is_timed: bool = True) -> str:
    """Say what a checkpoint sends and costs, or nothing if it is free. Without `is_timed`, the speed is unknown."""
    per_hour = row.checkpoint_transfers
    parts = []
    for kind, words in (("upload", "to the bucket"), ("backup", "as expert backups")):
        if sent := [transfer for transfer in per_hour if transfer.kind == kind]:
            size = format_size(sum(transfer.size_bytes for transfer in sent))
            parts.append(f"{size} from {join_names([transfer.source for transfer in sent])} {words}")
    if not parts:
        return ""
    usd = sum(transfer.usd for transfer in per_hour)
    text = f"each checkpoint sends {', and '.join(parts)}" + (f", for {usd:,.2f} USD" if usd else "")
    if not is_timed:
        return text
    if row.checkpoints_per_hour * row.duration_s / 3600 < 1.5:
        return f"{text}; the run sends only its last"
    busy = max(transfer.link_s * count / 3600 for transfer, count in per_hour.items())
    costs = [f"{row.checkpoint_usd_per_hour:,.2f} USD per hour"] if usd else []
    costs += [f"{min(1.0, busy):.0%} of a link"] if busy else []
    interval = format_duration(3600 / row.checkpoints_per_hour)
    best = " (if every evaluation saves a best step)" if row.job.best_checkpoint_every else ""
    return f"{text}; at one per {interval} on average{best}, that takes {' and '.join(costs)}"


def _checkpoints(best: PlanRow) -> Iterator[str]:
    if traffic := describe_checkpoint_traffic(best):
        yield f"In this plan, {traffic}"
    if save_s(best.job, best.fleet, best.candidate) < 1:
        return
    steps = interval_steps(best.job, best.fleet, best.candidate, best.prediction.step_s)
    interval = format_duration(steps * best.prediction.step_s)
    yield f"The throughput includes a checkpoint pause of {format_duration(best.pause_s)} every {interval}"
    if seconds := max(
        peer_restore_s(best.job, best.fleet, best.candidate, i) for i in range(len(best.clusters))
    ):
        yield (
            "Keep checkpoints on storage that survives a failure: restoring a cluster from its peers pauses all "
            f"clusters for at least {format_duration(seconds)}, which the throughput does not include"
        )


def _target(job: Job, best: PlanRow, rows: Sequence[PlanRow], objective: str) -> Iterator[str]:
    if job.tokens is not None and not (job.budget_usd or job.deadline_s):
        cost = _time_and_cost(best, useful=False)
        if best.best_case is not best:
            cost += (
                f" ({format_duration(job.tokens / best.best_case.tokens_per_s)} at the fast end of the range)"
            )
        yield f"{job.tokens:,.0f} tokens take {cost}"
    priced = [row for row in rows if row.usd_per_hour is not None and not row.too_full]
    if objective == "fastest" and priced:
        cheap = min(priced, key=lambda row: row.better("cheapest"))
        least, now = (row.usd_per_billion_useful_tokens for row in (cheap, best))
        if cheap.clusters != best.clusters and least is not None and (now is None or least < CHEAPER * now):
            names = ", ".join(cheap.clusters)
            yield (
                f"Cheapest for the same loss: {names} ({_price(cheap)} USD per billion useful tokens, against "
                f"{_price(best)} for the fastest plan)"
            )
