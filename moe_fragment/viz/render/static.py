"""Renders charts with matplotlib, for saved notebooks and reports where no kernel is running."""

from __future__ import annotations

import io
import math
import textwrap
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.collections import PolyCollection
from matplotlib.colors import ListedColormap, Normalize
from matplotlib.figure import Figure
from matplotlib.patches import FancyArrowPatch, Patch, PathPatch
from matplotlib.path import Path
from matplotlib.transforms import Bbox, offset_copy
from PIL import Image

from moe_fragment.viz.charts import (
    Axis,
    Bars,
    Chart,
    Floats,
    Flow,
    Heatmap,
    Lines,
    Map,
    TableChart,
    Tiles,
    Timeline,
    is_wide,
)
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import NODE, bands, curve, label_place, width
from moe_fragment.viz.render.labels import (
    MAX_LABELLED_TILES,
    MAX_SPACED_BARS,
    cells,
    corners,
    has_cell_labels,
    owner_strip,
    short_count,
    table_lines,
    tick_stride,
    top_edge,
)
from moe_fragment.viz.render.span_labels import span_labels

SIZE = (6.4, 3.6)
"""Default width and height of one chart, in inches."""
_STYLE: dict[str, Any] = {
    "font.size": 9,
    "font.sans-serif": ["DejaVu Sans", "Verdana"],  # Verdana is a fallback of similar width
    "axes.titlesize": 10,
    "axes.titlelocation": "left",
    "axes.grid": True,
    "grid.color": palette.GRID,
    "text.color": palette.INK,
    "axes.labelcolor": palette.INK,
    "axes.edgecolor": palette.GREY,
    "axes.facecolor": "none",
    "xtick.color": palette.INK,
    "ytick.color": palette.INK,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "legend.frameon": False,
    "legend.fontsize": 8,
    "svg.fonttype": "none",  # keeps text searchable, at a tenth of the size
    "svg.hashsalt": "moe_fragment",  # deterministic output
}
_CHARS_PER_INCH = 13
_LINE_HEIGHT, _PADDING = 0.14, 0.4
"""Height of one line of table text, and the padding around a table, in inches."""
_LABEL_ROW_POINTS = 11
_PLOT_FRACTION = 0.7
"""The approximate part of a chart's width that remains beside its y axis and colour bar."""
_MAX_NAMES = 24
_MAX_NUMBERS = 16
"""Maximum number of labels on an axis of numbered categories, such as layers."""
_LARGE_TICK = 1e5
"""An axis that reaches this value abbreviates its labels."""
_MAX_TWO_LINE_NODES = 10
"""A flow diagram with more nodes has room for only one line of text per node."""
_MAX_LEGEND = 9
"""Maximum number of curves for which a legend is drawn."""


def picture(charts: Sequence[Chart], columns: int = 2, size: tuple[float, float] = SIZE) -> Figure:
    """Draw charts in a grid with `columns` per row. `size` is the width and height of each chart in inches."""
    columns = min(columns, max(1, len(charts)))
    places = _grid_cells(charts, columns)
    heights = dict.fromkeys((row for row, _ in places), size[1]) or {0: size[1]}
    for chart, (row, _) in zip(charts, places, strict=True):
        if isinstance(chart, TableChart):
            lines = table_lines(chart, size[0] * columns * _CHARS_PER_INCH)
            heights[row] = min(size[1], _PADDING + _LINE_HEIGHT * (lines + len(chart.rows) + 1))
    with mpl.rc_context(_STYLE):
        figure = Figure(figsize=(size[0] * columns, sum(heights.values())), layout="constrained")
        grid = figure.add_gridspec(len(heights), columns, height_ratios=list(heights.values()))
        for chart, place in zip(charts, places, strict=True):
            axes = figure.add_subplot(grid[place])
            _draw_title(chart, axes)
            _DRAW[type(chart)](chart, axes)
            for text in axes.texts:
                text.set_parse_math(False)
    return figure


def _draw_title(chart: Chart, axes: Axes) -> None:
    """Draw the chart's title, with its caption below in a smaller font."""
    if not chart.caption:
        axes.set_title(chart.title)
        return
    lines = textwrap.wrap(chart.caption, max(20, int(0.95 * _width_chars(axes))))
    caption = axes.set_title("\n".join(lines), fontsize=8, color=palette.QUIET, parse_math=False)
    # Anchor the title to the caption, which moves up if the y axis shows a multiplier.
    axes.annotate(chart.title, (0, 1), (0, 5), xycoords=caption, textcoords="offset points", fontsize=10)


def _grid_cells(charts: Sequence[Chart], columns: int) -> list[tuple[int, slice]]:
    """Lay out charts in a grid, and return (row index, column slice) for each chart.

    A wide chart takes a whole row. The last chart in a row stretches over any remaining columns.
    """
    positions: list[tuple[int, slice]] = []
    row, column = 0, 0
    for index, chart in enumerate(charts):
        following = charts[index + 1] if index + 1 < len(charts) else None
        ends = column == columns - 1 or is_wide(chart) or following is None or is_wide(following)
        positions.append((row, slice(column, None if ends else column + 1)))
        row, column = (row + 1, 0) if ends else (row, column + 1)
    return positions


def png(charts: Sequence[Chart], columns: int = 2, dpi: int = 80, size: tuple[float, float] = SIZE) -> bytes:
    """Render a grid of charts as PNG. `size` is the width and height of each chart in inches."""
    figure = Image.open(io.BytesIO(_serialize(picture(charts, columns, size), "png", dpi=dpi))).convert("RGB")
    buffer = io.BytesIO()
    # A 256-colour palette looks the same at a quarter of the size, which keeps notebooks small.
    figure.quantize(256, method=Image.Quantize.FASTOCTREE, dither=Image.Dither.NONE).save(buffer, "png")
    return buffer.getvalue()


def svg(chart: Chart, size: tuple[float, float] = SIZE) -> str:
    """Render one chart as a deterministic SVG element. `size` is its width and height in inches."""
    no_metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    text = _serialize(picture([chart], size=size), "svg", metadata=no_metadata, facecolor="none").decode()
    return text[text.index("<svg") :]


def _serialize(figure: Figure, form: str, **options: Any) -> bytes:
    buffer = io.BytesIO()
    with mpl.rc_context(_STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")  # the fallback box is good enough
        figure.savefig(buffer, format=form, **options)
    return buffer.getvalue()


def _axis(axis: Axis, side: Any, limits: Callable[..., Any], scale: Callable[[str], Any]) -> None:
    side.set_label_text(axis.label)
    if axis.log:
        scale("log")
    if axis.ticks:
        _category_ticks(axis.ticks, side)
    if axis.span is not None:
        limits(*axis.span)
    if not axis.ticks and not axis.log:
        _shorten_large_ticks(side)


def _category_ticks(ticks: Sequence[str], side: Any) -> None:
    """Label a category axis. Where labels would collide, numbers are thinned out and names are slanted."""
    limit = float(_MAX_NAMES)
    style: dict[str, Any] = {}
    fitting = math.inf
    if side.axis_name == "x":
        fitting = _PLOT_FRACTION * _width_chars(side.axes) / (max(map(len, ticks)) + 1)
    if all(tick.isdigit() for tick in ticks):
        limit = min(_MAX_NUMBERS, fitting)
    elif len(ticks) > fitting:
        style = {"rotation": 30, "ha": "right", "rotation_mode": "anchor"}
    every = tick_stride(len(ticks), limit)
    side.set_ticks(range(0, len(ticks), every), ticks[::every], parse_math=False, **style)


def _shorten_large_ticks(side: Any) -> None:
    low, high = side.get_data_interval()
    if high >= _LARGE_TICK and high - low >= high / 1000:  # a narrower range needs more digits
        side.set_major_formatter(lambda value, _: short_count(value, digits=6))


def _both_axes(x: Axis, y: Axis, axes: Axes) -> None:
    _axis(x, axes.xaxis, axes.set_xlim, axes.set_xscale)
    _axis(y, axes.yaxis, axes.set_ylim, axes.set_yscale)


def _placeholder(axes: Axes, text: str) -> None:
    axes.text(0.5, 0.5, text, transform=axes.transAxes, ha="center", va="center", color=palette.QUIET)


def _lines(chart: Lines, axes: Axes) -> None:
    series = [line for line in chart.lines if len(line.x)]
    if not series:
        _placeholder(axes, chart.empty)
        axes.tick_params(labelbottom=False, labelleft=False)  # ticks are meaningless without data
    if chart.stacked and series:
        axes.stackplot(
            series[0].x,
            [line.y for line in series],
            labels=[line.label for line in series],
            colors=[line.colour for line in series],
            alpha=0.8,
        )
    for line in series if not chart.stacked else ():
        style: dict[str, Any] = {"color": line.colour, "label": line.label}
        if line.points:
            style |= {"ls": "", "marker": "o", "mfc": "none" if line.predicted else line.colour}
        else:
            style |= {"ls": "--" if line.predicted else "-", "lw": 1.6}
        if line.colours:
            axes.scatter(line.x, line.y, c=list(line.colours), s=26, label=line.label, zorder=2)
        else:
            axes.plot(line.x, line.y, **style)
        if line.band is not None and line.points:
            axes.vlines(line.x, *line.band, color=line.colour, lw=1.2)
        elif line.band is not None:
            axes.fill_between(line.x, *line.band, color=line.colour, alpha=0.18, lw=0)
    _spans(chart, axes)
    for mark in chart.marks:
        axes.axvline(mark.x, color=mark.colour, ls=":", lw=1.2)
    _both_axes(chart.x, chart.y, axes)
    if chart.legend and 1 < len(series) <= _MAX_LEGEND:
        _legend(axes)


def _spans(chart: Lines, axes: Axes) -> None:
    for span in chart.spans:
        axes.axvspan(
            span.start,
            span.end,
            fc=(span.colour, palette.SHADED),
            ec=(span.colour, palette.OUTLINED),  # keeps a range visible that is narrower than a pixel
            lw=0.5,
            zorder=1.5 if chart.stacked else 0,
        )
    for label in span_labels(chart, _width_chars(axes)):
        axes.annotate(
            label.span.text,
            (label.x, 1),
            (1 if label.side == "left" else -1, -2 - _LABEL_ROW_POINTS * label.row),
            xycoords=("data", "axes fraction"),
            textcoords="offset points",
            ha=label.side,
            va="top",
            fontsize=7,
            bbox={"fc": (palette.PAPER, palette.BEHIND_TEXT), "ec": label.span.colour, "lw": 0.6, "pad": 1},
            in_layout=False,
        )


def _legend(axes: Axes, below: float = 32, **options: Any) -> None:
    """Draw a legend under the axes, in as many columns as fit. `below` is its distance from the axes in points."""
    named = [handle.get_label() for handle in options.get("handles", ())]
    longest = max(map(len, named or axes.get_legend_handles_labels()[1]))
    columns = min(5, max(1, int(_width_chars(axes) / (longest + 6))))  # 6 characters for handle and gap
    # The default offset clears the tick labels and the axis title.
    where = offset_copy(axes.transAxes, axes.get_figure(root=True), y=-below, units="points")
    place: dict[str, Any] = {"loc": "upper left", "bbox_to_anchor": (-0.02, 0), "bbox_transform": where}
    legend = axes.legend(**place, ncols=columns, handlelength=1.2, **options)
    for text in legend.get_texts():
        text.set_parse_math(False)


def _width_chars(axes: Axes) -> float:
    """Estimate how many characters fit across the grid columns that a chart occupies."""
    place = axes.get_subplotspec()
    part = 1.0 if place is None else len(place.colspan) / place.get_gridspec().ncols
    return part * axes.figure.bbox.width / axes.figure.dpi * _CHARS_PER_INCH


def _heatmap(chart: Heatmap, axes: Axes) -> None:
    axes.grid(visible=False)
    _both_axes(chart.x, chart.y, axes)
    if not np.isfinite(chart.values).any():
        _placeholder(axes, chart.empty)
        return
    norm = Normalize(0, chart.scale_max)
    image = axes.imshow(chart.scaled, cmap=palette.SCALE, norm=norm, aspect="auto", interpolation="nearest")
    if not chart.texts:  # cell labels make the colour bar redundant
        axes.figure.colorbar(image, ax=axes, label=chart.unit, format="10^%g" if chart.log else None)
    if has_cell_labels(chart.values):
        _numbers(chart, axes, norm)
    for owner, name in enumerate(chart.owner_names):
        colour = palette.cluster(owner)
        if chart.column_owners:
            axes.plot(*owner_strip(chart, owner), color=colour, lw=6, solid_capstyle="butt", label=name)
        else:
            x, y = corners(chart, owner)
            axes.scatter(x, y, s=14, marker="s", c=colour, ec=palette.PAPER, lw=0.5, label=name)
    rows, columns = chart.values.shape
    axes.set(xlim=(-0.5, columns - 0.5), ylim=(rows - 0.5, top_edge(chart)))
    if chart.owner_names:
        _legend(axes, handletextpad=0.4)


def _numbers(chart: Heatmap, axes: Axes, norm: Normalize) -> None:
    bright = np.asarray(norm(np.nan_to_num(chart.scaled))) > 0.55
    for row, texts in enumerate(cells(chart)):
        for column, text in enumerate(texts):
            colour = palette.CELL_TEXT[int(bright[row, column])]
            axes.text(column, row, text, ha="center", va="center", fontsize=7, color=colour)


def _bars(chart: Bars, axes: Axes) -> None:
    base = np.zeros(len(chart.names))
    places = np.arange(len(chart.names))
    if not len(places):
        _placeholder(axes, chart.empty)
    for _, lengths, colour in chart.parts:
        axes.add_collection(_bar_segments(chart, base, lengths, colour))
        base = base + lengths
    axes.autoscale_view()
    for place, end, text in zip(places, base, chart.texts, strict=False):
        axes.text(float(end), float(place), f" {text}", va="center", fontsize=8)
    names = Axis(label=chart.name, ticks=chart.names)
    _both_axes(*((names, chart.x) if chart.upright else (chart.x, names)), axes)
    if not chart.upright:
        axes.invert_yaxis()
    if chart.parts:
        handles = [
            Patch(label=label, **_fill(colour, predicted=chart.predicted)) for label, _, colour in chart.parts
        ]
        _legend(axes, handles=handles)


def _bar_segments(chart: Bars, base: Floats, lengths: Floats, colour: str) -> PolyCollection:
    """Return one segment of every bar as a single artist, which draws much faster than a patch per bar."""
    places = np.flatnonzero(np.nan_to_num(lengths))  # most segments occur in only a few bars
    half_width = 0.4 if len(lengths) <= MAX_SPACED_BARS else 0.5
    across = places[:, None] + half_width * np.array([-1, -1, 1, 1])
    along = base[places, None] + lengths[places, None] * np.array([0, 1, 1, 0])
    outlines = np.stack((across, along) if chart.upright else (along, across), axis=-1)
    style = _fill(colour, predicted=chart.predicted)
    segments = PolyCollection(list(outlines), linewidths=1.0 if chart.predicted else 0.0, **style)
    edges = segments.sticky_edges.y if chart.upright else segments.sticky_edges.x
    edges.append(0.0)  # no margin at the foot of the bars
    return segments


def _fill(colour: str, *, predicted: bool) -> dict[str, Any]:
    """Return the fill style of a bar: solid if measured, hatched if predicted."""
    return {"fc": palette.PAPER, "ec": colour, "hatch": "///"} if predicted else {"color": colour}


def _map(chart: Map, axes: Axes) -> None:
    axes.axis("off")
    axes.set(xlim=(-1.6, 1.6), ylim=(-1.5, 1.5), aspect="equal")
    norm = Normalize(0, 100)
    scale = ListedColormap(palette.UTILISATION)
    for edge in chart.edges:
        item = curve(chart.x, chart.y, edge.source, edge.target)
        arrow = FancyArrowPatch(
            path=Path([item.start, item.bend, item.end], [Path.MOVETO, Path.CURVE3, Path.CURVE3]),
            arrowstyle="-|>",
            mutation_scale=9,
            lw=width(edge.use, len(chart.edges)),
            color=palette.GREY if math.isnan(edge.use) else scale(norm(100 * edge.use)),
        )
        axes.add_patch(arrow)
    for index, name in enumerate(chart.names):
        x, y = float(chart.x[index]), float(chart.y[index])
        size = float(90 + 160 * chart.sizes[index])
        axes.scatter(x, y, s=size, c=palette.cluster(index), ec=palette.PAPER, zorder=3)
        beside, above, side = label_place(x, y)
        axes.text(beside, above, name, ha=side, va="center")
    axes.figure.colorbar(mpl.cm.ScalarMappable(norm, scale), ax=axes, label=chart.unit)


def _flow(chart: Flow, axes: Axes) -> None:
    axes.axis("off")
    if not chart.amounts.any():
        _placeholder(axes, chart.empty)
        return
    crowded = len(chart.names) > _MAX_TWO_LINE_NODES
    separator = ": " if crowded else "\n"
    margin = 1.0 if crowded else 0.6
    axes.set(xlim=(-margin, 1 + margin), ylim=(1.05, -0.05))
    nodes, flow_bands = bands(chart)
    parts = chart.node_totals / chart.amounts.sum()
    for node, ((top, bottom), side) in enumerate(zip(nodes, chart.sides, strict=True)):
        left, right = side - NODE, side + NODE
        axes.fill([left, right, right, left], [top, top, bottom, bottom], color=chart.colours[node])
        beside, where = (1.04, "left") if side else (-0.04, "right")
        text = f"{chart.names[node]}{separator}{parts[node]:.0%}"
        axes.text(beside, (top + bottom) / 2, text, ha=where, va="center", fontsize=8 if crowded else 9)
    codes = [Path.MOVETO, *[Path.CURVE4] * 3, Path.LINETO, *[Path.CURVE4] * 3]
    for band, source in zip(flow_bands, chart.source, strict=True):
        axes.add_patch(PathPatch(Path(band.outline, codes), fc=chart.colours[source], alpha=0.4, lw=0))


def _timeline(chart: Timeline, axes: Axes) -> None:
    if not chart.intervals:
        _placeholder(axes, chart.empty)
        return
    for item in chart.intervals:
        style = _fill(item.colour, predicted=chart.predicted)
        middle, height = (item.lane + 0.36, 0.16) if item.thin else (item.lane - 0.05, 0.6)
        axes.barh(middle, item.end_s - item.start_s, left=item.start_s, height=height, **style)
    axes.set_yticks(range(len(chart.lanes)), chart.lanes)
    axes.set_ylim(len(chart.lanes) - 0.5, -0.5)
    _axis(chart.x, axes.xaxis, axes.set_xlim, axes.set_xscale)
    labels = dict.fromkeys((item.label, item.colour) for item in chart.intervals)
    _legend(axes, handles=[Patch(color=colour, label=label) for label, colour in labels])


def _table(chart: TableChart, axes: Axes) -> None:
    axes.axis("off")
    if not chart.rows:
        _placeholder(axes, chart.empty)
        return
    parts = [width / sum(chart.widths) for width in chart.widths]
    room = _width_chars(axes)
    table = axes.table(
        [
            [textwrap.fill(text, max(4, int(room * part))) for text, part in zip(row, parts, strict=True)]
            for row in chart.rows
        ],
        colLabels=chart.headings,
        colWidths=parts,
        cellLoc="left",
        colLoc="left",
        bbox=Bbox.unit(),
    )
    table.auto_set_font_size(False)
    table.set_fontsize(8)
    for (row, column), cell in table.get_celld().items():
        cell.set_text_props(parse_math=False)
        cell.PAD = 0.008 / parts[column]  # relative to the cell width
        cell.set(
            edgecolor=palette.GRID, facecolor=palette.CHOSEN if row - 1 == chart.chosen else palette.PAPER
        )
        if row == 0:
            cell.set_text_props(weight="bold")


def _tiles(chart: Tiles, axes: Axes) -> None:
    axes.grid(visible=False)
    colours, labelled = np.ones((*chart.kind.shape, 3)), chart.kind.size <= MAX_LABELLED_TILES
    for row, column in np.argwhere(chart.kind >= 0).tolist():
        _, colour = chart.kinds[chart.kind[row, column]]
        colours[row, column] = mpl.colors.to_rgb(palette.tint(colour, float(chart.strength[row, column])))
        if labelled:
            text = chart.texts[row][column]
            axes.text(column, row, text, ha="center", va="center", fontsize=8, parse_math=False)
    axes.imshow(colours, aspect="auto", interpolation="nearest")
    rows, columns = chart.kind.shape
    axes.vlines(np.arange(1, columns) - 0.5, -0.5, rows - 0.5, color="white", lw=1)
    if labelled:
        axes.hlines(np.arange(1, rows) - 0.5, -0.5, columns - 0.5, color="white", lw=1)
    narrow = max(map(len, chart.x.ticks)) * columns > _CHARS_PER_INCH * axes.bbox.width / axes.figure.dpi
    axes.xaxis.tick_top()
    axes.set_xticks(range(columns), chart.x.ticks, rotation=90 if narrow else 0, parse_math=False)
    every = math.ceil(rows / 16)
    axes.set_yticks(range(0, rows, every), chart.y.ticks[::every], parse_math=False)
    axes.tick_params(length=0)
    axes.set(xlabel=chart.x.label, ylabel=chart.y.label)
    if named := [
        Patch(color=palette.tint(colour, 1.0), label=label) for label, colour in chart.kinds if label
    ]:
        _legend(axes, below=4, handles=named)


_DRAW: dict[type[Any], Callable[[Any, Axes], None]] = {
    Lines: _lines,
    Heatmap: _heatmap,
    Bars: _bars,
    Map: _map,
    Flow: _flow,
    Timeline: _timeline,
    TableChart: _table,
    Tiles: _tiles,
}
