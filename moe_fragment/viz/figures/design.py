"""Charts of a designed model's predicted traffic, step time and memory, and of the measured quality of such models."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np

from moe_fragment.observe.architecture_results import HEADINGS, ArchitectureResult
from moe_fragment.planning.cost_model.parameters import count
from moe_fragment.planning.design.comparison import PlannedDesign
from moe_fragment.units import format_count
from moe_fragment.viz.charts import Axis, Bars, Line, Lines, Mark, TableChart, ceiling, floats
from moe_fragment.viz.render import palette

Plans = Mapping[str, PlannedDesign | None]
_GBITS_PER_S = np.geomspace(1, 400, 9)
_LABEL_ROOM = 1.25


def traffic(plans: Plans) -> Bars:
    """Plot the bytes that cross all links per token."""

    def kilobytes(planned: PlannedDesign) -> float:
        return sum(planned.row.prediction.wan_bytes.values()) / planned.row.tokens_per_step / 1e3

    return _bars(
        plans,
        {("tokens and syncs", palette.CHANNELS["dispatch"]): kilobytes},
        title="Traffic",
        caption="Sent by all sites together, with tokens in int8.",
        axis="kB per token",
    )


def step_time(plans: Plans) -> Bars:
    """Plot the step time, divided into computing and waiting."""

    def computing_s(planned: PlannedDesign) -> float:
        return planned.row.prediction.compute_utilisation * planned.row.prediction.step_s

    parts: dict[tuple[str, str], Callable[[PlannedDesign], float]] = {
        ("computing", palette.PARTS["compute"]): computing_s,
        ("waiting", palette.PARTS["WAN wait"]): lambda planned: (
            planned.row.prediction.step_s - computing_s(planned)
        ),
    }
    return _bars(
        plans, parts, title="Step time", caption="All plans have the same batch size.", axis="seconds"
    )


def memory(plans: Plans) -> Bars:
    """Plot the peak memory of the fullest GPU."""

    def states(planned: PlannedDesign) -> float:
        return max(used.states for used in planned.row.prediction.memory) / 1e9

    def rest(planned: PlannedDesign) -> float:
        return max(used.total for used in planned.row.prediction.memory) / 1e9 - states(planned)

    parts = {
        ("weights and optimizer", palette.run(0)): states,
        ("activations and buffers", palette.run(1)): rest,
    }
    caption = "Plans fill spare memory with larger micro-batches."
    return _bars(plans, parts, title="Memory per GPU", caption=caption, axis="GB")


def step_time_by_link(
    plans: Plans, step_s: Callable[[PlannedDesign, float], float], bytes_per_s: float
) -> Lines:
    """Plot each plan's step time against the bandwidth. `step_s` predicts it for a rate in bytes per second."""
    lines = (
        Line(
            label=name,
            x=_GBITS_PER_S,
            y=floats([step_s(planned, rate * 1e9 / 8) for rate in _GBITS_PER_S]),
            colour=palette.run(index),
            predicted=True,
        )
        for index, (name, planned) in enumerate(plans.items())
        if planned is not None
    )
    return Lines(
        title="Step time against bandwidth",
        caption="The same plans on other links. The vertical line is the selected one.",
        x=Axis(label="bandwidth of each link (Gbit/s)", log=True),
        y=Axis(label="seconds per step", log=True),
        lines=tuple(lines),
        marks=(Mark(x=8e-9 * bytes_per_s, label="", colour=palette.GREY),),
        empty="nothing fits in memory",
    )


def plan_table(plans: Plans) -> TableChart:
    """Tabulate the model and the sync strategy of each plan."""
    rows = []
    for name, planned in plans.items():
        if planned is not None:
            counts = count(planned.design.shape)
            sizes = format_count(counts.total), format_count(counts.active)
            rows.append((name, *sizes, planned.design.describe(), planned.row.name))
    return TableChart(
        title="Plans",
        caption="If no site can hold the model, the replicated one has fewer experts. A pipeline needs all sites.",
        headings=("plan", "parameters", "active", "architecture", "sync"),
        rows=tuple(rows),
        widths=(1.2, 1, 1, 4, 3),
        empty="nothing fits in memory",
    )


def quality(results: Sequence[ArchitectureResult]) -> TableChart:
    """Tabulate the measured losses of small models."""
    return TableChart(
        title="Measured on small models",
        caption="Equal tokens. Traffic is computed for four sites. ± gives a 95 % interval, from three seeds on.",
        headings=HEADINGS,
        rows=tuple(result.cells() for result in results),
        widths=(2.5, 0.7, 1, 1, 1, 1.6, 1.6),
    )


def _bars(
    plans: Plans,
    parts: Mapping[tuple[str, str], Callable[[PlannedDesign], float]],
    *,
    title: str,
    caption: str,
    axis: str,
) -> Bars:
    """Build a bar for each plan. `parts` maps the label and the colour of each segment to its length."""
    segments = tuple(
        (label, floats([length(planned) if planned else 0.0 for planned in plans.values()]), colour)
        for (label, colour), length in parts.items()
    )
    totals = np.sum([lengths for _, lengths, _ in segments], axis=0)
    return Bars(
        title=title,
        caption=caption,
        x=Axis(label=axis, span=(0, ceiling(_LABEL_ROOM * totals))),
        names=tuple(plans),
        parts=segments,
        texts=tuple(
            f"{total:,.1f}" if planned else "does not fit"
            for total, planned in zip(totals, plans.values(), strict=True)
        ),
        predicted=True,
    )
