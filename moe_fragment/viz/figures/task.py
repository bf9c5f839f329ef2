"""Charts of a sweep's test results against its traffic, and of the time to reach a loss."""

from __future__ import annotations

import math
from collections.abc import Mapping

import pandas as pd

from moe_fragment.observe.paired_comparison import ERROR_BARS, error_bar
from moe_fragment.observe.task_results import HEADINGS, Estimate
from moe_fragment.units import format_duration, parse_size
from moe_fragment.viz.charts import Axis, Bars, Line, Lines, TableChart, ceiling, floats
from moe_fragment.viz.data.task import TaskSweep
from moe_fragment.viz.render import palette

_MB = parse_size("1 MB")
_LABEL_ROOM = 1.3
"""Factor by which the axis exceeds the longest bar, so that its label fits."""


def accuracy(sweep: TaskSweep) -> Lines:
    """Plot each run's exact-match accuracy against the bytes that it sent."""
    estimates = {name: sweep.results[name].accuracy for name in sweep.curves}
    return _against_bytes(sweep, estimates, title="Accuracy against traffic", axis="exact answers (%)")


def loss(sweep: TaskSweep) -> Lines:
    """Plot each run's test loss against the bytes that it sent."""
    estimates = {name: sweep.results[name].loss for name in sweep.curves}
    return _against_bytes(sweep, estimates, title="Test loss against traffic", axis="loss (nats per token)")


def _against_bytes(sweep: TaskSweep, estimates: Mapping[str, Estimate], *, title: str, axis: str) -> Lines:
    """Plot a point for each run. A logarithmic axis has no zero, so a run without traffic is a horizontal line."""
    sent = {name: result.wan_bytes / _MB for name, result in sweep.results.items() if result.wan_bytes}
    ends = [min(sent.values(), default=1.0) / 2, max(sent.values(), default=1.0) * 2]
    lines = []
    for name, estimate in estimates.items():
        x = floats([sent[name]] if name in sent else ends)
        y = floats([estimate.mean] * len(x))
        low, high = (floats([end] * len(x)) for end in error_bar(estimate.values))
        lines.append(
            Line(
                label=name,
                x=x,
                y=y,
                colour=_colour(sweep, name),
                band=None if estimate.margin is None else (low, high),
                points=name in sent,
                texts=(f"{name}: {estimate:.3g}",) * len(x),
            )
        )
    has_intervals = any(line.band is not None for line in lines)
    caption = f"Means with {ERROR_BARS}." if has_intervals else "One seed, so there are no intervals."
    if estimates.keys() - sent.keys():
        caption += " Lines are runs that send nothing."
    return Lines(
        title=title,
        caption=caption,
        x=Axis(label="sent by all clusters (MB)", log=True),
        y=Axis(label=axis),
        lines=tuple(lines),
    )


def loss_over_time(sweep: TaskSweep, curves: Mapping[str, pd.DataFrame], target: float) -> Lines:
    """Plot the result of `TaskSweep.timed_curves`, and the `target` loss."""
    lines = [
        Line(
            label=name,
            x=floats(curve["seconds"]),
            y=floats(curve["eval_loss"]),
            colour=_colour(sweep, name),
            predicted=True,
            points=len(curve) == 1,
        )
        for name, curve in curves.items()
    ]
    ends = floats([min(line.x[0] for line in lines), max(line.x[-1] for line in lines)])
    return Lines(
        title="Held-out loss against predicted time",
        caption="Compute plus transfer time. Latency, which costs token dispatch the most, is left out.",
        x=Axis(label="time (s)", log=True),
        y=Axis(label="loss (nats per token)"),
        lines=(*lines, Line(label="target", x=ends, y=floats([target, target]), colour=palette.GREY)),
    )


def time_to_loss(seconds: Mapping[str, float], target: float) -> Bars:
    """Rank the runs by their time to the `target` loss, which is NaN for those that do not reach it."""
    reached = sorted((name for name in seconds if not math.isnan(seconds[name])), key=seconds.__getitem__)
    missed = [name for name in seconds if name not in reached]
    lengths = floats([seconds[name] for name in reached] + [0.0] * len(missed))
    return Bars(
        title=f"Time to a held-out loss of {target:.3g}",
        caption=f"{reached[0]} reaches it first." if reached else "No run reaches it.",
        x=Axis(label="time (s)", span=(0, ceiling(_LABEL_ROOM * lengths))),
        names=(*reached, *missed),
        parts=(("compute and transfer", lengths, palette.GREY),),
        texts=tuple(format_duration(seconds[name]) for name in reached) + ("not reached",) * len(missed),
        predicted=True,
    )


def summary(sweep: TaskSweep) -> TableChart:
    """Tabulate the test results."""
    return TableChart(
        title="Test results of the exported models",
        caption="Changes are relative to the sweep's first run, and are paired by seed.",
        headings=HEADINGS,
        rows=tuple(result.cells() for result in sweep.results.values()),
        widths=(3, 1, 2, 2, 2, 2, 2),
    )


def _colour(sweep: TaskSweep, name: str) -> str:
    return palette.run(list(sweep.results).index(name))
