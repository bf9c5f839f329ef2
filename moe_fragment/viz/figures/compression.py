"""What fewer bytes between clusters cost in loss: charts of runs that are compared."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from moe_fragment.units import format_size
from moe_fragment.viz.charts import Axis, Line, Lines
from moe_fragment.viz.data.sweep import SeededRun
from moe_fragment.viz.figures.comparison import links
from moe_fragment.viz.render import palette

LOSS = "held-out loss (nats per token)"
_MERGED = {
    "codec_error": (
        "Error of what a codec sent",
        "Relative to what was to be sent.",
        "relative L2 error",
        "no codec, or nothing merged",
    ),
    "error_feedback_norm": (
        "Owed by error feedback",
        "What was not sent yet and is added to the next merge.",
        "relative to what a round changes",
        "none of these runs has error feedback",
    ),
    "trunk_distance": (
        "Distance between trunk copies before a merge",
        "RMS distance over the RMS of the trunk, with a codec as far as it was sent; smaller is closer.",
        "relative to the trunk",
        "copies that are summed in every step never differ",
    ),
}
"""Title, caption, unit, and what is said where there is none."""
_GOOD = 0.1
"""Nats per token that runs end apart when nothing but their seed differs."""


def loss(runs: Mapping[str, SeededRun], colours: Mapping[str, str], against: str) -> Lines:
    """Loss curves, with bands over seeds.

    Args:
        runs: by name.
        colours: of the same.
        against: one of `frames_sweep.AXES`.
    """
    unit = {
        "step": "step",
        "wan_bytes": "sent between clusters so far (MB)",
        "seconds": f"training time (s, {links(runs.values())})",
    }
    scale = 1e-6 if against == "wan_bytes" else 1.0
    return Lines(
        title="Loss",
        caption=_traded([run for run in runs.values() if len(run.curve)]),
        x=Axis(label=unit[against], log=against == "wan_bytes"),
        y=Axis(label=LOSS),
        lines=tuple(
            Line(
                label=run.label,
                x=scale * run.at(against),
                y=run.loss.mean,
                colour=colours[name],
                band=(run.loss.low, run.loss.high) if run.seeds > 1 else None,
                points=len(run.loss.mean) == 1,
            )
            for name, run in runs.items()
        ),
        empty="choose runs above, or click points",
    )


def _traded(runs: Sequence[SeededRun]) -> str:
    """A sentence on the run with the lowest loss and the one that sent least."""
    if len(runs) < 2:
        return ""
    best = min(runs, key=lambda run: run.final_loss)
    least = min(runs, key=lambda run: run.bytes_per_step)
    ends = f"{best.label} ended lowest, at {best.final_loss:.2f}"
    if least is best or not least.bytes_per_step:
        return f"{ends}."
    times = best.bytes_per_step / least.bytes_per_step
    return f"{ends}; {least.label} sent {times:,.0f} times less and ended at {least.final_loss:.2f}."


def cost(runs: Sequence[SeededRun], colours: Mapping[str, str], matching: Sequence[str]) -> Lines:
    """Every run as a point: what it sent, and where it ended.

    Args:
        runs: all, in the order of the points.
        colours: of those that have a curve, by name.
        matching: names of those that stand out of the rest.
    """
    chosen = set(matching)
    return Lines(
        title="Every run: final loss against bytes",
        caption=_bargain([run for run in runs if len(run.curve)]),
        x=Axis(label="sent between clusters (kB per step)", log=True),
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
                texts=tuple(map(_told, runs)),
                keys=tuple(run.name for run in runs),
            ),
        ),
    )


def _bargain(runs: Sequence[SeededRun]) -> str:
    """A sentence on the run that sent least of those that are as good as the best."""
    if len(runs) < 2:
        return ""
    best = min(runs, key=lambda run: run.final_loss)
    least = min(
        (run for run in runs if run.final_loss <= best.final_loss + _GOOD), key=lambda run: run.bytes_per_step
    )
    sent = format_size(least.bytes_per_step)
    return f"Least sent within {_GOOD:g} of the lowest loss: {least.label}, {sent} per step."


def _told(run: SeededRun) -> str:
    if not len(run.curve):
        return run.label
    seeds = f"mean of {run.seeds} seeds, " if run.seeds > 1 else ""
    return f"{run.label}<br>{seeds}loss {run.final_loss:.3f}, {format_size(run.bytes_per_step)} per step"


def merged(runs: Mapping[str, SeededRun], colours: Mapping[str, str], what: str) -> Lines:
    """Something measured at every merge, in the colours of the loss curves.

    Args:
        runs: by name.
        colours: of the same.
        what: `codec_error`, `error_feedback_norm` or `trunk_distance`.
    """
    title, caption, unit, empty = _MERGED[what]
    lines = []
    for name, run in runs.items():
        steps, band = run.merged(what)
        if len(steps) and (what != "error_feedback_norm" or run.settings.feedback):
            lines.append(
                Line(
                    label=run.label,
                    x=steps,
                    y=band.mean,
                    colour=colours[name],
                    band=(band.low, band.high) if run.seeds > 1 else None,
                    points=len(steps) == 1,
                )
            )
    return Lines(
        title=title,
        caption=caption if lines else "",
        x=Axis(label="step"),
        y=Axis(label=unit, log=what == "error_feedback_norm"),
        lines=tuple(lines),
        legend=False,
        empty=empty,
    )
