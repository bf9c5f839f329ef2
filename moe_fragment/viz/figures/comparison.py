"""Runs side by side: curves over each other, what each came to, and where their recipes differ."""

from __future__ import annotations

import json
import math
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np

from moe_fragment.settings.spelling import to_standard
from moe_fragment.units import format_duration, format_size
from moe_fragment.viz.charts import Axis, Bars, Floats, Line, Lines, TableChart
from moe_fragment.viz.data.comparison import Compared, differences
from moe_fragment.viz.data.sweep import SeededRun
from moe_fragment.viz.figures.progress import LOSS, TIMES, room
from moe_fragment.viz.render.palette import PARTS

_DIFFERENCES = 14
"""Most rows of the table of differences."""
_LONG = 60
"""Most letters of a value in it."""


def links(runs: Iterable[Compared | SeededRun]) -> str:
    """How the links of runs were made, without which their seconds mean little."""
    emulated = {run.emulated for run in runs}
    if len(emulated) > 1:
        return "some links emulated"
    return "emulated links" if True in emulated else "real links"


def losses(
    runs: Mapping[str, Compared], colours: Mapping[str, str], against: str, smooth: int, *, held_out: bool
) -> Lines:
    """Loss curves over each other.

    Args:
        runs: by name.
        colours: of the same.
        against: one of `frames_compare.AXES`.
        smooth: training losses are means over so many steps.
        held_out: the losses of evaluations instead.
    """
    words, scale = {
        "step": ("step", 1.0),
        "tokens": ("tokens trained on (thousands)", 1e-3),
        "wan_bytes": ("sent between clusters so far (MB)", 1e-6),
        "seconds": (f"training time (s, {links(runs.values())})", 1.0),
    }[against]
    lines = []
    for name, run in runs.items():
        x, y = run.held_out(against) if held_out else run.loss(against, smooth)
        lines.append(Line(label=name, x=scale * x, y=y, colour=colours[name], points=len(x) == 1))
    ends = {line.label: float(line.y[-1]) for line in lines if len(line.y) and np.isfinite(line.y[-1])}
    best = min(ends, key=ends.__getitem__, default="")
    mean = "" if held_out or smooth == 1 else f", mean of {smooth} steps"
    return Lines(
        title="Held-out loss" if held_out else "Training loss",
        caption=f"Lowest at the end{mean}: {best}, {ends[best]:.3f}." if len(ends) > 1 else "",
        x=Axis(label=words),
        y=Axis(label=LOSS),
        lines=tuple(lines),
        empty="none of these runs was evaluated yet" if held_out else "no step yet",
    )


def times(runs: Mapping[str, Compared]) -> Bars:
    """Where the time of a step goes, mean over steps and clusters."""
    shown = {name: run.progress for name, run in runs.items() if len(run.progress)}
    means = {
        what: np.array([one.of(what).sum() / one.of("recorded").sum() for one in shown.values()])
        for what in ("step_s", *TIMES.values())
    }
    parts = {label: means[what] for label, what in TIMES.items()}
    parts["other"] = np.clip(means["step_s"] - sum(parts.values()), 0.0, None)
    return Bars(
        title=f"Time of a step ({links(runs.values())})",
        caption=_computes_most(shown, parts),
        x=Axis(label="mean per step and cluster (s)", span=room(parts.values(), 1.2)),
        names=tuple(shown),
        parts=tuple((label, seconds, PARTS[label]) for label, seconds in parts.items()),
        texts=tuple(map(format_duration, means["step_s"])),
        empty="no step yet",
    )


def _computes_most(names: Iterable[str], parts: Mapping[str, Floats]) -> str:
    whole = sum(parts.values())
    used = {name: part for name, part in zip(names, parts["compute"] / whole, strict=True) if part > 0}
    best = max(used, key=used.__getitem__, default="")
    return f"{best} computes for the largest part of its time: {used[best]:.0%}." if len(used) > 1 else ""


def totals(runs: Mapping[str, Compared]) -> TableChart:
    """A row for each run."""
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
        found = run.totals
        rows.append(
            (name, *("" if math.isnan(found[key]) else say(found[key]) for key, (_, say) in columns.items()))
        )
    return TableChart(
        title="What each run came to",
        headings=("run", *(heading for heading, _ in columns.values())),
        rows=tuple(rows),
        widths=(2, *(1 for _ in columns)),
        empty="choose runs above",
    )


def recipes(runs: Mapping[str, Compared]) -> TableChart:
    """A row for each field in which recipes differ."""
    found = differences([to_standard(run.recipe) for run in runs.values()])
    left = len(found) - _DIFFERENCES
    return TableChart(
        title="Where their recipes differ"
        + (f" (the first {_DIFFERENCES} of {len(found)} fields)" if left > 0 else ""),
        headings=("field", *runs),
        rows=tuple((name, *map(_said, values)) for name, values in list(found.items())[:_DIFFERENCES]),
        widths=(1.3, *(1 for _ in runs)),
        empty="all in the same" if len(runs) > 1 else "one run alone differs from none",
    )


def _said(value: Any) -> str:
    if value is None:
        return "default"
    text = value if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= _LONG else f"{text[:_LONG]} ..."
