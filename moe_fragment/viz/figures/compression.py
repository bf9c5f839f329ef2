"""Charts of the trade-off between cross-cluster traffic and loss."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from moe_fragment.units import format_size
from moe_fragment.viz.charts import Axis, Floats, Line, Lines
from moe_fragment.viz.data.sweep import SeededRun, SeedSpread
from moe_fragment.viz.figures.comparison import link_label, with_outages
from moe_fragment.viz.render import palette

LOSS = "held-out loss (nats per token)"
_SYNC_METRICS = {
    "codec_error": (
        "Compression error",
        "Relative to the uncompressed update.",
        "relative L2 error",
        "no codec or no outer steps",
    ),
    "error_feedback_norm": (
        "Error-feedback residual",
        "Compression error that is carried over to the next outer step.",
        "norm relative to the update",
        "no error feedback or no outer steps",
    ),
    "trunk_distance": (
        "Trunk replica distance before sync",
        "RMS distance divided by the RMS of the trunk, measured after compression.",
        "relative to the trunk",
        "replicas stay identical under all-reduce",
    ),
}
"""Title, caption, axis label and no-data placeholder for each outer-step metric."""
_SEED_NOISE = 0.1
"""Difference in final loss, in nats per token, that the seed alone can cause."""


def loss(runs: Mapping[str, SeededRun], colours: Mapping[str, str], against: str) -> Lines:
    """Plot the evaluation loss curve of each run.

    `against` selects the x axis: `step`, `wan_bytes` or `seconds`. A shaded band shows the range over random seeds.
    """
    unit = {
        "step": "step",
        "wan_bytes": "cumulative WAN traffic (MB)",
        "seconds": f"training time (s, {link_label(runs.values())})",
    }
    scale = 1e-6 if against == "wan_bytes" else 1.0
    chart = Lines(
        title="Loss",
        caption=_loss_caption([run for run in runs.values() if len(run.curve)]),
        x=Axis(label=unit[against], log=against == "wan_bytes"),
        y=Axis(label=LOSS),
        lines=tuple(
            _seed_line(run, scale * run.at(against), run.loss, colours[name]) for name, run in runs.items()
        ),
        empty="choose runs above, or click points",
    )
    return with_outages(chart, runs, colours) if against == "step" else chart


def _seed_line(run: SeededRun, x: Floats, y: SeedSpread, colour: str) -> Line:
    band = (y.low, y.high) if run.seeds > 1 else None
    return Line(label=run.label, x=x, y=y.mean, colour=colour, band=band, points=len(x) == 1)


def _loss_caption(runs: Sequence[SeededRun]) -> str:
    """Return a caption that compares the run with the lowest loss and the run with the least traffic."""
    if len(runs) < 2:
        return ""
    best = min(runs, key=lambda run: run.final_loss)
    cheapest = min(runs, key=lambda run: run.bytes_per_step)
    ends = f"Lowest loss: {best.label} ({best.final_loss:.2f})"
    if cheapest is best or not cheapest.bytes_per_step:
        return f"{ends}."
    times = best.bytes_per_step / cheapest.bytes_per_step
    return f"{ends}. Least traffic: {cheapest.label} ({times:,.0f}x less, loss {cheapest.final_loss:.2f})."


def cost(runs: Sequence[SeededRun], colours: Mapping[str, str], matching: Sequence[str]) -> Lines:
    """Plot each run's final loss against its cross-cluster traffic.

    `colours` maps the names of highlighted runs to their colours. `matching` names the runs that pass the user's
    filters, which are grey unless highlighted. All remaining runs are pale.
    """
    chosen = set(matching)
    return Lines(
        title="Final loss against traffic",
        caption=_cost_caption([run for run in runs if len(run.curve)]),
        x=Axis(label="WAN traffic (kB per step)", log=True),
        y=Axis(label=LOSS),
        lines=(
            Line(
                label="runs",
                x=np.array([run.bytes_per_step / 1e3 for run in runs]),
                y=np.array([run.final_loss for run in runs]),
                colour=palette.GREY,
                points=True,
                colours=tuple(
                    colours.get(run.name, palette.GREY if run.name in chosen else palette.PALE)
                    for run in runs
                ),
                texts=tuple(map(_hover_text, runs)),
                keys=tuple(run.name for run in runs),
            ),
        ),
    )


def _cost_caption(runs: Sequence[SeededRun]) -> str:
    """Return a caption that names the run that reaches a near-best loss with the least traffic.

    A final loss is near-best if it is within `_SEED_NOISE` of the lowest. Random seeds alone can cause such a gap.
    """
    if len(runs) < 2:
        return ""
    best = min(runs, key=lambda run: run.final_loss)
    cheapest = min(
        (run for run in runs if run.final_loss <= best.final_loss + _SEED_NOISE),
        key=lambda run: run.bytes_per_step,
    )
    sent = format_size(cheapest.bytes_per_step)
    return f"Least traffic within {_SEED_NOISE:g} of the lowest loss: {cheapest.label}, {sent} per step."


def _hover_text(run: SeededRun) -> str:
    if not len(run.curve):
        return run.label
    seeds = f"mean of {run.seeds} seeds, " if run.seeds > 1 else ""
    return f"{run.label}<br>{seeds}loss {run.final_loss:.3f}, {format_size(run.bytes_per_step)} per step"


def outer_step_metric(runs: Mapping[str, SeededRun], colours: Mapping[str, str], metric: str) -> Lines:
    """Plot a sync metric at each outer step of each run.

    `metric` is `codec_error` (relative L2 compression error), `error_feedback_norm` (size of the error feedback
    residual) or `trunk_distance` (relative distance between the clusters' trunk replicas).
    """
    title, caption, unit, empty = _SYNC_METRICS[metric]
    lines = []
    for name, run in runs.items():
        steps, band = run.outer_step_metric(metric)
        if len(steps) and (metric != "error_feedback_norm" or run.settings.feedback):
            lines.append(_seed_line(run, steps, band, colours[name]))
    chart = Lines(
        title=title,
        caption=caption if lines else "",
        x=Axis(label="step"),
        y=Axis(label=unit, log=metric == "error_feedback_norm"),
        lines=tuple(lines),
        legend=False,
        empty=empty,
    )
    return with_outages(chart, runs, colours)
