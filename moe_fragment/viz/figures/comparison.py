"""Charts that compare runs: loss curves, step times, totals and recipe differences."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from moe_fragment.settings.spelling import to_standard
from moe_fragment.units import format_duration, format_size
from moe_fragment.viz.charts import Axis, Bars, Floats, Line, Lines, TableChart
from moe_fragment.viz.data.comparison import RunSnapshot, differences
from moe_fragment.viz.data.sweep import SeededRun
from moe_fragment.viz.figures.outages import compared_outage_spans, mark_outages
from moe_fragment.viz.figures.progress import LOSS, TIMES, bar_limits
from moe_fragment.viz.render.palette import PARTS

_MAX_DIFFERENCES = 14
_MAX_VALUE_CHARS = 60


def link_label(runs: Iterable[RunSnapshot | SeededRun]) -> str:
    """Return a label that states whether the runs used real or emulated links."""
    emulated = {run.emulated for run in runs}
    if len(emulated) > 1:
        return "some links emulated"
    return "emulated links" if True in emulated else "real links"


def losses(
    runs: Mapping[str, RunSnapshot], colours: Mapping[str, str], against: str, smooth: int, *, held_out: bool
) -> Lines:
    """Plot each run's loss against steps, tokens, bytes or seconds.

    Args:
        against: the x axis: "step", "tokens", "wan_bytes" (cross-cluster traffic) or "seconds".
        smooth: the number of steps over which training loss is averaged.
        held_out: whether to plot evaluation loss instead of training loss.
    """
    x_label, scale = {
        "step": ("step", 1.0),
        "tokens": ("training tokens (thousands)", 1e-3),
        "wan_bytes": ("cumulative WAN traffic (MB)", 1e-6),
        "seconds": (f"training time (s, {link_label(runs.values())})", 1.0),
    }[against]
    lines = []
    for name, run in runs.items():
        x, y = run.held_out(against) if held_out else run.loss(against, smooth)
        lines.append(Line(label=name, x=scale * x, y=y, colour=colours[name], points=len(x) == 1))
    ends = {line.label: float(line.y[-1]) for line in lines if len(line.y) and np.isfinite(line.y[-1])}
    best = min(ends, key=ends.__getitem__, default="")
    mean = "" if held_out or smooth == 1 else f", mean of {smooth} steps"
    chart = Lines(
        title="Held-out loss" if held_out else "Training loss",
        caption=f"Lowest final loss{mean}: {best}, {ends[best]:.3f}." if len(ends) > 1 else "",
        x=Axis(label=x_label),
        y=Axis(label=LOSS),
        lines=tuple(lines),
        empty="no evaluations recorded" if held_out else "no step yet",
    )
    return with_outages(chart, runs, colours) if against == "step" else chart


def with_outages(
    chart: Lines, runs: Mapping[str, RunSnapshot | SeededRun], colours: Mapping[str, str]
) -> Lines:
    """Return a chart over steps with each run's outages shaded in that run's colour."""
    outages = [
        span
        for name, run in runs.items()
        for span in compared_outage_spans(run.absences, name, colours[name])
    ]
    return mark_outages(chart, outages)


def step_times(runs: Mapping[str, RunSnapshot]) -> Bars:
    """Plot each run's step time breakdown, averaged over steps and clusters."""
    shown = {name: run.progress for name, run in runs.items() if len(run.progress)}
    means = {
        metric: np.array(
            [progress.metric(metric).sum() / progress.metric("recorded").sum() for progress in shown.values()]
        )
        for metric in ("step_s", *TIMES.values())
    }
    parts = {label: means[metric] for label, metric in TIMES.items()}
    parts["other"] = np.clip(means["step_s"] - sum(parts.values()), 0.0, None)
    return Bars(
        title=f"Step time ({link_label(runs.values())})",
        caption=_utilisation_caption(shown, parts),
        x=Axis(label="mean per step and cluster (s)", span=bar_limits(parts.values(), 1.2)),
        names=tuple(shown),
        parts=tuple((label, seconds, PARTS[label]) for label, seconds in parts.items()),
        texts=tuple(map(format_duration, means["step_s"])),
        empty="no step yet",
    )


def _utilisation_caption(names: Iterable[str], parts: Mapping[str, Floats]) -> str:
    total = sum(parts.values())
    used = {name: part for name, part in zip(names, parts["compute"] / total, strict=True) if part > 0}
    best = max(used, key=used.__getitem__, default="")
    return f"{best} has the highest compute utilisation: {used[best]:.0%}." if len(used) > 1 else ""


def totals(runs: Mapping[str, RunSnapshot]) -> TableChart:
    """Tabulate the steps, tokens, loss, throughput and traffic of each run."""
    columns = {
        "steps": ("steps", "{:,.0f}".format),
        "tokens": ("tokens", "{:,.0f}".format),
        "final_loss": ("training loss", "{:.3f}".format),
        "eval_loss": ("held-out loss", "{:.3f}".format),
        "tokens_per_second": ("tokens/s", "{:,.0f}".format),
        "wan_bytes": ("sent", format_size),
        "remote_fraction": ("remote pairs", "{:.0%}".format),
    }
    rows = []
    for name, run in runs.items():
        fields = run.totals
        rows.append(
            (
                name,
                *("" if math.isnan(fields[key]) else fmt(fields[key]) for key, (_, fmt) in columns.items()),
            )
        )
    return TableChart(
        title="Run totals",
        headings=("run", *(heading for heading, _ in columns.values())),
        rows=tuple(rows),
        widths=(2, *(1 for _ in columns)),
        empty="choose runs above",
    )


def recipes(runs: Mapping[str, RunSnapshot]) -> TableChart:
    """Tabulate the recipe fields that differ between the runs."""
    fields = differences([to_standard(run.recipe) for run in runs.values()])
    omitted = len(fields) - _MAX_DIFFERENCES
    return TableChart(
        title="Recipe differences"
        + (f" (the first {_MAX_DIFFERENCES} of {len(fields)} fields)" if omitted > 0 else ""),
        headings=("field", *runs),
        rows=tuple(
            (name, *map(_format_value, values)) for name, values in list(fields.items())[:_MAX_DIFFERENCES]
        ),
        widths=(1.3, *(1 for _ in runs)),
        empty="the recipes are identical" if len(runs) > 1 else "add a second run to compare",
    )


def _format_value(value: Any) -> str:
    if value is None:
        return "default"
    text = value if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= _MAX_VALUE_CHARS else f"{text[:_MAX_VALUE_CHARS]} ..."
