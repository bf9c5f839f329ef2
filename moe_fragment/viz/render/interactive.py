"""Converts charts to plotly figure specifications: plain dicts that `widget.Drawing` displays."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

import numpy as np

from moe_fragment.viz.charts import (
    Axis,
    Bars,
    Chart,
    Floats,
    Flow,
    Heatmap,
    Line,
    Lines,
    Map,
    TableChart,
    Tiles,
    Timeline,
)
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.labels import (
    MAX_SPACED_BARS,
    cells,
    corners,
    has_cell_labels,
    owner_strip,
    table_lines,
    tick_stride,
    top_edge,
)
from moe_fragment.viz.render.network import draw_flow, draw_map
from moe_fragment.viz.render.plotly_specs import SCALE, Spec, escape, show_placeholder, to_lists, with_alpha
from moe_fragment.viz.render.span_labels import span_labels
from moe_fragment.viz.render.tiles import draw_tiles

HEIGHT = 340
"""Default figure height in pixels."""
_TABLE_WIDTH_CHARS = 150
_PLOT_WIDTH_CHARS = 60
"""Characters of a small label that fit across the plot of the narrowest figure."""
_LABEL_ROW_PIXELS = 18
_MAX_TICKS = 16
"""An axis with more categories labels at most `_MAX_THINNED_TICKS` of them."""
_MAX_THINNED_TICKS = 12
_LAYOUT: Spec = {
    "font": {"size": 12, "color": palette.INK},
    "margin": {"l": 60, "r": 20, "t": 12, "b": 46},
    "hoverlabel": {"align": "left"},
    "legend": {  # above the plot, because axis labels below it grow in narrow windows
        "orientation": "h",
        "yanchor": "bottom",
        "y": 1.01,
        "x": 0,
        "font": {"size": 11},
        "traceorder": "normal",
    },
}
_GRID: Spec = {
    "gridcolor": palette.GRID,
    "zeroline": False,
    "linecolor": palette.GREY,
    "ticklabeloverflow": "allow",  # avoids measuring every label; `automargin` makes room
}


def spec(chart: Chart, height: int = HEIGHT) -> Spec:
    """Convert a chart to a dict that describes a plotly figure.

    Traces keep their names and ids when a chart is redrawn with new data. This lets plotly remember which traces the
    user has hidden.
    """
    layout = {**_LAYOUT, "height": height, "annotations": [], "shapes": []}
    figure: Spec = {"data": [], "layout": layout, "heading": [chart.title, chart.caption]}
    _DRAW[type(chart)](chart, figure["data"], layout)
    seen: Counter[str] = Counter()
    # Without stable uids, a trace inherits the visibility of a removed predecessor.
    for trace in figure["data"]:
        trace["uid"] = f"{trace['name']}{seen[trace['name']]}".encode().hex()
        seen[trace["name"]] += 1
    return figure


def _axis(axis: Axis) -> Spec:
    options: Spec = {
        **_GRID,
        "title": {"text": axis.label, "standoff": 6},
        "type": "log" if axis.log else "linear",
        "nticks": 4 if axis.log else 0,  # avoids a label at every minor tick
        "minorloglabels": "complete",  # 200 instead of 2
        "automargin": True,
    }
    if axis.ticks:
        every = _stride(len(axis.ticks))
        names = [escape(tick) for tick in axis.ticks]
        options |= {"tickvals": list(range(0, len(names), every)), "range": [-0.5, len(names) - 0.5]}
        if every == 1:
            options["ticktext"] = names
        else:  # with `ticktext`, hovering between two ticks would show the position instead of the name
            options["labelalias"] = {str(position): name for position, name in enumerate(names)}
    if axis.span is not None and axis.log:
        options["range"] = [float(np.log10(end)) for end in axis.span]
    elif axis.span is not None:  # changing `range` would reset the user's zoom
        options["autorangeoptions"] = {"minallowed": axis.span[0], "maxallowed": axis.span[1]}
    return options


def _stride(categories: int) -> int:
    return 1 if categories <= _MAX_TICKS else tick_stride(categories, _MAX_THINNED_TICKS)


def _lines(chart: Lines, data: list[Spec], layout: Spec) -> None:
    named = chart.legend and len(chart.lines) > 1
    layout |= {"xaxis": _axis(chart.x), "yaxis": _axis(chart.y), "showlegend": named}
    if not any(len(line.x) for line in chart.lines):
        show_placeholder(layout, chart.empty)
        for side in ("xaxis", "yaxis"):
            layout[side]["showticklabels"] = False  # ticks are meaningless without data
    for line in chart.lines:
        style: Spec = {"stackgroup": "all"} if chart.stacked else {}
        if line.band is not None and line.points:
            below, above = (to_lists(np.abs(end - line.y)) for end in line.band)
            style["error_y"] = {"array": above, "arrayminus": below, "color": line.colour, "width": 0}
        elif line.band is not None:
            data.append(_band(line, *line.band))
        if line.texts:
            style |= {"text": list(line.texts), "hovertemplate": "%{text}<extra></extra>"}
        if line.keys:
            style["customdata"] = list(line.keys)
        data.append(
            {
                "type": "scatter",
                "x": line.x,
                "y": line.y,
                "name": escape(line.label),
                "legendgroup": line.label,
                "mode": "markers" if line.points else "lines",
                "line": {"color": line.colour, "width": 2, "dash": "dash" if line.predicted else "solid"},
                "marker": {
                    "color": list(line.colours) or line.colour,
                    "size": 8,
                    "symbol": "circle-open" if line.predicted else "circle",
                },
                **style,
            }
        )
    _marks(chart, data, layout)
    layout["annotations"] += _span_annotations(chart)


def _span_annotations(chart: Lines) -> list[Spec]:
    return [
        {
            "text": escape(label.span.text),
            "x": label.x,
            "xanchor": label.side,
            "y": 1,
            "yref": "paper",
            "yanchor": "top",
            "yshift": -_LABEL_ROW_PIXELS * label.row,
            "showarrow": False,
            "font": {"size": 10},
            "bgcolor": with_alpha(palette.PAPER, palette.BEHIND_TEXT),
            "bordercolor": label.span.colour,
        }
        for label in span_labels(chart, _PLOT_WIDTH_CHARS)
    ]


def _band(line: Line, low: Floats, high: Floats) -> Spec:
    return {
        "type": "scatter",
        "x": np.concatenate([line.x, line.x[::-1]]),
        "y": np.concatenate([high, low[::-1]]),
        "fill": "toself",
        "fillcolor": with_alpha(line.colour, 0.18),
        "line": {"width": 0},
        "hoverinfo": "skip",
        "showlegend": False,
        "legendgroup": line.label,
        "name": f"{line.label} (band)",
        "mode": "lines",
    }


def _marks(chart: Lines, data: list[Spec], layout: Spec) -> None:
    """Add a line chart's annotations to a plotly figure.

    Ranges of x are shaded, and events are drawn as dotted vertical lines. An event with a label also gets a marker that
    shows the label on hover.
    """
    upright = {"xref": "x", "yref": "paper", "y0": 0, "y1": 1}
    layout["shapes"] = [
        {
            **upright,
            "type": "rect",
            "layer": "above" if chart.stacked else "below",
            "x0": span.start,
            "x1": span.end,
            "fillcolor": with_alpha(span.colour, palette.SHADED),
            # The outline keeps a range visible that is narrower than a pixel.
            "line": {"width": 0.5, "color": with_alpha(span.colour, palette.OUTLINED)},
        }
        for span in chart.spans
    ]
    layout["shapes"] += [
        {
            **upright,
            "type": "line",
            "x0": mark.x,
            "x1": mark.x,
            "line": {"color": mark.colour, "width": 1.5, "dash": "dot"},
        }
        for mark in chart.marks
    ]
    labelled = [mark for mark in chart.marks if mark.label]
    data.append(
        {
            "type": "scatter",
            "x": [mark.x for mark in labelled],
            "y": [_y_min(chart)] * len(labelled),
            "mode": "markers",
            "marker": {"symbol": "triangle-up", "size": 9, "color": [mark.colour for mark in labelled]},
            "text": [escape(mark.label) for mark in labelled],
            "hovertemplate": "%{text}<extra></extra>",
            "showlegend": False,
            "name": "marks",
        }
    )


def _y_min(chart: Lines) -> float:
    if chart.y.span is not None:
        return chart.y.span[0]
    lowest = [float(np.nanmin(line.y)) for line in chart.lines if len(line.y) and np.isfinite(line.y).any()]
    return min(lowest, default=0.0)


def _heatmap(chart: Heatmap, data: list[Spec], layout: Spec) -> None:
    rows, columns = chart.values.shape
    bare = {"showgrid": False, "zeroline": False}
    layout |= {
        "xaxis": {**_axis(chart.x), **bare},
        "yaxis": {**_axis(chart.y), **bare, "range": [rows - 0.5, top_edge(chart)]},
        "showlegend": bool(chart.owner_names),
    }
    if not np.isfinite(chart.values).any():
        show_placeholder(layout, chart.empty)
    numbered = has_cell_labels(chart.values)
    value = f"%{{{'customdata' if chart.log else 'z'}:,.4g}}"
    data.append(
        {
            "type": "heatmap",
            "name": chart.unit,
            "z": chart.scaled,
            "colorscale": SCALE,
            "zmin": 0.0,
            "zmax": chart.scale_max,
            "showscale": not chart.texts,  # cell labels make the colour bar redundant
            "colorbar": {
                "title": {"text": chart.unit, "side": "right"},
                "thickness": 12,
                "tickprefix": "10^" if chart.log else "",
            },
            "customdata": chart.values if chart.log else [],
            "xgap": 1 if columns <= 32 else 0,
            "ygap": 1 if rows <= 32 else 0,
            "text": cells(chart) if numbered else [],
            "texttemplate": "%{text}" if numbered else "",
            "textfont": {"size": 11} if chart.texts else {},
            "hovertemplate": f"{chart.y.label} %{{y}}, {chart.x.label} %{{x}}: {value} {chart.unit}<extra></extra>",
        }
    )
    for owner, name in enumerate(chart.owner_names):
        data.append(
            {"type": "scatter", "name": escape(name), "hoverinfo": "skip", **_owner_marks(chart, owner)}
        )


def _owner_marks(chart: Heatmap, owner: int) -> Spec:
    colour = palette.cluster(owner)
    if chart.column_owners:
        x, y = owner_strip(chart, owner)
        return {"x": x, "y": y, "mode": "lines", "line": {"color": colour, "width": 9}}
    x, y = corners(chart, owner)
    marker = {"symbol": "square", "size": 7, "color": colour, "line": {"width": 1, "color": palette.PAPER}}
    return {"x": x, "y": y, "mode": "markers", "marker": marker}


def _bars(chart: Bars, data: list[Spec], layout: Spec) -> None:
    along, across = ("y", "x") if chart.upright else ("x", "y")
    categories = [escape(name) for name in chart.names]
    ends = [-0.5, len(chart.names) - 0.5]
    names: Spec = {
        **_GRID,
        "type": "category",
        "title": {"text": chart.name, "standoff": 6},
        "automargin": True,
        "categoryorder": "array",
        "categoryarray": categories,
        "range": ends if chart.upright else ends[::-1],
    }
    layout |= {"barmode": "stack", f"{along}axis": _axis(chart.x), f"{across}axis": names, "showlegend": True}
    if chart.upright and len(categories) > _MAX_TICKS:
        names["dtick"] = _stride(len(categories))
    spaced = len(categories) <= MAX_SPACED_BARS
    if not spaced:
        layout["bargap"] = 0
    if not chart.names:
        show_placeholder(layout, chart.empty)
    for label, lengths, colour in chart.parts:
        nonzero = [name for name, length in zip(chart.names, lengths, strict=False) if length]
        data.append(
            {
                "type": "bar",
                along: lengths[lengths != 0],  # a zero-length segment would show as a line
                across: [escape(name) for name in nonzero],
                "customdata": nonzero,
                "name": escape(label),
                "orientation": "v" if chart.upright else "h",
                "marker": _fill(colour, predicted=chart.predicted, outlined=spaced),
            }
        )
    if chart.texts:
        data.append(
            {
                "type": "scatter",
                along: np.sum([lengths for _, lengths, _ in chart.parts], axis=0),
                across: categories,
                "mode": "text",
                "name": "texts",
                "text": [f" {text}" for text in chart.texts],
                "textposition": "top center" if chart.upright else "middle right",
                "showlegend": False,
                "hoverinfo": "skip",
                "cliponaxis": False,
            }
        )


def _fill(colour: str, *, predicted: bool, outlined: bool = True) -> Spec:
    """Return the fill style of a bar: solid if measured, hatched if predicted."""
    return {
        "color": colour,
        "pattern": {"shape": "/", "fgcolor": colour, "bgcolor": palette.PAPER}
        if predicted
        else {"shape": ""},
        "line": {"width": 0.5 if outlined else 0, "color": colour if predicted else palette.PAPER},
    }


def _timeline(chart: Timeline, data: list[Spec], layout: Spec) -> None:
    layout |= {
        "barmode": "overlay",
        "xaxis": _axis(chart.x),
        "yaxis": {
            "type": "category",
            "categoryorder": "array",
            "categoryarray": list(chart.lanes[::-1]),
            "automargin": True,
        },
        "showlegend": True,
    }
    if not chart.intervals:
        show_placeholder(layout, chart.empty)
    for label, colour in dict.fromkeys((item.label, item.colour) for item in chart.intervals):
        intervals = [item for item in chart.intervals if (item.label, item.colour) == (label, colour)]
        data.append(
            {
                "type": "bar",
                "y": [chart.lanes[item.lane] for item in intervals],
                "x": [item.end_s - item.start_s for item in intervals],
                "base": [item.start_s for item in intervals],
                "width": [0.16 if item.thin else 0.6 for item in intervals],
                "offset": [-0.44 if item.thin else -0.25 for item in intervals],
                "orientation": "h",
                "name": label,
                "marker": _fill(colour, predicted=chart.predicted),
                "hovertemplate": f"{label}: %{{base:.4g}} to %{{x:.4g}} s<extra></extra>",
            }
        )


def _table(chart: TableChart, data: list[Spec], layout: Spec) -> None:
    layout["margin"] = {**layout["margin"], "l": 8, "r": 8, "b": 8}
    layout["height"] = min(1.5 * layout["height"], 70 + 24 * table_lines(chart, _TABLE_WIDTH_CHARS))
    if not chart.rows:
        show_placeholder(layout, chart.empty)
        return
    fills = [palette.CHOSEN if row == chart.chosen else palette.PAPER for row in range(len(chart.rows))]
    data.append(
        {
            "type": "table",
            "name": "table",
            "columnwidth": list(chart.widths),
            "header": {
                "values": [f"<b>{escape(heading)}</b>" for heading in chart.headings],
                "align": "left",
                "fill": {"color": palette.SHADE},
                "line": {"color": palette.GRID},
            },
            "cells": {
                "values": [[*map(escape, column)] for column in zip(*chart.rows, strict=True)],
                "align": "left",
                "height": 24,
                "fill": {"color": [fills]},
                "line": {"color": palette.GRID},
            },
        }
    )


_DRAW: dict[type[Any], Callable[[Any, list[Spec], Spec], None]] = {
    Lines: _lines,
    Heatmap: _heatmap,
    Bars: _bars,
    Map: draw_map,
    Flow: draw_flow,
    Timeline: _timeline,
    TableChart: _table,
    Tiles: draw_tiles,
}
