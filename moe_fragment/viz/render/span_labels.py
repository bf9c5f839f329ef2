"""Positions the labels of a line chart's shaded ranges, for the plotly and matplotlib renderers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from moe_fragment.viz.charts import Lines, Span

_MAX_ROWS = 8


@dataclass(frozen=True)
class SpanLabel:
    """The label of `span`, whose `side` is at `x`. Rows count from the top of the chart."""

    span: Span
    x: float
    side: Literal["left", "right"]
    row: int
    extent: tuple[float, float]
    """The estimated range of x that the text covers."""


def span_labels(chart: Lines, width_chars: float) -> list[SpanLabel]:
    """Place each label in the highest free row of a plot that is `width_chars` characters wide.

    Ranges that are close together and have the same text share a label. A label is omitted if no row is free.
    """
    spans = sorted((span for span in chart.spans if span.text), key=lambda span: span.start)
    if not spans:
        return []
    low, high = _x_limits(chart)
    labels: list[SpanLabel] = []
    for span in spans:
        width = (len(span.text) + 1) * (high - low) / width_chars
        fits = span.start + width <= high
        left = span.start if fits else span.end - width
        right = left + width
        neighbours = [label for label in labels if label.extent[0] < right and left < label.extent[1]]
        free_rows = set(range(_MAX_ROWS)) - {label.row for label in neighbours}
        if free_rows and all(label.span.text != span.text for label in neighbours):
            x = span.start if fits else span.end
            labels.append(SpanLabel(span, x, "left" if fits else "right", min(free_rows), (left, right)))
    return labels


def _x_limits(chart: Lines) -> tuple[float, float]:
    if chart.x.span is not None:
        return chart.x.span
    ends = [end for span in chart.spans for end in (span.start, span.end)]
    for line in chart.lines:
        if len(line.x):
            ends += [float(line.x.min()), float(line.x.max())]
    return min(ends), max(ends)
