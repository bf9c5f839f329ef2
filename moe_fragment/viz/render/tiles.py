"""Tiles as plotly figures."""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.viz.charts import Axis, Tiles
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.labels import TILES
from moe_fragment.viz.render.plotly_specs import Spec, literal, plain


def draw_tiles(chart: Tiles, data: list[Spec], layout: Spec) -> None:
    """One matrix whose colour scale has a stretch for each kind, from pale to strong."""
    layout |= {
        "xaxis": {**_names(chart.x), "side": "top"},
        "yaxis": {
            **_names(chart.y, every=math.ceil(len(chart.y.ticks) / 16)),
            "range": [len(chart.y.ticks) - 0.5, -0.5],
        },
        "showlegend": any(label for label, _ in chart.kinds),
        "legend": {**layout["legend"], "yanchor": "top", "y": -0.02},
        # Room for names of rows, so that the columns of two charts stand below each other.
        "margin": {**layout["margin"], "l": 110, "t": 40, "b": 30},
    }
    count, written = len(chart.kinds), chart.kind.size <= TILES
    scale = [
        [(index + end) / count, palette.tint(colour, end)]
        for index, (_, colour) in enumerate(chart.kinds)
        for end in (0, 1)
    ]
    # Never at the very end of a stretch, where the next one begins.
    places = np.where(chart.kind < 0, np.nan, chart.kind + 0.01 + 0.98 * chart.strength)
    data.append(
        {
            "type": "heatmap",
            "name": "tiles",
            "z": plain(places),
            "zmin": 0,
            "zmax": count,
            "colorscale": scale,
            "showscale": False,
            "xgap": 1,
            "ygap": int(written),
            "text": [[literal(text) for text in row] for row in chart.texts],
            "texttemplate": "%{text}" if written else "",
            "textfont": {"size": 10, "color": "black"},
            "customdata": [[literal(text) for text in row] for row in chart.more],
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
                "name": literal(label),
                "showlegend": bool(label),
                "marker": marker,
            }
        )


def _names(axis: Axis, every: int = 1) -> Spec:
    """An axis with `every` so manieth name."""
    return {
        "title": {"text": axis.label, "standoff": 6},
        "tickvals": list(range(0, len(axis.ticks), every)),
        "ticktext": [literal(tick) for tick in axis.ticks[::every]],
        "range": [-0.5, len(axis.ticks) - 0.5],
        "automargin": True,
        "showgrid": False,
        "zeroline": False,
    }
