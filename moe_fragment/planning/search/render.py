"""Formats a plan for the terminal or as JSON."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.planning.cost_model.cluster_loss import describe_losses
from moe_fragment.planning.cost_model.outer_state import has_error_feedback, quantizes_gradients
from moe_fragment.planning.cost_model.parameters import count, count_trainable, training_flops_per_token
from moe_fragment.planning.search.advice import dispatches_tokens, format_usd, summarize, wait_label
from moe_fragment.planning.search.planner import Plan
from moe_fragment.planning.search.ranking_table import cells, is_over_limit, print_ranking
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.units import format_duration, format_rate, format_size

SHOWN = 12
"""Default number of top plans to list."""


def as_json(plan: Plan) -> dict[str, Any]:
    """Return the JSON object that `plan --json` prints."""
    best_launchable = plan.best_launchable
    return {
        "objective": plan.objective,
        "strategies": [row_json(row) for row in plan.rows],
        "best": row_json(plan.best),
        "launch": None if best_launchable is None else row_json(best_launchable),
        "choices": [_choice_json(plan, row) for row in plan.choices],
        "advice": list(plan.advice),
        "notes": [*plan.notes, *plan.launch_warnings],
    }


def _choice_json(plan: Plan, row: PlanRow) -> dict[str, Any]:
    """Return a JSON summary of `row`, the best plan for one subset of the clusters.

    The summary gives throughput and price. If the job has a token target, it also gives the time and cost to reach it.
    """
    price = row.usd_per_billion_useful_tokens
    target = plan.job.tokens
    return {
        "clusters": list(row.clusters),
        "name": row.name,
        "placement": row.placement,
        "useful_tokens_per_s": row.useful_tokens_per_s,
        "usd_per_billion_useful_tokens": price,
        "interruptions_per_hour": row.fleet.interruptions_per_hour,
        "within_limits": row.excess == 1,
        "target_s": None if target is None else target / row.useful_tokens_per_s,
        "target_usd": None if target is None or price is None else target / 1e9 * price,
    }


def row_json(row: PlanRow) -> dict[str, Any]:
    """Return one plan as a JSON object, in seconds, bytes and US dollars."""
    c = row.candidate
    prediction = row.prediction
    return {
        "name": row.name,
        "clusters": list(row.clusters),
        "placement": {
            "what": row.placement,
            "pinned": dict(zip(row.clusters, c.pinned, strict=True)),
            "replicated": c.replicated,
            "exchange": c.exchange,
            "exchange_every": c.exchange_every,
            "interleave": c.interleave,
            "layers": dict(zip(row.clusters, c.layers, strict=False)),
        },
        "sync": {
            "strategy": c.strategy,
            "every": c.every,
            "fragments": c.fragments,
            "overlap": c.overlap,
            "codec": c.codec,
            "error_feedback": has_error_feedback(c),
            "requantize": c.is_requantized,
        },
        "inside": {
            "zero": c.zero,
            "stages": c.stages,
            "micro_batches": c.micro_batches,
            "cover": c.warmup_micro_batches,
            "local_parallel": c.expert_parallel,
            "recompute": bool(c.checkpointing_level(row.job)),
            "activation_checkpointing": c.checkpointing_level(row.job),
            "offload": c.offload,
            "expert_quantization": row.job.expert_quantization or "none",
            "batches": dict(zip(row.clusters, c.batches, strict=True)),
        },
        "full_batch": row.full_batch,
        "rates": {site.name: site.rate for site in row.fleet.sites},
        "step_s": prediction.step_s,
        "tokens_per_s": row.tokens_per_s,
        "useful_tokens_per_s": row.useful_tokens_per_s,
        "tokens_per_s_range": [row.tokens_per_s, row.best_case.tokens_per_s],
        "useful_tokens_per_s_range": [row.useful_tokens_per_s, row.best_case.useful_tokens_per_s],
        "compute_utilisation": prediction.compute_utilisation,
        "mfu": prediction.mfu,
        "waits_s": dict(prediction.terms),
        "wan_bytes_per_step": sum(prediction.wan_bytes.values()),
        "wan_bytes_by_link": {
            f"{row.clusters[i]}->{row.clusters[j]}": sent for (i, j), sent in prediction.wan_bytes.items()
        },
        "memory_bytes": {
            name: used.total for name, used in zip(row.clusters, prediction.memory, strict=True)
        },
        "loss_penalty": {
            "relative": row.penalty.relative,
            "unknown": list(row.penalty.unknown),
            "source": row.penalty.source,
            "interval": row.penalty.interval and list(row.penalty.interval),
            "not_measured": row.penalty.not_measured or None,
        },
        "goodput": row.goodput,
        "goodput_if_others_go_on": row.goodput_apart,
        "goodput_if_all_stop": row.goodput_stopped,
        "min_clusters": row.min_clusters,
        "on_cluster_loss": {name: asdict(loss) for name, loss in row.cluster_losses.items()},
        "replica_bytes": {
            name: used.replicas for name, used in zip(row.clusters, prediction.memory, strict=True)
        },
        "usd_per_billion_tokens": row.usd_per_billion_tokens,
        "checkpoint_usd_per_hour": row.checkpoint_usd_per_hour,
        "fits": not row.too_full,
        "within_limits": row.excess == 1,
        "launch_cannot": list(row.obstacles),
        "why": summarize(row),
    }


def print_plan(
    plan: Plan,
    *,
    shown: int = SHOWN,
    verbose: bool = False,
    explain: bool = False,
) -> None:
    """Print the planner's results to the terminal.

    The output shows the recommended training configuration, a ranking of alternatives, and advice. It also compares the
    time and cost of training on different subsets of the clusters.

    Args:
        shown: the maximum number of top-ranked configurations to list.
        verbose: also print the details of every listed configuration.
        explain: also print how the estimates for the best configuration were derived.
    """
    console = Console(emoji=False, highlight=False)
    best = plan.best
    launchable = plan.best_launchable
    listed = _listed(plan, shown)
    _print_details(console, "Closest to the limits" if is_over_limit(best) else "Recommended", best)
    if launchable is not None and launchable is not best:
        _print_details(console, "Best that launch can run", launchable)
    print_ranking(console, f"Plans, {plan.objective} first", listed)
    if verbose:
        for rank, row in listed:
            _print_details(console, f"Plan {rank}", row)
    console.print("Advice", style="bold")
    for sentence in (*plan.advice, *plan.launch_warnings):
        _print_hanging(console, "- ", f"{sentence}.")
    _choices(plan, console)
    if explain:
        _explain(plan, console)


def _print_details(console: Console, title: str, row: PlanRow) -> None:
    cell = cells(row)
    price = "" if row.usd_per_hour is None else f", {cell['USD']} USD per 10^9 tokens"
    console.print(escape(f"{title}: {row.name}"), style="bold")
    for label, text in (
        ("clusters", ", ".join(row.clusters)),
        ("placement", row.placement),
        ("layout", row.inside),
        ("speed", f"{cell['tokens/s']} tokens/s ({cell['useful/s']} useful), {cell['step']} per step"),
        ("resources", f"{cell['memory']} per rank, {cell['WAN']} WAN per step{price}"),
        ("summary", summarize(row)),
        ("failures", "; ".join(describe_losses(row.cluster_losses))),
    ):
        _print_hanging(console, f"  {label:<11}", text)
    console.print()


def _print_hanging(console: Console, prefix: str, text: str) -> None:
    lines = textwrap.wrap(text, max(20, console.width - len(prefix)), break_on_hyphens=False)
    console.print(escape(prefix + ("\n" + " " * len(prefix)).join(lines)))


def _listed(plan: Plan, shown: int) -> list[tuple[int, PlanRow]]:
    """Select the plans to print, as (position in the ranking, plan) pairs.

    `plan` is the search result, which ranks all plans. Up to `shown` are taken from the top, skipping any that resemble
    a better one. Well-known baseline strategies are then appended for comparison, unless they are already listed.
    """
    best: dict[object, tuple[int, PlanRow]] = {}
    for rank, row in enumerate(plan.rows, start=1):
        best.setdefault(_kind(row) if len(plan.fleet.sites) > 1 else rank, (rank, row))
    kinds = list(best.values())
    first = kinds[:shown]
    baselines = {_baseline(row) for _, row in first}
    for rank, row in kinds[shown:]:
        if _baseline(row) not in baselines:
            baselines.add(_baseline(row))
            first.append((rank, row))
    return first


def _kind(row: PlanRow) -> object:
    c = row.candidate
    is_outer_step = c.mode.has_outer_steps and not c.overlaps_interval
    sync = "outer step" if is_outer_step else (c.strategy, quantizes_gradients(c))
    return len(row.clusters) == 1, sync, c.exchange, c.exchange_every, any(c.pinned), c.replicated > 0


def _baseline(row: PlanRow) -> str:
    """Return the name of the standard training approach that the plan `row` uses.

    Examples are "alone" for training on a single cluster and "pipeline" for a pipeline across clusters. Such plans are
    listed as baselines for comparison. Any other plan gives an empty string.
    """
    c = row.candidate
    if len(row.clusters) == 1:
        return "alone"
    if c.mode.all_reduces_gradients and not any(c.pinned) and not quantizes_gradients(c):
        return c.strategy
    if c.mode.keeps_replicas or c.masked_steps == 1:
        return c.exchange
    return "tokens" if dispatches_tokens(row) else ""


def _choices(plan: Plan, console: Console) -> None:
    """Print the training time and cost of the best plan on each subset of clusters."""
    if len(plan.choices) < 2:
        return
    tokens = plan.job.tokens or 1e9
    listed = plan.choices[:SHOWN]
    lines = []
    cheapest = min(plan.choices, key=lambda row: row.usd_per_billion_useful_tokens or math.inf)
    for row in listed if cheapest in listed else (*listed, cheapest):
        price = row.usd_per_billion_useful_tokens
        rate = row.fleet.interruptions_per_hour
        name = row.name + (" (over the limit)" if row.excess > 1 else "")
        name += " (masked)" if row.candidate.masked_steps else ""
        mtbf = format_duration(3600 / rate) if rate else "-"
        duration = format_duration(tokens / row.useful_tokens_per_s)
        cost = "-" if price is None else format_usd(tokens / 1e9 * price)
        lines.append((",".join(row.clusters), name, mtbf, duration, cost))
    headings = ("clusters", "best plan", "MTBF", "time", "USD")
    _print_table(console, f"Time and cost for {tokens:.4g} useful tokens", headings, lines)


def _explain(plan: Plan, console: Console) -> None:
    row = plan.best
    counts = count(plan.job.model)
    flops = training_flops_per_token(plan.job.model, plan.job.attention_length)
    console.print(
        f"\n[bold]Model[/]: {counts.total / 1e9:.4g} billion parameters, {counts.active / 1e9:.4g} active; trunk "
        f"{counts.trunk / 1e9:.4g}, experts {counts.experts / 1e9:.4g}; {flops / 1e9:.4g} GFLOPs per token"
    )
    if plan.job.model.trainable is not None:
        trained = count_trainable(plan.job.model)
        console.print(
            f"[bold]Trainable[/]: {trained.total:,} parameters; trunk {trained.trunk:,}, experts {trained.experts:,}"
        )
    step_s = row.prediction.step_s
    phases = {"whole step": step_s, "computes": row.prediction.compute_utilisation * step_s}
    phases |= {f"waits {wait_label(row, term)}": seconds for term, seconds in row.prediction.terms.items()}
    times = [(name, format_duration(seconds), f"{seconds / step_s:.1%}") for name, seconds in phases.items()]
    _print_table(console, "Step time of the best plan", ("phase", "time", "share"), times)
    _print_table(
        console,
        "Links, averaged over a sync interval",
        ("link", "rate", "round trip", "per step", "busy", "USD per 10^9 tokens"),
        [_link(row, i, j, sent) for (i, j), sent in row.prediction.wan_bytes.items()],
    )
    _print_table(
        console,
        "Clusters",
        ("cluster", "ranks", "sequences", "experts", "states", "peak", "host", "capacity"),
        [
            (
                site.name,
                f"{site.ranks} {site.accelerator}",
                str(row.candidate.sequences if row.candidate.layers else row.candidate.batches[i]),
                str(row.candidate.pinned[i] + row.candidate.replicated),
                format_size(used.states),
                format_size(used.total),
                format_size(used.host),
                format_size(site.memory_bytes) if site.memory_bytes < float("inf") else "?",
            )
            for i, (site, used) in enumerate(zip(row.fleet.sites, row.prediction.memory, strict=True))
        ],
    )
    factor = row.penalty.tokens_factor
    more = f"; the same loss takes {factor:.3g} times the tokens" if factor > 1 else ""
    if row.penalty.not_measured or row.penalty.interval:
        more += f". That figure only ranks the plans: the change in loss is {row.penalty.describe()}"
    console.print(
        f"\nModel FLOPs utilisation {row.prediction.mfu:.1%} of the sustained matmul rate. Loss penalty "
        f"{row.penalty.relative:.2%} ({row.penalty.source}){more}. Goodput {row.goodput:.2%}."
    )
    console.print("\n[bold]Sources[/]")
    for note in plan.notes:
        _print_hanging(console, "- ", note)


def _link(row: PlanRow, i: int, j: int, sent: float) -> tuple[str, ...]:
    path = row.fleet.paths[i, j]
    back = row.fleet.paths[j, i]
    usd = path.usd_per_gb * sent / row.tokens_per_step  # The 1e9 bytes and 1e9 tokens cancel.
    return (
        f"{row.clusters[i]} to {row.clusters[j]}",
        format_rate(path.bytes_per_s),
        format_duration(path.one_way_s + back.one_way_s),
        format_size(sent),
        f"{sent / path.bytes_per_s / row.prediction.step_s:.1%}",
        f"{usd:,.2f}",
    )


def _print_table(
    console: Console, title: str, headings: Sequence[str], rows: Sequence[Sequence[str]]
) -> None:
    if not rows:
        return
    table = Table(box=None, pad_edge=False, collapse_padding=True)
    table.add_column(headings[0], overflow="fold")
    for heading in headings[1:]:
        table.add_column(heading, justify="right", overflow="fold")
    for row in rows:
        table.add_row(*map(escape, row))
    console.print(f"\n[bold]{escape(title)}[/]", table, sep="\n")
