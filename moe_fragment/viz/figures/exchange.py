"""Charts that compare the runs of a sweep by loss, traffic and memory. They take the result of `run_costs`."""

from __future__ import annotations

from collections.abc import Mapping

import pandas as pd

from moe_fragment.units import parse_size
from moe_fragment.viz.charts import Axis, Bars, TableChart, ceiling, floats
from moe_fragment.viz.data.exchange import MEMORY, TRAFFIC
from moe_fragment.viz.render import palette

_MB = parse_size("1 MB")
_LABEL_ROOM = 1.1
"""Factor by which the axis exceeds the longest bar, so that its label fits."""


def loss(runs: pd.DataFrame) -> Bars:
    """Plot each run's final held-out loss."""
    return _bars(
        runs[["eval_loss"]],
        {"after the last step": palette.GREY},
        title="Held-out loss",
        caption="Evaluation uses all experts, also after training with masking.",
        axis="loss (nats per token)",
    )


def traffic(runs: pd.DataFrame) -> Bars:
    """Plot each run's cross-cluster traffic, split by purpose, such as syncing the trunk."""
    return _bars(
        runs[[*TRAFFIC]] / _MB,
        {channel: palette.CHANNELS[channel] for channel in TRAFFIC.values()},
        title="WAN traffic",
        caption="Trunk traffic includes replicated experts and replica refreshes.",
        axis="sent by all clusters (MB per step)",
    )


def memory(runs: pd.DataFrame) -> Bars:
    """Plot the memory that each run's training state needs per cluster, as stacked bars."""
    return _bars(
        runs[[*MEMORY]] / _MB,
        {part: palette.run(index) for index, part in enumerate(MEMORY.values())},
        title="Memory per cluster",
        caption="Without activations, buffers, frozen base weights and bf16 copies.",
        axis="training state (MB)",
    )


def relative(runs: pd.DataFrame) -> TableChart:
    """Tabulate each run's loss, traffic and memory relative to the first run."""
    totals = runs[["eval_loss", "bytes_per_step", "memory_bytes"]]
    ratios = totals / totals.iloc[0].where(totals.iloc[0] > 0)
    return TableChart(
        title=f"Relative to {runs.index[0]}",
        headings=("run", "loss", "traffic", "memory"),
        rows=tuple(
            (name, *("-" if pd.isna(value) else f"{value:.3f}" for value in values))
            for name, *values in ratios.itertuples()
        ),
        widths=(2, 1, 1, 1),
    )


def _bars(values: pd.DataFrame, colours: Mapping[str, str], *, title: str, caption: str, axis: str) -> Bars:
    """Build a stacked bar chart with one bar per row of `values`.

    Each column is one segment of the bars. `colours` maps legend labels to colours, in the order of the columns.
    """
    totals = floats(values.sum(axis=1))
    return Bars(
        title=title,
        caption=caption,
        x=Axis(label=axis, span=(0, ceiling(_LABEL_ROOM * totals))),
        names=tuple(values.index),
        parts=tuple(
            (label, floats(values[column]), colour)
            for column, (label, colour) in zip(values, colours.items(), strict=True)
        ),
        texts=tuple(f"{total:,.2f}" for total in totals),
    )
