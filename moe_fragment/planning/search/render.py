"""A plan as a table for people, and as one JSON object for programs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from rich import box
from rich.console import Console
from rich.markup import escape
from rich.table import Table

from moe_fragment.planning.cost_model.parameters import count, count_trainable, training_flops_per_token
from moe_fragment.planning.planner import Plan
from moe_fragment.planning.search.advice import dispatches_tokens, format_usd, summarize, wait_label
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.planning.simulator.compatibility import PARAMETER
from moe_fragment.settings.strategies import ALL_REDUCE
from moe_fragment.units import format_duration, format_rate, format_size

WIDE = 110
"""Columns of a terminal from which on all numbers are shown."""
SHOWN = 12
"""Rows of the table unless asked for another number."""


def as_json(plan: Plan) -> dict[str, Any]:
    """``{"objective", "strategies": [...], "best", "launch", "choices": [...], "advice", "notes"}``; ``launch`` may be
    null."""
    launched = plan.launched
    return {
        "objective": plan.objective,
        "strategies": [row_json(row) for row in plan.rows],
        "best": row_json(plan.best),
        "launch": None if launched is None else row_json(launched),
        "choices": [_choice_json(plan, row) for row in plan.choices],
        "advice": list(plan.advice),
        "notes": [*plan.notes, *plan.unlaunched],
    }


def _choice_json(plan: Plan, row: PlanRow) -> dict[str, Any]:
    """The best way on some clusters: pace and price per useful token, and what the plan's number of them takes, if it
    has one."""
    price, target = row.usd_per_billion_useful_tokens, plan.job.tokens
    return {
        "clusters": list(row.clusters),
        "name": row.name,
        "placement": row.placement,
        "useful_tokens_per_s": row.useful_tokens_per_s,
        "usd_per_billion_useful_tokens": price,
        "interruptions_per_hour": sum(site.interruptions_per_hour for site in row.fleet.sites),
        "within_limits": row.excess == 1,
        "target_s": None if target is None else target / row.useful_tokens_per_s,
        "target_usd": None if target is None or price is None else target / 1e9 * price,
    }


def row_json(row: PlanRow) -> dict[str, Any]:
    """One row; seconds, bytes, dollars."""
    c, found = row.candidate, row.prediction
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
        },
        "inside": {
            "zero": c.zero,
            "stages": c.stages,
            "micro_batches": c.micro_batches,
            "cover": c.cover,
            "local_parallel": c.local_parallel,
            "recompute": c.recomputes(row.job),
            "offload": c.offload,
            "batches": dict(zip(row.clusters, c.batches, strict=True)),
        },
        "full_batch": row.full_batch,
        "rates": {site.name: site.rate for site in row.fleet.sites},
        "step_s": found.step_s,
        "tokens_per_s": row.tokens_per_s,
        "useful_tokens_per_s": row.useful_tokens_per_s,
        "compute_utilisation": found.compute_utilisation,
        "mfu": found.mfu,
        "waits_s": dict(found.terms),
        "wan_bytes_per_step": sum(found.wan_bytes.values()),
        "wan_bytes_by_link": {
            f"{row.clusters[i]}->{row.clusters[j]}": sent for (i, j), sent in found.wan_bytes.items()
        },
        "memory_bytes": {name: used.total for name, used in zip(row.clusters, found.memory, strict=True)},
        "loss_penalty": {
            "relative": row.penalty.relative,
            "unknown": list(row.penalty.unknown),
            "source": row.penalty.source,
        },
        "goodput": row.goodput,
        "goodput_if_others_go_on": row.goodput_apart,
        "goodput_if_all_stop": row.goodput_stopped,
        "min_clusters": row.min_clusters,
        "usd_per_billion_tokens": row.usd_per_billion_tokens,
        "fits": not row.too_full,
        "within_limits": row.excess == 1,
        "launch_cannot": list(row.obstacles),
        "why": summarize(row),
    }


def print_plan(
    plan: Plan, *, shown: int = SHOWN, explain: bool = False, console: Console | None = None
) -> None:
    """Print the ranked table and the advice; with ``explain`` the terms of the best row and where figures are from."""
    console = console or Console(emoji=False)
    table = Table(title=f"Plans, {plan.objective} first", box=box.SIMPLE_HEAD, padding=(0, 1, 1, 0))
    table.add_column("", no_wrap=True)
    table.add_column("plan", overflow="fold")
    for heading in _headings(console.width):
        table.add_column(heading, justify="right", no_wrap=True)
    for rank, row in _chosen(plan, shown):
        cells = _cells(row)
        table.add_row(
            str(rank),
            _described(row, console.width),
            *(cells[heading] for heading in _headings(console.width)),
        )
    console.print(table)
    console.print(
        "useful: tokens per second, divided by what the loss penalty costs in tokens; it ranks the rows. busy: share "
        "of a step that computes. WAN: all links, per step. memory: of the fullest rank. USD: per billion tokens. "
        ">=: part of the penalty is unknown.",
        style="dim",
    )
    console.print(f"\n[bold]Best[/]: {escape(_title(plan.best))}: {escape(summarize(plan.best))}.")
    launched = plan.launched
    if launched is not None and launched is not plan.best:
        console.print(
            f"[bold]Best that launch runs[/]: {escape(_title(launched))}: {escape(summarize(launched))}."
        )
    for sentence in (*plan.advice, *plan.unlaunched):
        console.print(f"- {escape(sentence)}.")
    _choices(plan, console)
    if explain:
        _explain(plan, console)


def _chosen(plan: Plan, shown: int) -> list[tuple[int, PlanRow]]:
    """Rank and row: the best of each kind; beyond the first ``shown`` those that people will look for."""
    seen: set[object] = set()
    kinds = []
    for rank, row in enumerate(plan.rows, start=1):
        kind = _kind(row) if len(plan.fleet.sites) > 1 else rank
        if kind not in seen:
            seen.add(kind)
            kinds.append((rank, row))
    first = kinds[:shown]
    known = {_known(row) for _, row in first}
    for rank, row in kinds[shown:]:
        if _known(row) not in known:
            known.add(_known(row))
            first.append((rank, row))
    return first


def _kind(row: PlanRow) -> object:
    c = row.candidate
    sync = "apart" if c.strategy in PARAMETER else c.strategy
    return len(row.clusters) == 1, sync, c.exchange, c.exchange_every, any(c.pinned), c.replicated > 0


def _known(row: PlanRow) -> str:
    """What a row stands for when fleets are compared; the empty word for everything else."""
    c = row.candidate
    if len(row.clusters) == 1:
        return "alone"
    if c.strategy in (ALL_REDUCE, "pipeline") and not any(c.pinned):
        return c.strategy
    return "tokens" if dispatches_tokens(row) else ""


def _title(row: PlanRow) -> str:
    return f"{row.name}, {row.placement}, on {', '.join(row.clusters)}"


def _headings(width: int) -> tuple[str, ...]:
    """Columns of numbers; narrow terminals do without the less telling ones."""
    every = ("step", "tokens/s", "useful/s", "busy", "WAN", "memory", "loss", "USD")
    return every if width >= WIDE else tuple(word for word in every if word not in ("tokens/s", "memory"))


def _described(row: PlanRow, width: int) -> str:
    mark = " (over the limit)" if row.excess > 1 else ""
    lines = [
        f"[bold]{escape(row.name)}{mark}[/]",
        escape(", ".join(row.clusters)),
        escape(row.placement),
        row.inside,
    ]
    if width >= WIDE:
        return f"{lines[0]} on {lines[1]}\n{lines[2]}; {lines[3]}"
    return "\n".join(lines)


def _cells(row: PlanRow) -> dict[str, str]:
    found, price = row.prediction, row.usd_per_billion_tokens
    memory = format_size(max(found.memory, key=lambda used: used.total).total)
    loss = f"+{row.penalty.relative:.1%}" if row.penalty.relative else "0"
    return {
        "step": format_duration(found.step_s),
        "tokens/s": f"{row.tokens_per_s:,.0f}",
        "useful/s": f"{row.useful_tokens_per_s:,.0f}",
        "busy": f"{found.compute_utilisation:.0%}",
        "WAN": format_size(sum(found.wan_bytes.values())),
        "memory": f"[bold red]{memory}[/]" if row.too_full else memory,
        "loss": (">=" if row.penalty.unknown else "") + loss,
        "USD": "-" if price is None else format_usd(price),
    }


def _choices(plan: Plan, console: Console) -> None:
    """Which clusters are fastest and which are cheapest; to a number of tokens if there is one."""
    choices = [_choice_json(plan, row) for row in plan.choices]
    if len(choices) < 2:
        return
    target = plan.job.tokens
    count_ = "10^9" if target is None else f"{target:.4g}"
    rows = []
    cheapest = min(choices, key=lambda row: row["usd_per_billion_useful_tokens"] or math.inf)
    for row in [*choices[:SHOWN], *([] if cheapest in choices[:SHOWN] else [cheapest])]:
        seconds = row["target_s"] or 1e9 / row["useful_tokens_per_s"]
        usd = row["usd_per_billion_useful_tokens"] if target is None else row["target_usd"]
        lost = row["interruptions_per_hour"]
        rows.append(
            (
                ", ".join(row["clusters"]),
                row["name"] + ("" if row["within_limits"] else " (over the limit)"),
                format_duration(3600 / lost) if lost else "-",
                format_duration(seconds),
                "-" if usd is None else format_usd(usd),
            )
        )
    console.print()
    _print(console, f"To {count_} useful tokens", ("clusters", "best way", "lost every", "time", "USD"), rows)


def _explain(plan: Plan, console: Console) -> None:
    row, counts = plan.best, count(plan.job.model)
    flops = training_flops_per_token(plan.job.model, plan.job.sequence_length)
    console.print(
        f"\n[bold]Model[/]: {counts.total / 1e9:.4g} billion parameters, {counts.active / 1e9:.4g} active; trunk "
        f"{counts.trunk / 1e9:.4g}, experts {counts.experts / 1e9:.4g}; {flops / 1e9:.4g} GFLOPs per token"
    )
    if plan.job.model.trainable is not None:
        trained = count_trainable(plan.job.model)
        console.print(
            f"[bold]Trainable[/]: {trained.total:,} parameters; trunk {trained.trunk:,}, experts {trained.experts:,}"
        )
    _print(
        console,
        f"Seconds of a step of {_title(row)}",
        ("what", "seconds", "share"),
        [
            ("whole step", format_duration(row.prediction.step_s), "100%"),
            (
                "computes",
                format_duration(row.prediction.compute_utilisation * row.prediction.step_s),
                f"{row.prediction.compute_utilisation:.1%}",
            ),
            *(
                (
                    f"waits {wait_label(row, what)}",
                    format_duration(seconds),
                    f"{seconds / row.prediction.step_s:.1%}",
                )
                for what, seconds in row.prediction.terms.items()
            ),
        ],
    )
    _print(
        console,
        "Links, averaged over a round",
        ("link", "rate", "round trip", "per step", "busy", "USD per 10^9 tokens"),
        [_link(row, i, j, sent) for (i, j), sent in row.prediction.wan_bytes.items()],
    )
    _print(
        console,
        "Clusters",
        ("cluster", "ranks", "sequences", "experts", "states", "at peak", "host", "has"),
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
    console.print(
        f"Model FLOPs utilisation {row.prediction.mfu:.1%} of what the ranks sustain in matrix products. Loss penalty "
        f"{row.penalty.relative:.2%} ({row.penalty.source}){more}. Goodput {row.goodput:.2%}."
    )
    console.print("\n[bold]Where the figures are from[/]")
    for note in plan.notes:
        console.print(f"- {escape(note)}")


def _link(row: PlanRow, i: int, j: int, sent: float) -> tuple[str, ...]:
    path, back = row.fleet.paths[i, j], row.fleet.paths[j, i]
    usd = path.usd_per_gb * sent / row.tokens_per_step  # 1e9 bytes and 1e9 tokens
    return (
        f"{row.clusters[i]} to {row.clusters[j]}",
        format_rate(path.bytes_per_s),
        format_duration(path.one_way_s + back.one_way_s),
        format_size(sent),
        f"{sent / path.bytes_per_s / row.prediction.step_s:.1%}",
        f"{usd:,.2f}",
    )


def _print(console: Console, title: str, headings: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    if not rows:
        return
    table = Table(title=escape(title), title_justify="left")
    table.add_column(headings[0], overflow="fold")
    for heading in headings[1:]:
        table.add_column(heading, justify="right", overflow="fold")
    for row in rows:
        table.add_row(*map(escape, row))
    console.print(table)
