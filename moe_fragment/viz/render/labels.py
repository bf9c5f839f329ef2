"""Cell labels and text layout, shared by the plotly and matplotlib renderers."""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.viz.charts import Floats, Heatmap, TableChart

MAX_LABELLED_CELLS = 144
"""Maximum number of cells for which a heatmap is annotated with its values."""
MAX_LABELLED_TILES = 640
"""Maximum number of tiles for which a full-width chart shows labels."""


def cells(chart: Heatmap) -> list[list[str]]:
    """Return the [rows][columns] labels of a heatmap, with empty strings for non-finite values."""
    if chart.texts:
        return [list(row) for row in chart.texts]
    return [[_cell(value) for value in row] for row in chart.values.tolist()]


def corners(chart: Heatmap, owner: int) -> tuple[Floats, Floats]:
    """Return the x and y positions at which to mark the experts of cluster `owner` in a heatmap.

    Each cell represents one expert. If the cells show numbers, markers go in the top left corners to keep the numbers
    readable. Otherwise markers are centred.
    """
    places = np.argwhere(np.asarray(chart.owners) == owner).reshape(-1, 2).astype(np.float64)
    offset = 0.34 if chart.values.size <= MAX_LABELLED_CELLS else 0.0
    return places[:, 1] - offset, places[:, 0] - offset


def _cell(value: float) -> str:
    if not math.isfinite(value):
        return ""
    return f"{value:,.3g}" if value < 1e3 else f"{value:,.0f}"


def table_lines(chart: TableChart, width_chars: float) -> int:
    """Estimate the number of text lines in a table after wrapping it to `width_chars` characters."""
    limits = [max(4, int(width_chars * width / sum(chart.widths))) for width in chart.widths]
    return sum(
        max(math.ceil(max(len(text), 1) / limit) for text, limit in zip(row, limits, strict=True))
        for row in chart.rows
    )
