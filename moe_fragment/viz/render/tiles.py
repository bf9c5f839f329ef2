"""Plotly rendering of `Tiles` charts (categorical heatmaps)."""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.viz.charts import Axis, Tiles
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.labels import MAX_LABELLED_TILES
from moe_fragment.viz.render.plotly_specs import Spec, escape, to_lists


def draw_tiles(chart: Tiles, data: list[Spec], layout: Spec) -> None:
    """Draw a grid of cells coloured by category, modifying a plotly figure's `data` and `layout` in place.

    The grid is a single heatmap. Each category uses a separate range of the heatmap's colour scale.
    """
    layout |= {
        "xaxis": {**_category_axis(chart.x), "side": "top"},
        "yaxis": {
            **_category_axis(chart.y, every=math.ceil(len(chart.y.ticks) / 16)),
            "range": [len(chart.y.ticks) - 0.5, -0.5],
        },
        "showlegend": any(label for label, _ in chart.kinds),
        "legend": {**layout["legend"], "yanchor": "top", "y": -0.02},
        # A fixed left margin aligns the columns of stacked charts.
        "margin": {**layout["margin"], "l": 110, "t": 40, "b": 30},
    }
    count, labelled = len(chart.kinds), chart.kind.size <= MAX_LABELLED_TILES
    scale = [
        [(index + end) / count, palette.tint(colour, end)]
        for index, (_, colour) in enumerate(chart.kinds)
        for end in (0, 1)
    ]
    # Avoid the segment boundaries, where the next category's colour begins.
    places = np.where(chart.kind < 0, np.nan, chart.kind + 0.01 + 0.98 * chart.strength)
    data.append(
        {
            "type": "heatmap",
            "name": "tiles",
            "z": to_lists(places),
            "zmin": 0,
            "zmax": count,
            "colorscale": scale,
            "showscale": False,
            "xgap": 1,
            "ygap": int(labelled),
            "text": [[escape(text) for text in row] for row in chart.texts],
            "texttemplate": "%{text}" if labelled else "",
            "textfont": {"size": 10, "color": "black"},
            "customdata": [[escape(text) for text in row] for row in chart.hover],
            "hovertemplate": "%{customdata}<extra></extra>",
        }
    )
    for label, colour in chart.kinds:
        marker = {"symbol": "square", "size": 11, "color": palette.tint(colour, 1.0)}
        data.append(
            {
                "type": "scatter",
                "x": [None],
                "y": [None],
                "mode": "markers",
                "name": escape(label),
                "showlegend": bool(label),
                "marker": marker,
            }
        )


def _category_axis(axis: Axis, every: int = 1) -> Spec:
    """Return a categorical plotly axis that labels only every n-th category, where n is `every`."""
    return {
        "title": {"text": axis.label, "standoff": 6},
        "tickvals": list(range(0, len(axis.ticks), every)),
        "ticktext": [escape(tick) for tick in axis.ticks[::every]],
        "range": [-0.5, len(axis.ticks) - 0.5],
        "automargin": True,
        "showgrid": False,
        "zeroline": False,
    }
