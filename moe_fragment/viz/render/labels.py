"""How numbers are written in figures, and what stands where in a matrix, shared by both ways of drawing one."""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.viz.charts import Floats, Heatmap, TableChart

NUMBERS = 144
"""Most cells of a matrix whose numbers are written in them."""
TILES = 640
"""Most tiles of a chart as wide as the page that their texts are written in."""


def cells(chart: Heatmap) -> list[list[str]]:
    """What is written in the cells of a matrix: [rows][columns]; nothing where a value is not a number."""
    if chart.texts:
        return [list(row) for row in chart.texts]
    return [[_cell(value, chart.shares) for value in row] for row in chart.values.tolist()]


def corners(chart: Heatmap, owner: int) -> tuple[Floats, Floats]:
    """x and y of the marks of an owner's cells, in their upper left corners where numbers take the middle."""
    places = np.argwhere(np.asarray(chart.owners) == owner).reshape(-1, 2).astype(np.float64)
    aside = 0.34 if chart.values.size <= NUMBERS else 0.0
    return places[:, 1] - aside, places[:, 0] - aside


def _cell(value: float, shares: bool) -> str:
    if not math.isfinite(value):
        return ""
    if shares:
        return f"{value:.0%}"
    return f"{value:,.3g}" if value < 1e3 else f"{value:,.0f}"


def table_lines(chart: TableChart, letters: float) -> int:
    """Lines of text in the rows of a table, one above the other, if so many letters fit side by side."""
    rooms = [max(4, int(letters * width / sum(chart.widths))) for width in chart.widths]
    return sum(
        max(math.ceil(max(len(text), 1) / room) for text, room in zip(row, rooms, strict=True))
        for row in chart.rows
    )
