"""Layout of fleet maps and flow diagrams, shared by the plotly and matplotlib renderers."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from moe_fragment.viz.charts import Floats, Flow

Point = tuple[float, float]
_BEND = 0.16
"""Curvature of a link's arrow, as Bezier control point offset over length. It keeps opposite arrows apart."""
_END_MARGIN = 0.25
"""Gap between the end of a link's arrow and the centre of the cluster's circle on the fleet map."""
_MAX_THICK_ARROWS = 12
"""A fleet map with more arrows draws them thinner, so that they do not merge."""
_GAP = 0.03
"""Gap between two nodes of a flow diagram, as a fraction of the diagram's height."""
NODE = 0.02
"""Half the width of a flow diagram's nodes, which are centred at x = 0 and x = 1."""


@dataclass(frozen=True)
class Curve:
    """A quadratic Bezier curve, used to draw an arrow from one cluster to another."""

    start: Point
    bend: Point
    end: Point

    def at(self, part: float) -> Point:
        """Return the point at curve parameter `part`, from 0 to 1."""
        near, mid, far = (1 - part) ** 2, 2 * part * (1 - part), part**2
        x, y = (near * a + mid * b + far * c for a, b, c in zip(self.start, self.bend, self.end, strict=True))
        return x, y

    @property
    def angle(self) -> float:
        """The direction of the curve at its midpoint, in degrees clockwise from the top."""
        return math.degrees(math.atan2(self.end[0] - self.start[0], self.end[1] - self.start[1]))


def circle(count: int) -> tuple[Floats, Floats]:
    """Return x and y of `count` evenly spaced points on the unit circle, starting at the left."""
    angles = math.pi - 2 * math.pi * np.arange(count) / max(count, 1)
    return np.cos(angles).round(12), np.sin(angles).round(12)


def curve(x: Floats, y: Floats, source: int, target: int) -> Curve:
    """Return the curved arrow from cluster `source` to cluster `target` in a diagram of the fleet.

    `x` and `y` hold the positions of all clusters.
    """
    start, end = (np.array([x[i], y[i]]) for i in (source, target))
    length = max(float(np.linalg.norm(end - start)), 1e-9)
    along = (end - start) / length
    bend = (start + end) / 2 + _BEND * length * np.array([-along[1], along[0]])

    def towards(place: Floats) -> Point:
        direction = (bend - place) / max(float(np.linalg.norm(bend - place)), 1e-9)
        return float(place[0] + _END_MARGIN * direction[0]), float(place[1] + _END_MARGIN * direction[1])

    return Curve(towards(start), (float(bend[0]), float(bend[1])), towards(end))


def width(use: float, arrows: int = 1) -> float:
    """Return the line width of a link's arrow, on a map with `arrows` of them.

    `use` is the link's utilisation from 0 to 1, or NaN if it is unknown.
    """
    if math.isnan(use):
        return 1.0
    return 1.0 + (4.0 if arrows <= _MAX_THICK_ARROWS else 1.0) * min(use, 1.0)


def label_place(x: float, y: float) -> tuple[float, float, str]:
    """Return (x, y, horizontal alignment) of the label for a cluster at (x, y), just outside the unit circle."""
    radius = max(math.hypot(x, y), 1e-9)
    side = "center" if abs(x) < 0.3 * radius else "left" if x > 0 else "right"
    return x * (1 + 0.22 / radius), y * (1 + 0.3 / radius), side


@dataclass(frozen=True)
class Band:
    """A ribbon that connects two nodes of a Sankey diagram.

    The y coordinates run from 0 at the top of the diagram to 1 at the bottom.
    """

    above: Point
    """The y coordinates of the upper edge at its left and right ends."""
    below: Point

    @property
    def outline(self) -> list[Point]:
        """The outline of this Sankey diagram ribbon, as the control points of two cubic Bezier curves.

        The first four points trace the upper edge from left to right. The last four trace the lower edge back.
        """
        (left, right), (low_left, low_right) = self.above, self.below
        there = [(NODE, left), (0.5, left), (0.5, right), (1 - NODE, right)]
        return [*there, (1 - NODE, low_right), (0.5, low_right), (0.5, low_left), (NODE, low_left)]


def bands(chart: Flow) -> tuple[list[Point], list[Band]]:
    """Compute the layout of a Sankey diagram.

    Returns the (top, bottom) y coordinates of each node, and the ribbons that connect the nodes.
    """
    total = max(float(np.sum(chart.amounts)), 1e-9)
    nodes, free = [(0.0, 0.0)] * len(chart.names), [0.0] * len(chart.names)
    scales, totals = [], chart.node_totals
    for side in (0, 1):
        column = [node for node, where in enumerate(chart.sides) if where == side]
        top, scale = 0.0, (1 - _GAP * (len(column) - 1)) / total
        for node in column:
            height = scale * float(totals[node])
            nodes[node], free[node] = (top, top + height), top
            top += height + _GAP
        scales.append(scale)
    flow_bands = []
    for source, target, amount in zip(chart.source, chart.target, chart.amounts, strict=True):
        above = free[source], free[target]
        free[source] += scales[0] * amount
        free[target] += scales[1] * amount
        flow_bands.append(Band(above, (free[source], free[target])))
    return nodes, flow_bands


def middles(flow_bands: Sequence[Band], parts: Floats) -> tuple[Floats, Floats]:
    """Sample points along the centre line of each ribbon in a Sankey diagram.

    `parts` holds the positions to sample, from 0 at the left end to 1 at the right end. Returns flat x and y arrays in
    which the points of each ribbon are consecutive.
    """
    x = 3 * parts * (1 - parts) / 2 + parts**3 * (1 - NODE) + (1 - parts) ** 3 * NODE
    done = parts**2 * (3 - 2 * parts)
    ends = np.array([[*band.above, *band.below] for band in flow_bands]).reshape(-1, 2, 2).mean(axis=1)
    return np.tile(x, len(flow_bands)), (ends[:, :1] * (1 - done) + ends[:, 1:] * done).ravel()
