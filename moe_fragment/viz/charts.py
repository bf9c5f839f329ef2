"""What a figure shows, free of any drawing library: `interactive` and `static` draw the same chart.

A chart holds plain numbers, names and units. Figures (`moe_fragment.viz.figures`) are pure functions from frames to
charts; a test of one looks at its numbers, a reader of one sees the same picture in a notebook, a report and a page.
What was measured is solid, what was predicted is dashed. A title says what is drawn, a caption what is seen in it.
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
    """What is along it, with its unit in parentheses."""
    log: bool = False
    ticks: tuple[str, ...] = ()
    """Names of places 0, 1, 2 and so on, for an axis of categories."""
    span: tuple[float, float] | None = None
    """First and last value shown; None to fit the data."""


@dataclass(frozen=True, kw_only=True)
class Line:
    """One curve."""

    label: str
    x: Floats
    y: Floats
    colour: str
    predicted: bool = False
    """Dashed; otherwise it was measured."""
    band: tuple[Floats, Floats] | None = None
    """Lowest and highest y at each x, over seeds; of `points` a bar through each."""
    points: bool = False
    """Markers instead of a line."""
    colours: tuple[str, ...] = ()
    """Colour of each marker, in place of `colour`."""
    texts: tuple[str, ...] = ()
    """Text of each point, shown when the pointer is over it."""
    keys: tuple[str, ...] = ()
    """What a view is told when a point is clicked, for each."""


@dataclass(frozen=True, kw_only=True)
class Mark:
    """A moment on the x axis: an event, or where the reader is."""

    x: float
    label: str
    """Shown when the pointer is over its foot; empty for a mark without one."""
    colour: str


@dataclass(frozen=True, kw_only=True)
class Span:
    """A part of the x axis where something was different: the ground behind the curves is shaded."""

    start: float
    end: float
    label: str
    """What was different, for the caption."""
    colour: str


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
    """Whether the curves are areas on top of each other."""
    legend: bool = True
    """Whether the curves are named below; off where a chart beside it has the same ones."""
    empty: str = "nothing was recorded yet"
    """Said in place of curves where there is none."""


@dataclass(frozen=True, kw_only=True)
class Heatmap:
    """A matrix in colours, with its numbers where they fit."""

    title: str
    caption: str = ""
    x: Axis
    y: Axis
    values: Floats
    """[rows, columns]; NaN is left blank."""
    unit: str
    """Unit of the values: title of the colour bar."""
    log: bool = False
    shares: bool = False
    """Whether numbers in the cells are shown as per cent."""
    texts: tuple[tuple[str, ...], ...] = ()
    """[rows][columns] what is written in the cells instead of their numbers, with a unit of its own each."""
    top: float | None = None
    """Value of the strongest colour; None for the `ceiling` of `values`."""
    owners: tuple[tuple[int, ...], ...] = ()
    """[rows, columns] index into `owner_names` and the colours of clusters: drawn as a mark in each cell. Empty: none.
    -1: nobody."""
    owner_names: tuple[str, ...] = ()
    empty: str = "nothing was recorded yet"

    @property
    def shown(self) -> Floats:
        """[rows, columns] what the colours stand for: the values, or their powers of ten."""
        return np.log10(np.where(self.values > 0, self.values, np.nan)) if self.log else self.values

    @property
    def most(self) -> float:
        """Value in `shown` of the strongest colour; the weakest is 0."""
        top = self.top
        if top is None:
            top = ceiling(self.values)
        if self.log:
            return float(np.log10(max(top, 10.0)))
        return top if top > 0 else 1.0


@dataclass(frozen=True, kw_only=True)
class Bars:
    """Stacked bars."""

    title: str
    caption: str = ""
    x: Axis
    """The axis along the bars."""
    names: tuple[str, ...]
    """Names of the bars, from the top or from the left; a view is told the one that is clicked."""
    name: str = ""
    """What they are."""
    upright: bool = False
    parts: tuple[tuple[str, Floats, str], ...]
    """Label, length in each bar, colour."""
    texts: tuple[str, ...] = ()
    """Labels at the end of each bar."""
    predicted: bool = False
    empty: str = "nothing was recorded yet"


@dataclass(frozen=True, kw_only=True)
class Edge:
    """One direction of a link on a map."""

    source: int
    target: int
    use: float
    """Part of the capacity in use; NaN where it is not known."""
    text: str
    """All about it, shown when the pointer is over it."""


@dataclass(frozen=True, kw_only=True)
class Map:
    """Clusters as circles, links as arrows whose width and colour are their use against capacity."""

    title: str
    caption: str = ""
    names: tuple[str, ...]
    x: Floats
    y: Floats
    sizes: Floats
    """0 to 1, relative to the largest."""
    texts: tuple[str, ...]
    edges: tuple[Edge, ...]
    unit: str = "use of the link (% of capacity)"


@dataclass(frozen=True, kw_only=True)
class Flow:
    """Amounts that flow from the nodes on the left to those on the right."""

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
    def through(self) -> Floats:
        """[nodes] the amount that leaves or reaches each."""
        ends = [self.source, self.target]
        return np.array(
            [np.sum(self.amounts[np.asarray(ends[side]) == node]) for node, side in enumerate(self.sides)]
        )


@dataclass(frozen=True, kw_only=True)
class Interval:
    """Something that takes time, in one lane of a timeline."""

    lane: int
    start_s: float
    end_s: float
    label: str
    colour: str
    thin: bool = False
    """Drawn below the others of its lane, because it goes on beside them."""


@dataclass(frozen=True, kw_only=True)
class Timeline:
    """What happens when, a lane for each rank, link or strategy."""

    title: str
    caption: str = ""
    lanes: tuple[str, ...]
    intervals: tuple[Interval, ...]
    predicted: bool = True
    empty: str = "nothing to show"
    x: Axis = field(default_factory=lambda: Axis(label="time (s)"))


@dataclass(frozen=True, kw_only=True)
class TableChart:
    """Texts in rows and columns."""

    title: str
    caption: str = ""
    headings: tuple[str, ...]
    rows: tuple[tuple[str, ...], ...]
    widths: tuple[float, ...]
    """Widths of the columns, relative to each other."""
    chosen: int | None = None
    """The row that stands out."""
    empty: str = "nothing to show"


@dataclass(frozen=True, kw_only=True)
class Tiles:
    """A matrix of things of a few kinds: the colour says which kind, its strength how much of it."""

    title: str
    caption: str = ""
    x: Axis
    y: Axis
    kinds: tuple[tuple[str, str], ...]
    """Label (empty: not in the legend) and colour of each."""
    kind: npt.NDArray[np.int64]
    """[rows, columns] index into `kinds`; -1 is left blank."""
    strength: Floats
    """[rows, columns] 0 to 1."""
    texts: tuple[tuple[str, ...], ...]
    """[rows][columns] written in the tiles where they fit."""
    more: tuple[tuple[str, ...], ...]
    """[rows][columns] all about a tile, shown when the pointer is over it."""


Chart = Lines | Heatmap | Bars | Map | Flow | Timeline | TableChart | Tiles


def ceiling(values: Floats) -> float:
    """Where a scale for these values ends: no more than an eighth above the largest.

    There are 20 such ends in a decade, so that a scale stays as it is while its values change a little: a reader can
    compare two steps, and only what moved is drawn anew.
    """
    largest = float(np.nanmax(values, initial=0.0))
    return 10 ** (math.ceil(20 * math.log10(largest)) / 20) if largest > 0 else 1.0


def floats(values: Sequence[float] | npt.ArrayLike) -> Floats:
    """The values as fp64."""
    return np.asarray(values, dtype=np.float64)
