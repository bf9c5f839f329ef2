"""Prints ranked plans, one per line, with as many columns as the terminal has room for."""

from __future__ import annotations

from collections.abc import Sequence

from rich.console import Console

from moe_fragment.planning.search.advice import format_usd
from moe_fragment.planning.search.loss_penalty import Penalty
from moe_fragment.planning.search.result import PlanRow
from moe_fragment.units import format_duration, format_size

_DROP_ORDER = ("tokens/s", "memory", "settings", "WAN", "on", "busy", "step", "USD", "loss")
"""Columns that are hidden, in this order, until the table fits."""
_LEFT_ALIGNED = ("strategy", "settings", "experts", "on")
_EXCHANGES = {"tokens": "dispatch", "weights": "fetch", "replicas": "frozen", "local": "masked"}
_LEGEND = {
    "strategy": "Each line is the best plan of its kind. H: steps between syncs.",
    "experts": (
        "experts: dispatch tokens, fetch weights, frozen replicas, or masked (local routing); /10 masked in 9 of 10 "
        "steps; +r half replicated."
    ),
    "useful/s": "useful/s: tokens/s discounted by the loss penalty.",
    "busy": "busy: compute share of a step.",
    "WAN": "WAN: per step, all links.",
    "memory": "memory: peak per rank.",
    "loss": "loss: expected increase; >= partly unknown.",
    "USD": "USD: per 10^9 tokens.",
}


def print_ranking(console: Console, title: str, ranked: Sequence[tuple[int, PlanRow]]) -> None:
    """Print a table of (position in the ranking, plan) pairs, followed by a legend of its columns."""
    rows = [{"#": f"{'!' * is_over_limit(row)}{rank}", **cells(row)} for rank, row in ranked]
    if all(len(row.clusters) == 1 for _, row in ranked):  # Only the layout tells these plans apart.
        for line, (_, row) in zip(rows, ranked, strict=True):
            line.update(strategy=_layout(row), experts="", clusters="", loss="")
    columns = [name for name in rows[0] if any(line[name] for line in rows)]
    rows.insert(0, {name: name for name in columns})
    widths = {name: max(len(line[name]) for line in rows) for name in columns}
    for name in _DROP_ORDER:
        if sum(widths.values()) + 2 * (len(widths) - 1) > console.width:
            widths.pop(name, None)
    console.print(title, style="bold")
    for line in rows:
        padded = (f"{line[name]:{'<' if name in _LEFT_ALIGNED else '>'}{widths[name]}}" for name in widths)
        console.print("  ".join(padded), markup=False, no_wrap=True, overflow="ellipsis")
    legend = [text for name, text in _LEGEND.items() if name in widths]
    if "experts" not in widths:
        legend[0] = "PP: pipeline stages. EP: expert parallel. AC: activation checkpointing."
    if "loss" in widths and any(row.penalty.not_measured for _, row in ranked):
        legend.append("?: loss not measured.")
    if any(is_over_limit(row) for _, row in ranked):
        legend.append("!: over the limit on cost, time or memory.")
    console.print(*legend, "--verbose shows each plan in full.\n", style="dim", markup=False)


def is_over_limit(row: PlanRow) -> bool:
    """Return whether a plan exceeds the budget, the deadline or a cluster's memory."""
    return row.excess > 1 or bool(row.too_full)


def cells(row: PlanRow) -> dict[str, str]:
    """Format a plan's values, keyed by column heading."""
    c = row.candidate
    prediction = row.prediction
    price = row.usd_per_billion_tokens
    strategy = row.method + (f" H={c.every}" if c.every > 1 else "")
    settings = row.name.removeprefix(strategy).strip()
    experts = "replicated"
    if len(row.clusters) == 1:
        strategy = f"{row.clusters[0][:16]} alone"
        experts = "all local"
    elif c.mode.splits_layers:
        strategy = "pipeline"
        experts = "by layer"
    elif any(c.pinned):
        interval = f"/{c.exchange_every}" if c.exchange_every > 1 else ""
        experts = _EXCHANGES[c.exchange] + interval + ("+r" if c.replicated else "")
    return {
        "strategy": strategy,
        "settings": settings,
        "experts": experts,
        "clusters": str(len(row.clusters)),
        "on": ", ".join(row.clusters),
        "step": format_duration(prediction.step_s),
        "tokens/s": _format_range(row.tokens_per_s, row.best_case.tokens_per_s),
        "useful/s": _format_range(row.useful_tokens_per_s, row.best_case.useful_tokens_per_s),
        "busy": f"{prediction.compute_utilisation:.0%}",
        "WAN": format_size(sum(prediction.wan_bytes.values())),
        "memory": format_size(max(used.total for used in prediction.memory)),
        "loss": _format_loss(row.penalty),
        "USD": "" if price is None else format_usd(price),
    }


def _format_loss(penalty: Penalty) -> str:
    if penalty.not_measured:
        return "?"
    if penalty.interval is not None:
        return f"~{penalty.rounded:.0%}"
    return (">=" if penalty.unknown else "") + (f"{penalty.relative:.1%}" if penalty.relative else "0")


def _format_range(low: float, high: float) -> str:
    """Format a range of rates compactly, such as `151-270k`. If both ends round alike, give only `low`."""
    scale, suffix = (1e6, "M") if high >= 1e6 else (1e3, "k") if high >= 1e3 else (1.0, "")
    decimals = (high < 100 * scale) + (high < 10 * scale)
    ends = dict.fromkeys(f"{rate / scale:.{decimals}f}" for rate in (low, high))
    return "-".join(ends) + suffix if len(ends) == 2 else f"{low:,.0f}"


def _layout(row: PlanRow) -> str:
    c = row.candidate
    options = {
        f"PP={c.stages}": c.stages > 1,
        "EP": c.expert_parallel,
        "AC" if c.recompute is True else f"AC={c.recompute}": bool(c.recompute),
        "offload": c.offload,
    }
    return " ".join([f"ZeRO-{c.zero}", *(name for name, is_used in options.items() if is_used)])
