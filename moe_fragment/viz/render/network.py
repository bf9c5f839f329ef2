"""Plotly rendering of fleet maps and flow diagrams."""

from __future__ import annotations

import math

import numpy as np

from moe_fragment.viz.charts import Flow, Map
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import NODE, Band, Curve, bands, curve, label_place, middles, width
from moe_fragment.viz.render.plotly_specs import Spec, escape, show_placeholder, with_alpha

_HOVER_POSITIONS = np.array([0.05, 0.2, 0.35, 0.5, 0.65, 0.8, 0.95])
"""Relative positions of the invisible hover targets along each flow band."""

_OUTLINE = "M {0} C {0} {0} {0} L {0} C {0} {0} {0} Z".format("%.3f,%.4f")


def draw_map(chart: Map, data: list[Spec], layout: Spec) -> None:
    """Add a fleet map to a plotly figure: clusters as circles, and links as curves with an arrow at the midpoint."""
    hidden = {"visible": False, "range": [-1.6, 1.6], "constrain": "domain"}
    layout |= {"xaxis": hidden, "yaxis": {**hidden, "scaleanchor": "x"}, "showlegend": False}
    curves = [curve(chart.x, chart.y, edge.source, edge.target) for edge in chart.edges]
    uses = [edge.use if math.isnan(edge.use) else round(min(edge.use, 1.0), 1) for edge in chart.edges]
    layout["shapes"] = [
        {
            "type": "path",
            "path": " ".join(
                _path(arc) for arc, other in zip(curves, uses, strict=True) if str(other) == use
            ),
            "line": {"color": _colour(float(use)), "width": width(float(use), len(curves))},
            "layer": "below",
        }
        for use in dict.fromkeys(map(str, uses))  # one shape per decile, since shapes render slowly
    ]
    halfway = [arc.at(0.5) for arc in curves]
    data.append(
        {
            "type": "scatter",
            "x": [x for x, _ in halfway],
            "y": [y for _, y in halfway],
            "mode": "markers",
            "name": "links",
            "text": [escape(edge.text) for edge in chart.edges],
            "hovertemplate": "%{text}<extra></extra>",
            "marker": {
                "symbol": "arrow",
                "size": 13,
                "angle": [arc.angle for arc in curves],
                "color": 100 * np.array([edge.use for edge in chart.edges]),
                "cmin": 0,
                "cmax": 100,
                "colorscale": [[place / 10, colour] for place, colour in enumerate(palette.UTILISATION)],
                "showscale": True,
                "colorbar": {"title": {"text": chart.unit, "side": "right"}, "thickness": 12},
            },
        }
    )
    data.append(
        {
            "type": "scatter",
            "x": chart.x,
            "y": chart.y,
            "mode": "markers+text",
            "name": "clusters",
            "text": [escape(name) for name in chart.names],
            "textposition": [_text_position(x, y) for x, y in zip(chart.x, chart.y, strict=True)],
            "cliponaxis": False,
            "hovertext": [escape(text) for text in chart.texts],
            "hovertemplate": "%{hovertext}<extra></extra>",
            "marker": {
                "size": 18 + 14 * chart.sizes,
                "color": [palette.cluster(i) for i in range(len(chart.names))],
                "opacity": 1,  # plotly.js makes large markers translucent by default
                "line": {"width": 1, "color": palette.PAPER},
            },
        }
    )


def _text_position(x: float, y: float) -> str:
    """Return the plotly `textposition` for the label of the cluster drawn at (x, y).

    The fleet map arranges the clusters in a ring, and the labels go on the outside.
    """
    _, _, side = label_place(x, y)
    if side == "center":
        return "top center" if y > 0 else "bottom center"
    upright = "middle" if abs(y) < 0.3 else "top" if y > 0 else "bottom"
    return f"{upright} {'right' if side == 'left' else 'left'}"


def _path(curve: Curve) -> str:
    """Format a curve as an SVG path."""
    start, bend, end = (f"{x:.3f},{y:.3f}" for x, y in (curve.start, curve.bend, curve.end))
    return f"M {start} Q {bend} {end}"


def _colour(use: float) -> str:
    return palette.GREY if math.isnan(use) else palette.UTILISATION[round(10 * use)]


def draw_flow(chart: Flow, data: list[Spec], layout: Spec) -> None:
    """Add a Sankey diagram to a plotly figure.

    The diagram is drawn from basic shapes, because plotly's own Sankey trace fades in for 0.5 s on every update.
    """
    layout |= {
        "xaxis": {"visible": False, "range": [-0.03, 1.03]},
        "yaxis": {"visible": False, "range": [1.02, -0.02]},
        "showlegend": False,
        "hovermode": "closest",
        "hoverdistance": -1,
        "margin": {**layout["margin"], "l": 20, "b": 20},
    }
    if not chart.amounts.any():
        show_placeholder(layout, chart.empty)
        return
    nodes, flow_bands = bands(chart)
    layout["shapes"] = [
        {
            "type": "path",
            "path": " ".join(
                _outline(band)
                for band, source in zip(flow_bands, chart.source, strict=True)
                if chart.colours[source] == colour
            ),
            "fillcolor": with_alpha(colour),
            "fillrule": "nonzero",
            "line": {"width": 0},
            "layer": "below",
        }
        for colour in dict.fromkeys(chart.colours[source] for source in chart.source)
    ]
    x, y = middles(flow_bands, _HOVER_POSITIONS)
    data += [
        {
            "type": "bar",
            "name": "nodes",
            "x": list(chart.sides),
            "base": [top for top, _ in nodes],
            "y": [bottom - top for top, bottom in nodes],
            "width": 2 * NODE,
            "marker": {"color": list(chart.colours)},
            "hovertext": [
                f"{escape(name)}: {amount:,.0f} {chart.unit}"
                for name, amount in zip(chart.names, chart.node_totals, strict=True)
            ],
            "hovertemplate": "%{hovertext}<extra></extra>",
        },
        {
            "type": "scatter",
            "name": "names",
            "x": [side + (-0.03 if side else 0.03) for side in chart.sides],
            "y": [(top + bottom) / 2 for top, bottom in nodes],
            "mode": "text",
            "text": [escape(name) for name in chart.names],
            "textposition": ["middle left" if side else "middle right" for side in chart.sides],
            "textfont": {"shadow": "auto"},
            "hoverinfo": "skip",
        },
        {
            "type": "scatter",
            "name": "flow",
            "x": x,
            "y": y,
            "mode": "none",
            "text": [
                escape(f"{chart.names[source]}, {chart.names[target]}: {amount:,.0f} {chart.unit}")
                for source, target, amount in zip(chart.source, chart.target, chart.amounts, strict=True)
                for _ in _HOVER_POSITIONS
            ],
            "hovertemplate": "%{text}<extra></extra>",
        },
    ]


def _outline(band: Band) -> str:
    """Return the SVG path of one ribbon in a Sankey diagram."""
    return _OUTLINE % tuple(place for point in band.outline for place in point)
