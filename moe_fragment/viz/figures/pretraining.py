"""Charts of a recorded comparison of pre-training runs. They take the tables of `read_record`."""

from __future__ import annotations

import pandas as pd

from moe_fragment.units import format_count
from moe_fragment.viz.charts import Axis, Bars, Floats, Line, Lines, Span, TableChart, floats
from moe_fragment.viz.data.pretraining import source_shares
from moe_fragment.viz.render import palette

_SOURCE_LOSS = "_loss"
_MAJORITY = 2 / 3


def held_out_loss(curves: pd.DataFrame, phases: pd.DataFrame, first_step: int) -> Lines:
    """Plot each model's held-out loss from `first_step` on, and shade the outage and the cool-down."""
    shown = curves[curves["step"] >= first_step]
    lines = (
        Line(label=str(name), x=floats(rows["step"]), y=floats(rows["loss"]), colour=palette.run(index))
        for index, (name, rows) in enumerate(shown.groupby("model", sort=False))
    )
    spans = (
        Span(
            start=float(phase["first_step"] - 1),
            end=float(phase["last_step"]),
            label=str(name),
            text=str(name),
            colour=palette.OTHER_EVENT if name == "cool-down" else palette.FAILURE,
        )
        for name, phase in phases[phases["first_step"] >= first_step].iterrows()
    )
    return Lines(
        title="Held-out loss",
        caption="The models have the same steps, and about as many active parameters.",
        x=Axis(label="step"),
        y=Axis(label="loss (nats per token)"),
        lines=tuple(lines),
        spans=tuple(spans),
    )


def final_results(results: pd.DataFrame) -> TableChart:
    """Tabulate the size of each model, and the held-out loss of its export in all and by source."""
    sizes = ["parameters", "active_parameters", "tokens"]
    by_source = [name for name in results.columns if name.endswith(_SOURCE_LOSS)]
    rows = (
        (str(name), *map(format_count, row[sizes]), *(f"{loss:.3f}" for loss in row[["loss", *by_source]]))
        for name, row in results.iterrows()
    )
    sources = (name.removesuffix(_SOURCE_LOSS) for name in by_source)
    headings = ("model", "parameters", "active", "tokens", "loss", *sources)
    return TableChart(
        title="Held-out loss of the exports",
        caption="One seed. These losses cover more text than the curves.",
        headings=headings,
        rows=tuple(rows),
        widths=(1,) * len(headings),
    )


def sources_by_expert(experts: pd.DataFrame) -> Bars:
    """Plot which sources make up the load of each expert."""
    shares = source_shares(experts)
    specialized = int((shares.max(axis=1) > _MAJORITY).sum())
    return Bars(
        title="Which sources use each expert",
        caption=f"{specialized} of {len(experts)} experts get over two thirds of their tokens from one source.",
        x=Axis(label="share of its tokens (%)", span=(0, 100)),
        names=tuple(map(str, shares.index.get_level_values("expert"))),
        name="expert, sorted by its main source",
        upright=True,
        parts=_by_source(100 * shares),
    )


def sources_by_cluster(experts: pd.DataFrame) -> Bars:
    """Plot how the sources load each cluster."""
    load = experts.groupby("cluster", sort=False).sum()
    return Bars(
        title="Load on each cluster",
        caption="The sources have equal weights.",
        x=Axis(label="share of all selections (%)"),
        names=tuple(load.index),
        parts=_by_source(100 * load / load.sum() / len(load.columns)),
    )


def _by_source(values: pd.DataFrame) -> tuple[tuple[str, Floats, str], ...]:
    return tuple(
        (name, floats(values[name]), palette.link(index)) for index, name in enumerate(values.columns)
    )
