"""Charts of the trade-off between dispatch traffic and loss."""

from __future__ import annotations

from moe_fragment.observe.paired_comparison import ERROR_BARS, error_bar
from moe_fragment.viz.charts import Axis, Line, Lines, Mark, floats
from moe_fragment.viz.data.dispatch import Saving, Savings
from moe_fragment.viz.render import palette

MAX_LOSS_PERCENT = 0.5
"""Largest acceptable loss increase in percent. A run is recommended if its confidence interval lies below this."""


def trade_off(sweep: Savings, chosen: Saving | None = None) -> Lines:
    """Plot each run's loss increase over the baseline run against its cross-cluster bytes per token.

    Points have confidence intervals, and are coloured by the technique that the run uses to reduce traffic.
    """
    lines = []
    for method, colour in _colours(sweep).items():
        runs = [run for run in sweep.runs if run.means == method]
        low, high = zip(*(error_bar(run.loss.by_seed.values()) for run in runs), strict=True)
        lines.append(
            Line(
                label=method,
                x=floats([run.bytes_per_token for run in runs]),
                y=floats([run.loss.mean for run in runs]),
                colour=colour,
                band=(floats(low), floats(high)),
                points=True,
                texts=tuple(f"{run.name}: {run.loss}" for run in runs),
                keys=tuple(run.name for run in runs),
            )
        )
    first = Line(
        label=sweep.first, x=floats([sweep.bytes_per_token]), y=floats([0]), colour=palette.INK, points=True
    )
    harmless = [run.name for run in sweep.runs if error_bar(run.loss.by_seed.values())[1] < MAX_LOSS_PERCENT]
    return Lines(
        title="Loss against bytes per token",
        caption=f"Means with {ERROR_BARS}. Whole bar below {MAX_LOSS_PERCENT:g} %: {', '.join(harmless) or 'none'}.",
        x=Axis(label="dispatch and combine traffic (bytes per token)"),
        y=_loss(sweep),
        lines=(first, *lines),
        marks=() if chosen is None else (Mark(x=chosen.bytes_per_token, label="", colour=palette.QUIET),),
    )


def loss_by_seed(sweep: Savings, chosen: Saving) -> Lines:
    """Plot one run's loss increase over the baseline for each seed."""
    by_seed = chosen.loss.by_seed
    part = (
        f", {chosen.bytes_per_token / sweep.bytes_per_token:.0%} of {sweep.first}"
        if sweep.bytes_per_token
        else ""
    )
    points = Line(
        label=chosen.name,
        x=floats(range(len(by_seed))),
        y=floats([*by_seed.values()]),
        colour=_colours(sweep)[chosen.means],
        points=True,
    )
    return Lines(
        title=f"{chosen.name} by seed",
        caption=f"{chosen.bytes_per_token:,.0f} bytes per token{part}; loss {chosen.loss}.",
        x=Axis(label="seed", ticks=tuple(f"{seed:.0f}" for seed in by_seed)),
        y=_loss(sweep),
        lines=(points,),
    )


def _colours(sweep: Savings) -> dict[str, str]:
    return {
        method: palette.run(index)
        for index, method in enumerate(dict.fromkeys(run.means for run in sweep.runs))
    }


def _loss(sweep: Savings) -> Axis:
    """Return a loss axis that covers all runs, so that it stays fixed when the selection changes."""
    samples = [run.loss.by_seed.values() for run in sweep.runs]
    ends = [0.0, *(end for sample in samples for end in (*error_bar(sample), *sample))]
    return Axis(label=f"held-out loss above {sweep.first} (%)", span=(min(ends) - 0.2, max(ends) + 0.2))
