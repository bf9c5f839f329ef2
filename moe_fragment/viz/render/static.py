"""Charts as matplotlib pictures: the twin of every figure, for wherever no kernel runs; needs the `notebooks` extra."""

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
from matplotlib.colors import ListedColormap, Normalize
from matplotlib.figure import Figure
from matplotlib.patches import FancyArrowPatch, Patch, PathPatch
from matplotlib.path import Path
from matplotlib.transforms import Bbox, offset_copy
from PIL import Image

from moe_fragment.viz.charts import Axis, Bars, Chart, Flow, Heatmap, Lines, Map, TableChart, Tiles, Timeline
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import NODE, bands, curve, label_place, width
from moe_fragment.viz.render.labels import NUMBERS, TILES, cells, corners, table_lines

SIZE = (6.4, 3.6)
"""Size of one chart, inches."""
_STYLE: dict[str, Any] = {
    "font.size": 9,
    "font.sans-serif": ["DejaVu Sans", "Verdana"],  # the first measures, readers without it have one as wide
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
    "svg.fonttype": "none",  # text that a reader can search and select, in a tenth of the bytes
    "svg.hashsalt": "moe_fragment",  # the same picture, the same bytes
}
_LETTERS = 13
"""Letters of a table's text in an inch."""
_LINE, _ROOM = 0.14, 0.4
"""Height of a line of it and of what is around it, inches."""
_LEGEND = 9
"""Most curves of a chart that has a legend."""


def picture(charts: Sequence[Chart], columns: int = 2, size: tuple[float, float] = SIZE) -> Figure:
    """Draw charts side by side.

    Args:
        charts: in reading order.
        columns: how many in a row.
        size: width and height of each, inches.
    """
    columns = min(columns, max(1, len(charts)))
    places = _places(charts, columns)
    heights = dict.fromkeys((row for row, _ in places), size[1]) or {0: size[1]}
    for chart, (row, _) in zip(charts, places, strict=True):
        if isinstance(chart, TableChart):
            lines = table_lines(chart, size[0] * columns * _LETTERS)
            heights[row] = min(size[1], _ROOM + _LINE * (lines + len(chart.rows) + 1))
    with mpl.rc_context(_STYLE):
        drawn = Figure(figsize=(size[0] * columns, sum(heights.values())), layout="constrained")
        grid = drawn.add_gridspec(len(heights), columns, height_ratios=list(heights.values()))
        for chart, place in zip(charts, places, strict=True):
            axes = drawn.add_subplot(grid[place])
            _words(chart, axes)
            _DRAW[type(chart)](chart, axes)
    return drawn


def _words(chart: Chart, axes: Axes) -> None:
    """Title, and the caption below it in smaller letters."""
    if not chart.caption:
        axes.set_title(chart.title)
        return
    lines = textwrap.wrap(chart.caption, max(20, int(0.95 * _letters(axes))))
    axes.set_title("\n".join(lines), fontsize=8, color=palette.QUIET, parse_math=False)
    above = 8 + 10 * len(lines)
    axes.annotate(
        chart.title, (0, 1), (0, above), xycoords="axes fraction", textcoords="offset points", fontsize=10
    )


def _places(charts: Sequence[Chart], columns: int) -> list[tuple[int, slice]]:
    """Row and columns of each chart; a table has a row of its own, and who is last in a row fills it."""
    found: list[tuple[int, slice]] = []
    row, column = 0, 0
    for index, chart in enumerate(charts):
        following = charts[index + 1] if index + 1 < len(charts) else None
        ends = (
            column == columns - 1 or isinstance(chart, TableChart) or isinstance(following, TableChart | None)
        )
        found.append((row, slice(column, None if ends else column + 1)))
        row, column = (row + 1, 0) if ends else (row, column + 1)
    return found


def png(charts: Sequence[Chart], columns: int = 2, dpi: int = 80, size: tuple[float, float] = SIZE) -> bytes:
    """Charts as a PNG file; `size` as of `picture`."""
    drawn = Image.open(io.BytesIO(_saved(picture(charts, columns, size), "png", dpi=dpi))).convert("RGB")
    buffer = io.BytesIO()
    # 256 colours look the same in a quarter of the bytes, which notebooks carry.
    drawn.quantize(256, method=Image.Quantize.FASTOCTREE, dither=Image.Dither.NONE).save(buffer, "png")
    return buffer.getvalue()


def svg(chart: Chart, size: tuple[float, float] = SIZE) -> str:
    """One chart as an SVG element, without anything that differs from one call to the next.

    Args:
        chart: what to draw.
        size: width and height, inches.
    """
    nothing = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    text = _saved(picture([chart], size=size), "svg", metadata=nothing, facecolor="none").decode()
    return text[text.index("<svg") :]


def _saved(drawn: Figure, form: str, **more: Any) -> bytes:
    buffer = io.BytesIO()
    with mpl.rc_context(_STYLE), warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Glyph .* missing from")  # a box stands for it, which says enough
        drawn.savefig(buffer, format=form, **more)
    return buffer.getvalue()


def _axis(axis: Axis, side: Any, limits: Callable[..., Any], scale: Callable[[str], Any]) -> None:
    side.set_label_text(axis.label)
    if axis.log:
        scale("log")
    if axis.ticks:
        every = max(1, math.ceil(len(axis.ticks) / 24))
        side.set_ticks(range(0, len(axis.ticks), every), axis.ticks[::every])
    if axis.span is not None:
        limits(*axis.span)


def _both_axes(x: Axis, y: Axis, axes: Axes) -> None:
    _axis(x, axes.xaxis, axes.set_xlim, axes.set_xscale)
    _axis(y, axes.yaxis, axes.set_ylim, axes.set_yscale)


def _nothing(axes: Axes, text: str) -> None:
    axes.text(0.5, 0.5, text, transform=axes.transAxes, ha="center", va="center", color=palette.QUIET)


def _lines(chart: Lines, axes: Axes) -> None:
    drawn = [line for line in chart.lines if len(line.x)]
    if not drawn:
        _nothing(axes, chart.empty)
        axes.tick_params(labelbottom=False, labelleft=False)  # of numbers that stand for nothing
    if chart.stacked and drawn:
        axes.stackplot(
            drawn[0].x,
            [line.y for line in drawn],
            labels=[line.label for line in drawn],
            colors=[line.colour for line in drawn],
            alpha=0.8,
        )
    for line in drawn if not chart.stacked else ():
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
    for span in chart.spans:
        axes.axvspan(span.start, span.end, color=span.colour, alpha=palette.SHADED, lw=0, zorder=0)
    for mark in chart.marks:
        axes.axvline(mark.x, color=mark.colour, ls=":", lw=1.2)
    _both_axes(chart.x, chart.y, axes)
    if chart.legend and 1 < len(drawn) <= _LEGEND:
        _legend(axes)


def _legend(axes: Axes, below: float = 32, **options: Any) -> None:
    """Draw a legend so many points below the axis, where it hides nothing, in as many columns as fit."""
    named = [handle.get_label() for handle in options.get("handles", ())]
    longest = max(map(len, named or axes.get_legend_handles_labels()[1]))
    columns = min(5, max(1, int(_letters(axes) / (longest + 6))))  # a sign and a gap are as wide as 6
    # By default the height of an axis and its label.
    where = offset_copy(axes.transAxes, axes.get_figure(root=True), y=-below, units="points")
    place: dict[str, Any] = {"loc": "upper left", "bbox_to_anchor": (-0.02, 0), "bbox_transform": where}
    axes.legend(**place, ncols=columns, handlelength=1.2, **options)


def _letters(axes: Axes) -> float:
    """How many letters fit side by side into the columns of the picture that a chart takes."""
    place = axes.get_subplotspec()
    part = 1.0 if place is None else len(place.colspan) / place.get_gridspec().ncols
    return part * axes.figure.bbox.width / axes.figure.dpi * _LETTERS


def _heatmap(chart: Heatmap, axes: Axes) -> None:
    axes.grid(visible=False)
    _both_axes(chart.x, chart.y, axes)
    if not np.isfinite(chart.values).any():
        _nothing(axes, chart.empty)
        return
    norm = Normalize(0, chart.most)
    image = axes.imshow(chart.shown, cmap=palette.SCALE, norm=norm, aspect="auto", interpolation="nearest")
    form: Any = mpl.ticker.PercentFormatter(1.0, decimals=0) if chart.shares else None
    if not chart.texts:  # which say more than a scale
        axes.figure.colorbar(image, ax=axes, label=chart.unit, format="10^%g" if chart.log else form)
    if chart.values.size <= NUMBERS:
        _numbers(chart, axes, norm)
    for owner, name in enumerate(chart.owner_names):
        x, y = corners(chart, owner)
        axes.scatter(x, y, s=14, marker="s", c=palette.cluster(owner), ec=palette.PAPER, lw=0.5, label=name)
    if chart.owner_names:
        _legend(axes, handletextpad=0.1)


def _numbers(chart: Heatmap, axes: Axes, norm: Normalize) -> None:
    bright = np.asarray(norm(np.nan_to_num(chart.shown))) > 0.55
    for row, texts in enumerate(cells(chart)):
        for column, text in enumerate(texts):
            colour = palette.WRITTEN[int(bright[row, column])]
            axes.text(column, row, text, ha="center", va="center", fontsize=7, color=colour)


def _bars(chart: Bars, axes: Axes) -> None:
    base = np.zeros(len(chart.names))
    places = np.arange(len(chart.names))
    if not len(places):
        _nothing(axes, chart.empty)
    for _, lengths, colour in chart.parts:
        look = _fill(colour, predicted=chart.predicted)
        there = lengths != 0  # of many parts most are in few bars
        if chart.upright:
            axes.bar(places[there], lengths[there], bottom=base[there], **look)
        else:
            axes.barh(places[there], lengths[there], left=base[there], **look)
        base = base + lengths
    for place, end, text in zip(places, base, chart.texts, strict=False):
        axes.text(float(end), float(place), f" {text}", va="center", fontsize=8)
    names = Axis(label=chart.name, ticks=chart.names)
    _both_axes(*((names, chart.x) if chart.upright else (chart.x, names)), axes)
    if not chart.upright:
        axes.invert_yaxis()
    if chart.parts:
        looks = [
            Patch(label=label, **_fill(colour, predicted=chart.predicted)) for label, _, colour in chart.parts
        ]
        _legend(axes, handles=looks)


def _fill(colour: str, *, predicted: bool) -> dict[str, Any]:
    """How a bar is filled: solid if measured, hatched if predicted."""
    return {"fc": palette.PAPER, "ec": colour, "hatch": "///"} if predicted else {"color": colour}


def _map(chart: Map, axes: Axes) -> None:
    axes.axis("off")
    axes.set(xlim=(-1.6, 1.6), ylim=(-1.5, 1.5), aspect="equal")
    norm = Normalize(0, 100)
    scale = ListedColormap(palette.USES)
    for edge in chart.edges:
        one = curve(chart.x, chart.y, edge.source, edge.target)
        arrow = FancyArrowPatch(
            path=Path([one.start, one.bend, one.end], [Path.MOVETO, Path.CURVE3, Path.CURVE3]),
            arrowstyle="-|>",
            mutation_scale=9,
            lw=width(edge.use),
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
        _nothing(axes, chart.empty)
        return
    axes.set(xlim=(-0.6, 1.6), ylim=(1.05, -0.05))
    nodes, between = bands(chart)
    parts = chart.through / chart.amounts.sum()
    for node, ((top, bottom), side) in enumerate(zip(nodes, chart.sides, strict=True)):
        left, right = side - NODE, side + NODE
        axes.fill([left, right, right, left], [top, top, bottom, bottom], color=chart.colours[node])
        beside, where = (1.04, "left") if side else (-0.04, "right")
        text = f"{chart.names[node]}\n{parts[node]:.0%}"
        axes.text(beside, (top + bottom) / 2, text, ha=where, va="center")
    codes = [Path.MOVETO, *[Path.CURVE4] * 3, Path.LINETO, *[Path.CURVE4] * 3]
    for band, source in zip(between, chart.source, strict=True):
        axes.add_patch(PathPatch(Path(band.outline, codes), fc=chart.colours[source], alpha=0.4, lw=0))


def _timeline(chart: Timeline, axes: Axes) -> None:
    if not chart.intervals:
        _nothing(axes, chart.empty)
        return
    for one in chart.intervals:
        look = _fill(one.colour, predicted=chart.predicted)
        middle, height = (one.lane + 0.36, 0.16) if one.thin else (one.lane - 0.05, 0.6)
        axes.barh(middle, one.end_s - one.start_s, left=one.start_s, height=height, **look)
    axes.set_yticks(range(len(chart.lanes)), chart.lanes)
    axes.set_ylim(len(chart.lanes) - 0.5, -0.5)
    _axis(chart.x, axes.xaxis, axes.set_xlim, axes.set_xscale)
    labels = dict.fromkeys((one.label, one.colour) for one in chart.intervals)
    _legend(axes, handles=[Patch(color=colour, label=label) for label, colour in labels])


def _table(chart: TableChart, axes: Axes) -> None:
    axes.axis("off")
    if not chart.rows:
        _nothing(axes, chart.empty)
        return
    parts = [width / sum(chart.widths) for width in chart.widths]
    room = _letters(axes)
    drawn = axes.table(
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
    drawn.auto_set_font_size(False)
    drawn.set_fontsize(8)
    for (row, column), cell in drawn.get_celld().items():
        cell.set_text_props(parse_math=False)
        cell.PAD = 0.008 / parts[column]  # of the cell's width
        cell.set(
            edgecolor=palette.GRID, facecolor=palette.CHOSEN if row - 1 == chart.chosen else palette.PAPER
        )
        if row == 0:
            cell.set_text_props(weight="bold")


def _tiles(chart: Tiles, axes: Axes) -> None:
    axes.grid(visible=False)
    colours, written = np.ones((*chart.kind.shape, 3)), chart.kind.size <= TILES
    for row, column in np.argwhere(chart.kind >= 0).tolist():
        _, colour = chart.kinds[chart.kind[row, column]]
        colours[row, column] = mpl.colors.to_rgb(palette.tint(colour, float(chart.strength[row, column])))
        if written:
            text = chart.texts[row][column]
            axes.text(column, row, text, ha="center", va="center", fontsize=8, parse_math=False)
    axes.imshow(colours, aspect="auto", interpolation="nearest")
    rows, columns = chart.kind.shape
    axes.vlines(np.arange(1, columns) - 0.5, -0.5, rows - 0.5, color="white", lw=1)
    if written:
        axes.hlines(np.arange(1, rows) - 0.5, -0.5, columns - 0.5, color="white", lw=1)
    narrow = max(map(len, chart.x.ticks)) * columns > _LETTERS * axes.bbox.width / axes.figure.dpi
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
