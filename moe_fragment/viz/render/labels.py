"""Cell labels and text layout, shared by the plotly and matplotlib renderers."""

from __future__ import annotations

import itertools
import math

import numpy as np

from moe_fragment.viz.charts import Floats, Heatmap, TableChart

MAX_LABELLED_CELLS = 144
"""Maximum number of cells for which a heatmap is annotated with its values."""
MAX_LABELLED_TILES = 640
"""Maximum number of tiles for which a full-width chart shows labels."""
MAX_SPACED_BARS = 64
"""Maximum number of bars that are drawn with gaps and outlines, which would hide thinner bars."""
_MAX_LABELLED_COLUMNS = 16
_MAX_WIDE_COLUMNS = 4
"""Maximum number of heatmap columns that leave room for every digit of a large count."""
_STRIP_HEIGHT = 0.08
"""The room for the owner strip above a heatmap, as a fraction of the heatmap's height."""


def has_cell_labels(values: Floats) -> bool:
    """Return whether a heatmap of `values` has cells large enough for text and markers."""
    return values.size <= MAX_LABELLED_CELLS and values.shape[1] <= _MAX_LABELLED_COLUMNS


def tick_stride(count: int, limit: float) -> int:
    """Return the smallest power of two n such that every n-th of `count` labels makes at most `limit` labels."""
    stride = 1
    while count > stride * max(1, int(limit)):
        stride *= 2
    return stride


def short_count(value: float, digits: int = 3) -> str:
    """Format a count with `digits` significant digits, such as `491k` or `1.2M`."""
    rounded = float(f"{value:.{digits}g}")
    for factor, suffix in ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")):
        if abs(rounded) >= factor:
            return f"{rounded / factor:g}{suffix}"
    return f"{rounded:g}"


def cells(chart: Heatmap) -> list[list[str]]:
    """Return the [rows][columns] labels of a heatmap, with empty strings for non-finite values."""
    if chart.texts:
        return [list(row) for row in chart.texts]
    narrow = chart.values.shape[1] > _MAX_WIDE_COLUMNS
    return [[_cell(value, narrow=narrow) for value in row] for row in chart.values.tolist()]


def corners(chart: Heatmap, owner: int) -> tuple[Floats, Floats]:
    """Return the x and y positions at which to mark the experts of cluster `owner` in a heatmap.

    Each cell represents one expert. If the cells show numbers, markers go in the top left corners to keep the numbers
    readable. Otherwise markers are centred.
    """
    places = np.argwhere(np.asarray(chart.owners) == owner).reshape(-1, 2).astype(np.float64)
    offset = 0.34 if has_cell_labels(chart.values) else 0.0
    return places[:, 1] - offset, places[:, 0] - offset


def top_edge(chart: Heatmap) -> float:
    """Return the y coordinate of the top of a heatmap, including its owner strip. Row 0 is centred at 0."""
    return -0.5 - (_STRIP_HEIGHT * len(chart.values) if chart.column_owners else 0.0)


def owner_strip(chart: Heatmap, owner: int) -> tuple[Floats, Floats]:
    """Return x and y of a line above the heatmap columns of cluster `owner`, with NaN between its segments."""
    x: list[float] = []
    start = -0.5
    for holder, columns in itertools.groupby(chart.column_owners):
        end = start + len(list(columns))
        if holder == owner:
            x += [start, end, math.nan]
        start = end
    return np.array(x), np.full(len(x), (top_edge(chart) - 0.5) / 2)


def _cell(value: float, *, narrow: bool) -> str:
    if not math.isfinite(value):
        return ""
    if narrow:
        return short_count(value)
    return f"{value:,.3g}" if value < 1e3 else f"{value:,.0f}"


def table_lines(chart: TableChart, width_chars: float) -> int:
    """Estimate the number of text lines in a table after wrapping it to `width_chars` characters."""
    limits = [max(4, int(width_chars * width / sum(chart.widths))) for width in chart.widths]
    return sum(
        max(math.ceil(max(len(text), 1) / limit) for text, limit in zip(row, limits, strict=True))
        for row in chart.rows
    )
