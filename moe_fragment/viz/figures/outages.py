"""Marks cluster outages on charts whose x axis is the training step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from moe_fragment.observe.absences import Absence
from moe_fragment.viz.charts import Lines, Span
from moe_fragment.viz.render import palette


def outage_spans(absences: Sequence[Absence], clusters: Sequence[str], since: int = 0) -> tuple[Span, ...]:
    """Return one range per outage, leaving out the steps before `since`.

    Each range starts at the last step before the outage, so that an outage of one step has a width.
    """
    return tuple(
        Span(
            start=float(max(absence["first_step"], since) - 1),
            end=float(absence["last_step"]),
            label=absence["cluster"],
            colour=palette.cluster(clusters.index(absence["cluster"])),
            text=f"without {absence['cluster']}",
        )
        for absence in absences
        if absence["last_step"] >= since
    )


def compared_outage_spans(absences: Sequence[Absence], run: str, colour: str) -> list[Span]:
    """Like `outage_spans`, for a chart of several runs. Each range has the name and the colour of its run."""
    spans = outage_spans(absences, [absence["cluster"] for absence in absences])
    return [
        replace(span, label=f"{span.label} in {run}", text=f"{run} {span.text}", colour=colour)
        for span in spans
    ]


def mark_outages(chart: Lines, outages: Sequence[Span]) -> Lines:
    """Return `chart` with the ranges from `outage_spans` shaded and labelled. An empty chart stays empty."""
    if not outages or not any(len(line.x) for line in chart.lines):
        return chart
    caption = chart.caption
    if not chart.spans:  # otherwise, not everything shaded is an outage
        names = " or ".join(dict.fromkeys(span.label for span in outages))
        caption = f"{caption} Shaded: without {names}.".lstrip()
    axis = chart.x
    if axis.span is not None:  # a binned curve begins only at the end of its first bin
        start = min(axis.span[0], *(span.start for span in outages))
        axis = replace(axis, span=(start, axis.span[1]))
    return replace(chart, caption=caption, x=axis, spans=(*chart.spans, *outages))
