"""What a fleet could do: charts from the planner's predictions, all of them dashed or hatched."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.planning.method_comparison import METHODS, utilisation
from moe_fragment.planning.search.result import MODES, PlanRow
from moe_fragment.units import format_duration, format_rate, format_size
from moe_fragment.viz.charts import (
    Axis,
    Bars,
    Heatmap,
    Interval,
    Line,
    Lines,
    Mark,
    TableChart,
    Timeline,
)
from moe_fragment.viz.data.planning import RATES, TARGETS, Methods
from moe_fragment.viz.render import palette

COLOURS = dict(
    zip(
        (
            "token dispatch",
            "weight fetching",
            "local routing",
            "all replicated",
            "layers split",
            "one cluster",
        ),
        palette.PLANS,
        strict=True,
    )
)
"""Colour of each `kind`."""
DOING = {
    "computes": ("computes", palette.PARTS["compute"]),
    "exchange": ("waits for tokens", palette.PARTS["WAN wait"]),
    "sync": ("waits for the sync", palette.PARTS["local wait"]),
    "sends": ("link in use", palette.PARTS["other"]),
}
"""Words and colour of a span."""
NOTHING = "nothing fits: see the sentence above"


def kind(row: PlanRow) -> str:
    """What crosses between clusters, in two words."""
    if len(row.clusters) == 1:
        return "one cluster"
    if row.candidate.strategy == "pipeline":
        return "layers split"
    return MODES[row.candidate.exchange] if any(row.candidate.pinned) else "all replicated"


def ranked_plans(rows: Sequence[PlanRow], words: str) -> Bars:
    """Useful tokens per second of each plan, coloured by what crosses for experts.

    Args:
        rows: the best first.
        words: on how far the search is, in the title.
    """
    paces = np.array([row.useful_tokens_per_s / 1e3 for row in rows])
    kinds = list(dict.fromkeys(map(kind, rows)))
    return Bars(
        title=f"Ranked plans{words}",
        x=Axis(label="useful tokens per second (thousands)", span=(0.0, 1.2 * float(paces.max(initial=1.0)))),
        names=tuple(f"{place} {row.method}" for place, row in enumerate(rows, start=1)),
        parts=tuple(
            (name, np.where([kind(row) == name for row in rows], paces, 0.0), COLOURS[name]) for name in kinds
        ),
        texts=tuple(f"{pace:,.0f}" if pace >= 10 else f"{pace:.2g}" for pace in paces),
        predicted=True,
        empty=NOTHING,
    )


def plan_table(rows: Sequence[PlanRow], chosen: int | None, words: str) -> TableChart:
    """A table of the ranked plans.

    Args:
        rows: the best first.
        chosen: place of the one that is told about.
        words: on how far the search is, in the title.
    """
    return TableChart(
        title=f"Ranked plans in numbers{words}; USD per 10^9 tokens",
        headings=(
            "",
            "plan",
            "experts",
            "clusters",
            "step",
            "computes",
            "WAN a step",
            "fullest rank",
            "USD / 10^9",
        ),
        rows=tuple(_cells(place, row) for place, row in enumerate(rows, start=1)),
        widths=(0.4, 4.1, 3.3, 1.0, 1.5, 1.2, 1.2, 1.7, 1.3),
        chosen=chosen,
        empty=NOTHING,
    )


def _cells(place: int, row: PlanRow) -> tuple[str, ...]:
    found, price = row.prediction, row.usd_per_billion_tokens
    used, site = max(
        zip(found.memory, row.fleet.sites, strict=True), key=lambda pair: pair[0].total / pair[1].memory_bytes
    )
    has = "" if site.memory_bytes == float("inf") else f" ({used.total / site.memory_bytes:.0%})"
    return (
        str(place),
        row.name,
        row.placement,
        str(len(row.clusters)),
        format_duration(found.step_s),
        f"{found.compute_utilisation:.0%}",
        format_size(sum(found.wan_bytes.values())),
        f"{format_size(used.total)}{has}{', too full' if row.too_full else ''}",
        "?" if price is None else f"{price:,.0f}" if price >= 10 else f"{price:.2g}",
    )


def utilisation_curves(found: Methods, every: int) -> Lines:
    """Compute utilisation of each method over the bandwidth between clusters, and where the fleet is."""
    now = found.rate
    return Lines(
        title=f"Compute utilisation by bandwidth, H = {every}",
        caption=_most_used(found),
        x=Axis(label="slowest link, one way (Gbit/s; dotted: now)", log=True),
        y=Axis(label="compute utilisation (%)", span=(0.0, 102.0)),
        lines=tuple(
            Line(label=name, x=8e-9 * curve.rates, y=100 * curve.used, colour=_colour(name), predicted=True)
            for name, curve in found.curves.items()
        ),
        marks=(Mark(x=8e-9 * now, label=f"now: {format_rate(now)}", colour=palette.INK),)
        if found.curves
        else (),
        empty=NOTHING,
    )


def _most_used(found: Methods) -> str:
    """A sentence on the method that keeps the fleet busiest over its present links."""
    if not found.curves:
        return ""
    used = {name: utilisation(row.prediction) for name, row in found.rows.items()}
    best = max(used, key=used.__getitem__)
    return f"Most at {format_rate(found.rate)}: {best}, {used[best]:.0%} with the clusters' own collectives."


def _colour(method: str) -> str:
    return palette.run(list(METHODS).index(method))


def needed_bandwidth(found: Methods, every: int) -> Heatmap:
    """A table of bandwidths, from cheap to expensive."""
    top = float(RATES[-1])
    needed = found.needed
    return Heatmap(
        title=f"Bandwidth needed for a compute utilisation, H = {every}",
        caption=_least_needed(found),
        x=Axis(label="compute utilisation", ticks=tuple(f"{target:.0%}" for target in TARGETS)),
        y=Axis(label="", ticks=tuple(found.curves)),
        values=8e-6 * np.minimum(needed, top),
        unit="Mbit/s",
        log=True,
        top=8e-6 * top,
        texts=tuple(tuple(map(_rate, row)) for row in needed),
        empty=NOTHING,
    )


def _least_needed(found: Methods) -> str:
    needed = {name: float(row[0]) for name, row in zip(found.curves, found.needed, strict=True)}
    best = min(needed, key=needed.__getitem__, default="")
    if not best or needed[best] == float("inf"):
        return ""
    return f"Least for {TARGETS[0]:.0%}: {best}, {_rate(needed[best])}."


def _rate(needed: float) -> str:
    if needed == float("inf"):
        return "never"
    if needed <= RATES[0]:
        return f"< {format_rate(float(RATES[0]))}"
    number, unit = format_rate(float(f"{needed * 8:.2g}") / 8).split()
    return f"{number} {unit}"


def timelines(found: Methods, every: int) -> Timeline:
    """What the clusters do around a sync under each method, and below it their busiest link."""
    return Timeline(
        title=f"Around a sync, H = {every}",
        lanes=tuple(found.spans),
        intervals=tuple(
            Interval(
                lane=place,
                start_s=span.start_s,
                end_s=span.end_s,
                label=DOING[span.doing][0],
                colour=DOING[span.doing][1],
                thin=span.doing == "sends",
            )
            for doing in DOING
            for place, spans in enumerate(found.spans.values())
            for span in spans
            if span.doing == doing
        ),
        x=Axis(label="time (s)", span=(0.0, found.seconds)),
        empty=NOTHING,
    )


def sentences(texts: Sequence[str]) -> TableChart:
    """What a plan says in words, for readers without a kernel."""
    return TableChart(title="", headings=("In words",), rows=tuple((text,) for text in texts), widths=(1.0,))
