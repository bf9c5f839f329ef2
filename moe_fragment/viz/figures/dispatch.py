"""What it costs in loss that fewer bytes of tokens cross."""

from __future__ import annotations

from moe_fragment.viz.charts import Axis, Line, Lines, Mark, floats
from moe_fragment.viz.data.dispatch import Saving, Savings
from moe_fragment.viz.render import palette

HARMLESS = 0.5
"""Per cent of loss that the upper end of an interval stays below, for a setting to be recommended."""


def trade(found: Savings, chosen: Saving | None = None) -> Lines:
    """A point with its interval for each run, in the colour of its means."""
    lines = []
    for means, colour in _colours(found).items():
        runs = [run for run in found.runs if run.means == means]
        low, high = zip(*(run.loss.interval for run in runs), strict=True)
        lines.append(
            Line(
                label=means,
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
        label=found.first, x=floats([found.bytes_per_token]), y=floats([0]), colour=palette.INK, points=True
    )
    harmless = [run.name for run in found.runs if run.loss.interval[1] < HARMLESS]
    return Lines(
        title="Loss against bytes per token",
        caption=f"Means with 95 % intervals. Wholly below {HARMLESS:g} %: {', '.join(harmless) or 'none'}.",
        x=Axis(label="between clusters (bytes per token)"),
        y=_loss(found),
        lines=(first, *lines),
        marks=() if chosen is None else (Mark(x=chosen.bytes_per_token, label="", colour=palette.QUIET),),
    )


def pairs(found: Savings, chosen: Saving) -> Lines:
    """The seeds of one run."""
    by_seed = chosen.loss.by_seed
    part = (
        f", {chosen.bytes_per_token / found.bytes_per_token:.0%} of {found.first}"
        if found.bytes_per_token
        else ""
    )
    points = Line(
        label=chosen.name,
        x=floats(range(len(by_seed))),
        y=floats([*by_seed.values()]),
        colour=_colours(found)[chosen.means],
        points=True,
    )
    return Lines(
        title=f"{chosen.name}, seed by seed",
        caption=f"{chosen.bytes_per_token:,.0f} bytes per token{part}; loss {chosen.loss}.",
        x=Axis(label="seed", ticks=tuple(f"{seed:.0f}" for seed in by_seed)),
        y=_loss(found),
        lines=(points,),
    )


def _colours(found: Savings) -> dict[str, str]:
    return {means: palette.run(at) for at, means in enumerate(dict.fromkeys(run.means for run in found.runs))}


def _loss(found: Savings) -> Axis:
    """The same for all runs."""
    ends = [0.0, *(end for run in found.runs for end in (*run.loss.interval, *run.loss.by_seed.values()))]
    return Axis(label=f"held-out loss above {found.first} (%)", span=(min(ends) - 0.2, max(ends) + 0.2))
