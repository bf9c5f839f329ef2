"""Chart descriptions that are independent of the plotting library; `render` draws them with plotly or matplotlib.

A chart holds only numbers, names and units, so tests can inspect it and it looks the same in notebooks and reports.
Measurements are drawn solid and predictions dashed. The title names the quantity, the caption states the takeaway, and
`empty` is the placeholder shown when there is no data.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt

Floats = npt.NDArray[np.float64]


@dataclass(frozen=True, kw_only=True)
class Axis:
    """An axis of a chart."""

    label: str
    """The axis title, with the unit in parentheses."""
    log: bool = False
    ticks: tuple[str, ...] = ()
    """Category names for positions 0, 1, 2, ...; empty for a numeric axis."""
    span: tuple[float, float] | None = None
    """The axis limits, or None to fit the data."""


@dataclass(frozen=True, kw_only=True)
class Line:
    """One data series of a line or scatter chart."""

    label: str
    x: Floats
    y: Floats
    colour: str
    predicted: bool = False
    """Whether the series is a prediction, which is drawn dashed."""
    band: tuple[Floats, Floats] | None = None
    """Lower and upper y bounds at each x, drawn as a shaded band or, with `points`, as error bars."""
    points: bool = False
    """Whether to draw markers instead of a line."""
    colours: tuple[str, ...] = ()
    """Per-marker colours that override `colour`."""
    texts: tuple[str, ...] = ()
    """Hover text for each point."""
    keys: tuple[str, ...] = ()
    """The identifier passed to `View.clicked` for each point."""


@dataclass(frozen=True, kw_only=True)
class Mark:
    """A vertical line that marks an event or the selected step."""

    x: float
    label: str
    """Hover text shown at the base of the line; empty for none."""
    colour: str


@dataclass(frozen=True, kw_only=True)
class Span:
    """A shaded range of the x axis, such as a cluster outage."""

    start: float
    end: float
    label: str
    """The name of the range, for use in the caption."""
    colour: str
    text: str = ""
    """Plain text drawn at the top of the range; empty for none."""


@dataclass(frozen=True, kw_only=True)
class Lines:
    """Curves over a common x axis."""

    title: str
    caption: str = ""
    x: Axis
    y: Axis
    lines: tuple[Line, ...]
    marks: tuple[Mark, ...] = ()
    spans: tuple[Span, ...] = ()
    stacked: bool = False
    """Whether to draw the series as stacked areas."""
    legend: bool = True
    """Whether to show a legend. Disabled when an adjacent chart has the same series."""
    empty: str = "nothing was recorded yet"


@dataclass(frozen=True, kw_only=True)
class Heatmap:
    """A colour-coded matrix, annotated with its values if they fit."""

    title: str
    caption: str = ""
    x: Axis
    y: Axis
    values: Floats
    """[rows, columns] cell values. NaN cells are left blank."""
    unit: str
    """The unit of the values, used as the title of the colour bar."""
    log: bool = False
    texts: tuple[tuple[str, ...], ...] = ()
    """[rows][columns] cell labels to show instead of the values."""
    top: float | None = None
    """Upper limit of the colour scale, or None to derive it from `values`."""
    owners: tuple[tuple[int, ...], ...] = ()
    """[rows][columns] index into `owner_names`, drawn as a marker in that cluster's colour; -1 for no marker."""
    column_owners: tuple[int, ...] = ()
    """[columns] index into `owner_names`, drawn as a strip above the cells; -1 for a gap."""
    owner_names: tuple[str, ...] = ()
    empty: str = "nothing was recorded yet"

    @property
    def scaled(self) -> Floats:
        """The matrix that determines the cell colours: log10 of `values` if `log` is set, otherwise `values`."""
        return np.log10(np.where(self.values > 0, self.values, np.nan)) if self.log else self.values

    @property
    def scale_max(self) -> float:
        """The upper limit of the colour scale, which starts at 0.

        If the heatmap is logarithmic, this is the log10 of the limit.
        """
        top = self.top
        if top is None:
            top = ceiling(self.values)
        if self.log:
            return float(np.log10(max(top, 10.0)))
        return top if top > 0 else 1.0


@dataclass(frozen=True, kw_only=True)
class Bars:
    """A stacked bar chart."""

    title: str
    caption: str = ""
    x: Axis
    """The value axis, which runs along the bars."""
    names: tuple[str, ...]
    """Bar labels from top to bottom or left to right. A click passes the label to `View.clicked`."""
    name: str = ""
    """The title of the category axis."""
    upright: bool = False
    parts: tuple[tuple[str, Floats, str], ...]
    """The stacked segments, each as (label, length per bar, colour)."""
    texts: tuple[str, ...] = ()
    """Labels at the end of each bar."""
    predicted: bool = False
    empty: str = "nothing was recorded yet"


@dataclass(frozen=True, kw_only=True)
class Edge:
    """An arrow in a diagram of the fleet (`Map`), showing one direction of the link between two clusters."""

    source: int
    target: int
    use: float
    """Link utilisation as a fraction of capacity; NaN if unknown."""
    text: str
    """Hover text for the link."""


@dataclass(frozen=True, kw_only=True)
class Map:
    """A fleet diagram with clusters as circles and links as arrows whose width and colour show utilisation."""

    title: str
    caption: str = ""
    names: tuple[str, ...]
    x: Floats
    y: Floats
    sizes: Floats
    """Circle sizes from 0 to 1, relative to the largest cluster."""
    texts: tuple[str, ...]
    edges: tuple[Edge, ...]
    unit: str = "link utilisation (%)"


@dataclass(frozen=True, kw_only=True)
class Flow:
    """A two-column Sankey diagram with flows from the left nodes to the right nodes."""

    title: str
    caption: str = ""
    names: tuple[str, ...]
    colours: tuple[str, ...]
    sides: tuple[int, ...]
    """Side of each node: 0 for the left, 1 for the right."""
    source: tuple[int, ...]
    target: tuple[int, ...]
    amounts: Floats
    unit: str
    empty: str = "nothing was recorded yet"

    @property
    def node_totals(self) -> Floats:
        """The total flow of each node: outgoing for nodes on the left, and incoming for nodes on the right."""
        ends = [self.source, self.target]
        return np.array(
            [np.sum(self.amounts[np.asarray(ends[side]) == node]) for node, side in enumerate(self.sides)]
        )


@dataclass(frozen=True, kw_only=True)
class Interval:
    """One bar of a Gantt chart (`Timeline`). `lane` is the index of its row."""

    lane: int
    start_s: float
    end_s: float
    label: str
    colour: str
    thin: bool = False
    """Whether to draw a thin bar below the lane, for activity that overlaps the main intervals."""


@dataclass(frozen=True, kw_only=True)
class Timeline:
    """A Gantt chart with one lane per rank, link or strategy."""

    title: str
    caption: str = ""
    lanes: tuple[str, ...]
    intervals: tuple[Interval, ...]
    predicted: bool = True
    empty: str = "nothing to show"
    x: Axis = field(default_factory=lambda: Axis(label="time (s)"))


@dataclass(frozen=True, kw_only=True)
class TableChart:
    """A table of preformatted strings, displayed like a chart."""

    title: str
    caption: str = ""
    headings: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    widths: tuple[float, ...]
    """Widths of the columns, relative to each other."""
    chosen: int | None = None
    """Index of the highlighted row, if any."""
    empty: str = "nothing to show"


@dataclass(frozen=True, kw_only=True)
class Tiles:
    """A grid of coloured tiles.

    A tile's hue shows its category. Its saturation shows a value between 0 and 1.
    """

    title: str
    caption: str = ""
    x: Axis
    y: Axis
    kinds: tuple[tuple[str, str], ...]
    """The (label, colour) of each category. Categories with an empty label are omitted from the legend."""
    kind: npt.NDArray[np.int64]
    """[rows, columns] index into `kinds`; -1 is left blank."""
    strength: Floats
    """[rows, columns] colour saturation from 0 to 1."""
    texts: tuple[tuple[str, ...], ...]
    """[rows][columns] tile labels, shown if they fit."""
    hover: tuple[tuple[str, ...], ...]
    """[rows][columns] hover text for each tile."""


Chart = Lines | Heatmap | Bars | Map | Flow | Timeline | TableChart | Tiles
_MAX_HALF_WIDTH_COLUMNS = 48


def is_wide(chart: Chart) -> bool:
    """Return whether a chart needs a full row of a view."""
    if isinstance(chart, Heatmap):
        return chart.values.shape[1] > _MAX_HALF_WIDTH_COLUMNS
    if isinstance(chart, Bars):
        return chart.upright and len(chart.names) > _MAX_HALF_WIDTH_COLUMNS
    return isinstance(chart, TableChart | Tiles)


def ceiling(values: Floats) -> float:
    """Round the largest of `values` up for use as an axis limit.

    The possible limits are about 12 % apart (20 per power of ten), so small changes in the data rarely move the axis.
    This keeps charts of consecutive training steps comparable and avoids full redraws.
    """
    largest = float(np.nanmax(values, initial=0.0))
    return 10 ** (math.ceil(20 * math.log10(largest)) / 20) if largest > 0 else 1.0


def floats(values: Sequence[float] | npt.ArrayLike) -> Floats:
    """Convert values to a float64 array."""
    return np.asarray(values, dtype=np.float64)
