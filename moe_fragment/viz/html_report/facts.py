"""What the page of a run says beside its summary (`observe.tables`): plain texts from its log, fleet and recipe."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd

from moe_fragment.observe.tables import TextTable
from moe_fragment.settings.spelling import to_standard
from moe_fragment.settings.strategies import STRATEGIES
from moe_fragment.units import format_duration, format_rate, format_size
from moe_fragment.viz.data import traffic as frames
from moe_fragment.viz.figures.progress import notable
from moe_fragment.viz.figures.traffic import busiest
from moe_fragment.viz.run import Run

_LINKS = 12
"""Most rows of the table of links."""
_EVENTS = 30
"""Most rows of the table of events."""


def tiles(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """The numbers that most readers came for, each with its name and unit."""
    shown = [
        ("evaluation loss, nats per token", _number(summary["eval_loss"], "{:.3f}")),
        ("training loss at the end, nats per token", _number(summary["final_loss"], "{:.3f}")),
        ("tokens per second", _number(summary["tokens_per_second"], "{:,.0f}")),
        ("sent between clusters", format_size(sum(summary["wan_bytes"].values()))),
        ("of the (token, expert) pairs crossed", _number(summary["remote_fraction"], "{:.0%}")),
        ("relative error of the codec", _number(summary["codec_error"], "{:.2f}")),
    ]
    return [(value, name) for name, value in shown if value]


def when(run: Run) -> str:
    """First and last step of a run, as written by its clusters."""
    times = pd.to_datetime(run.log.steps["time"], unit="s")
    first, last = times.min(), times.max()
    end = f"{last:%H:%M}" if first.date() == last.date() else f"{last:%d %B %Y, %H:%M}"
    return f"{first:%d %B %Y, %H:%M} to {end} UTC".lstrip("0")


def setup(run: Run) -> TextTable:
    """What was trained and how, as far as the recipe says; the rest had its defaults."""
    recipe = {name: part for name, part in run.recipe.items() if isinstance(part, Mapping)}
    model, data, train = (recipe.get(name, {}) for name in ("model", "data", "train"))
    experts = f"{run.log.layers} MoE layers of {run.log.experts} experts"
    if per_token := (model.get("config") or {}).get("num_experts_per_tok"):
        experts += f", {per_token} for each token"
    rows = [
        ("model", model.get("pretrained") or model.get("architecture") or ""),
        ("experts", experts),
        ("placement and exchange", _written(recipe, "placement", "experts")),
        ("trunk sync", _written(recipe, "sync") or "exact, in every step"),
        ("sequences in a step", str(train.get("batch") or "")),
        ("tokens in a sequence", str(data.get("sequence_length") or "")),
        ("links", _range(run)),
    ]
    return TextTable(headings=(), rows=tuple((name, text) for name, text in rows if text), words=2)


def _written(recipe: Mapping[str, Mapping[str, Any]], *sections: str) -> str:
    """Plain fields of sections in a recipe, such as `strategy DiLoCo, every 20`; the one that names a way first."""
    fields = [
        (
            name,
            STRATEGIES[key].label
            if name == "strategy" and (key := recipe[section][name]) in STRATEGIES
            else value,
        )
        for section in sections
        for name, value in to_standard(recipe).get(section, {}).items()
        if not isinstance(value, Mapping)
    ]
    fields.sort(key=lambda field: field[0] not in ("preset", "strategy", "policy"))
    return ", ".join(f"{name} {value}".replace("_", " ") for name, value in fields)


def _range(run: Run) -> str:
    """Slowest and fastest link, and the latencies."""
    if run.topology is None or not run.topology.links:
        return ""
    rates = sorted({link.bandwidth_bytes_per_s for link in run.topology.links})
    delays = sorted({link.one_way_s for link in run.topology.links})
    speed = " to ".join(map(format_rate, dict.fromkeys((rates[0], rates[-1]))))
    delay = " to ".join(map(format_duration, dict.fromkeys((delays[0], delays[-1]))))
    return f"{speed}, {delay} one way" + (", emulated" if run.log.emulated else "")


def fleet(run: Run, summary: Mapping[str, Any]) -> TextTable:
    """A row for each cluster."""
    headings = ["cluster", "accelerator", "ranks", "experts held"]
    held = _held(run)
    rows = []
    for index, name in enumerate(run.clusters):
        cluster = None
        if run.topology is not None and name in run.topology.names:
            cluster = run.topology.clusters[run.topology.index(name)]
        rows.append(
            (
                name if name in summary["per_cluster"] else f"{name} (no log)",
                "not recorded" if cluster is None else cluster.accelerator,
                "" if cluster is None else str(cluster.size),
                held[index],
            )
        )
    return TextTable(caption="Clusters", headings=tuple(headings), rows=tuple(rows), words=2)


def _held(run: Run) -> list[str]:
    """Experts that each cluster holds, over all layers."""
    if not run.owners:
        return [""] * len(run.clusters)
    held = [holders for row in run.owners for holders in row]
    return [f"{sum(index in one for one in held):,} of {len(held):,}" for index in range(len(run.clusters))]


def links(run: Run) -> TextTable:
    """Capacity, payload and use of every direction of every link, first those with most of their capacity in use."""
    steps = run.log.step_numbers
    sent = frames.sent(run.log, steps)
    use = frames.use(sent, float(frames.elapsed(run.log).mean()), run.capacity)
    order = busiest(use, sent)
    rows = []
    for source, target in order[:_LINKS]:
        capacity, part = run.capacity[source, target], use[source, target]
        rows.append(
            (
                f"{run.clusters[source]} to {run.clusters[target]}",
                "" if np.isnan(capacity) else format_rate(capacity),
                _latency(run, source, target),
                format_size(sent[source, target] * len(steps)),
                format_size(sent[source, target]),
                "" if np.isnan(part) else f"{part:.1%}",
            )
        )
    rest = sum(sent[pair] for pair in order[_LINKS:]) * len(steps)
    return TextTable(
        caption="Links, the busiest first",
        headings=("link", "capacity", "one-way latency", "sent", "per step", "use"),
        rows=tuple(rows),
        rest=f"{len(order) - _LINKS} others carried {format_size(rest)} together." if rest else "",
    )


def _latency(run: Run, source: int, target: int) -> str:
    if run.topology is None:
        return ""
    ends = run.clusters[source], run.clusters[target]
    found = [link.one_way_s for link in run.topology.links if (link.source, link.target) == ends]
    return format_duration(found[0]) if found else ""


def events(run: Run) -> TextTable:
    """What happened beside checkpoints and evaluations; what several clusters say of the same step once."""
    happened = notable(run.log.events)
    shown = happened.tail(_EVENTS)
    left = len(happened) - len(shown)
    return TextTable(
        headings=("step", "clusters", "what happened"),
        rows=tuple((f"{row.step:,}", row.clusters, row.message) for row in shown.itertuples()),
        words=3,
        rest=f"{left:,} earlier ones are in events.jsonl." if left else "",
    )


def _number(value: float | None, form: str) -> str:
    return "" if value is None else form.format(value)
