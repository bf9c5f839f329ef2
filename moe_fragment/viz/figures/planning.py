"""Charts of the planner's predictions, drawn dashed or hatched to distinguish them from measurements."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from moe_fragment.planning.method_comparison import METHODS, utilisation
from moe_fragment.planning.search.result import MODES, PlanRow
from moe_fragment.units import format_duration, format_rate, format_size
from moe_fragment.viz.charts import Axis, Bars, Heatmap, Interval, Line, Lines, Mark, TableChart, Timeline
from moe_fragment.viz.data.planning import RATES, TARGETS, Methods
from moe_fragment.viz.render import palette

_KINDS = (*MODES.values(), "all replicated", "pipeline", "one cluster")
COLOURS = dict(zip(_KINDS, palette.PLANS, strict=True))
"""The colour of each plan category that `kind` returns."""
ACTIVITIES = {
    "computes": ("compute", palette.PARTS["compute"]),
    "exchange": ("dispatch wait", palette.PARTS["WAN wait"]),
    "sync": ("sync wait", palette.PARTS["local wait"]),
    "sends": ("link in use", palette.PARTS["other"]),
}
"""Legend label and colour of each activity in a timeline."""
NO_PLAN = "no plan fits; see the message above"


def kind(row: PlanRow) -> str:
    """Return a label for how a training plan splits the model across clusters, such as "pipeline"."""
    if len(row.clusters) == 1:
        return "one cluster"
    if row.candidate.mode.splits_layers:
        return "pipeline"
    return MODES[row.candidate.exchange] if any(row.candidate.pinned) else "all replicated"


def ranked_plans(rows: Sequence[PlanRow], title_suffix: str) -> Bars:
    """Plot the useful tokens per second of each plan, best first, coloured by how it distributes the model.

    "Useful" means that throughput is discounted for the extra tokens that the plan needs to reach the same loss.
    """
    throughputs = np.array([row.useful_tokens_per_s / 1e3 for row in rows])
    kinds = list(dict.fromkeys(map(kind, rows)))
    return Bars(
        title=f"Ranked plans{title_suffix}",
        x=Axis(
            label="useful tokens per second (thousands)",
            span=(0.0, 1.2 * float(throughputs.max(initial=1.0))),
        ),
        names=tuple(f"{rank} {row.method}" for rank, row in enumerate(rows, start=1)),
        parts=tuple(
            (name, np.where([kind(row) == name for row in rows], throughputs, 0.0), COLOURS[name])
            for name in kinds
        ),
        texts=tuple(f"{value:,.0f}" if value >= 10 else f"{value:.2g}" for value in throughputs),
        predicted=True,
        empty=NO_PLAN,
    )


def plan_table(rows: Sequence[PlanRow], chosen: int | None, title_suffix: str) -> TableChart:
    """Tabulate the ranked plans, highlighting the row at index `chosen`."""
    return TableChart(
        title=f"Plan details{title_suffix}; USD per 10^9 tokens",
        headings=(
            "",
            "plan",
            "experts",
            "clusters",
            "step",
            "compute",
            "WAN/step",
            "rank memory",
            "USD / 10^9",
        ),
        rows=tuple(_cells(rank, row) for rank, row in enumerate(rows, start=1)),
        widths=(0.4, 4.0, 4.9, 1.0, 1.3, 1.1, 1.2, 1.7, 1.4),
        chosen=chosen,
        empty=NO_PLAN,
    )


def _cells(rank: int, row: PlanRow) -> tuple[str, ...]:
    prediction = row.prediction
    price = row.usd_per_billion_tokens
    used, site = max(
        zip(prediction.memory, row.fleet.sites, strict=True),
        key=lambda pair: pair[0].total / pair[1].memory_bytes,
    )
    fraction = "" if site.memory_bytes == float("inf") else f" ({used.total / site.memory_bytes:.0%})"
    return (
        str(rank),
        row.name,
        row.placement,
        str(len(row.clusters)),
        format_duration(prediction.step_s),
        f"{prediction.compute_utilisation:.0%}",
        format_size(sum(prediction.wan_bytes.values())),
        f"{format_size(used.total)}{fraction}{', OOM' if row.too_full else ''}",
        "?" if price is None else f"{price:,.0f}" if price >= 10 else f"{price:.2g}",
    )


def utilisation_curves(methods: Methods, every: int) -> Lines:
    """Plot each sync method's compute utilisation against cross-cluster bandwidth, marking the current bandwidth.

    `every` is the number of steps between syncs, shown in the title.
    """
    now = methods.rate
    return Lines(
        title=f"Compute utilisation by bandwidth, H = {every}",
        caption=_utilisation_caption(methods),
        x=Axis(label="slowest link, one way (Gbit/s; dotted: current)", log=True),
        y=Axis(label="compute utilisation (%)", span=(0.0, 102.0)),
        lines=tuple(
            Line(label=name, x=8e-9 * curve.rates, y=100 * curve.used, colour=_colour(name), predicted=True)
            for name, curve in methods.curves.items()
        ),
        marks=(Mark(x=8e-9 * now, label=f"current: {format_rate(now)}", colour=palette.INK),)
        if methods.curves
        else (),
        empty=NO_PLAN,
    )


def _utilisation_caption(methods: Methods) -> str:
    """Return a caption that names the method with the highest utilisation at the current bandwidth."""
    if not methods.curves:
        return ""
    used = {name: utilisation(row.prediction) for name, row in methods.rows.items()}
    best = max(used, key=used.__getitem__)
    return f"Best at {format_rate(methods.rate)}: {best}, {used[best]:.0%} including local collectives."


def _colour(method: str) -> str:
    return palette.run(list(METHODS).index(method))


def needed_bandwidth(methods: Methods, every: int) -> Heatmap:
    """Plot the bandwidth that each sync method needs to reach each compute utilisation target.

    `every` is the number of steps between syncs, shown in the title.
    """
    top = float(RATES[-1])
    needed = methods.needed
    return Heatmap(
        title=f"Required bandwidth, H = {every}",
        caption=_bandwidth_caption(methods),
        x=Axis(label="compute utilisation", ticks=tuple(f"{target:.0%}" for target in TARGETS)),
        y=Axis(label="", ticks=tuple(methods.curves)),
        values=8e-6 * np.minimum(needed, top),
        unit="Mbit/s",
        log=True,
        top=8e-6 * top,
        texts=tuple(tuple(map(_rate, row)) for row in needed),
        empty=NO_PLAN,
    )


def _bandwidth_caption(methods: Methods) -> str:
    needed = {name: float(row[0]) for name, row in zip(methods.curves, methods.needed, strict=True)}
    best = min(needed, key=needed.__getitem__, default="")
    if not best or needed[best] == float("inf"):
        return ""
    return f"Lowest for {TARGETS[0]:.0%}: {best}, {_rate(needed[best])}."


def _rate(needed: float) -> str:
    if needed == float("inf"):
        return "never"
    if needed <= RATES[0]:
        return f"< {format_rate(float(RATES[0]))}"
    return format_rate(float(f"{needed * 8:.2g}") / 8)


def timelines(methods: Methods, every: int) -> Timeline:
    """Plot a timeline of one synchronization for each sync method.

    Each timeline shows compute, idle time and the transfers on the busiest link. `every` is the number of steps between
    syncs, shown in the title.
    """
    return Timeline(
        title=f"Timeline around a sync, H = {every}",
        lanes=tuple(methods.spans),
        intervals=tuple(
            Interval(
                lane=rank,
                start_s=span.start_s,
                end_s=span.end_s,
                label=ACTIVITIES[span.doing][0],
                colour=ACTIVITIES[span.doing][1],
                thin=span.doing == "sends",
            )
            for activity in ACTIVITIES
            for rank, spans in enumerate(methods.spans.values())
            for span in spans
            if span.doing == activity
        ),
        x=Axis(label="time (s)", span=(0.0, methods.seconds)),
        empty=NO_PLAN,
    )


def advice_table(texts: Sequence[str]) -> TableChart:
    """Return the planner's advice as a one-column table.

    A table is used so that the advice also appears when a notebook shows a static image instead of live widgets.
    """
    return TableChart(title="", headings=("Advice",), rows=tuple((text,) for text in texts), widths=(1.0,))
