"""Where things stand on a map and in a flow, shared by both ways of drawing one."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from moe_fragment.viz.charts import Floats, Flow

Point = tuple[float, float]
_BEND = 0.16
"""How far a link's curve leaves the straight line, relative to its length: the two directions stand apart."""
_ROOM = 0.25
"""Distance between a link's end and the middle of its cluster."""
_GAP = 0.03
"""Gap between two nodes of a flow, as a part of its height."""
NODE = 0.02
"""Half the width of a node of a flow, whose left ones are at x = 0 and right ones at x = 1."""


@dataclass(frozen=True)
class Curve:
    """A quadratic Bezier curve of one direction of a link."""

    start: Point
    bend: Point
    end: Point

    def at(self, part: float) -> Point:
        """The point after a part (0 to 1) of the curve."""
        near, mid, far = (1 - part) ** 2, 2 * part * (1 - part), part**2
        x, y = (near * a + mid * b + far * c for a, b, c in zip(self.start, self.bend, self.end, strict=True))
        return x, y

    @property
    def angle(self) -> float:
        """Which way it goes half-way, degrees clockwise from the top."""
        return math.degrees(math.atan2(self.end[0] - self.start[0], self.end[1] - self.start[1]))


def circle(count: int) -> tuple[Floats, Floats]:
    """So many places around a circle of radius 1, the first at the left; of two, one beside the other.

    Returns:
        x and y, [count] each.
    """
    angles = math.pi - 2 * math.pi * np.arange(count) / max(count, 1)
    return np.cos(angles).round(12), np.sin(angles).round(12)


def curve(x: Floats, y: Floats, source: int, target: int) -> Curve:
    """The curve of a link from one place to another."""
    start, end = (np.array([x[i], y[i]]) for i in (source, target))
    length = max(float(np.linalg.norm(end - start)), 1e-9)
    along = (end - start) / length
    bend = (start + end) / 2 + _BEND * length * np.array([-along[1], along[0]])

    def towards(place: Floats) -> Point:
        way = (bend - place) / max(float(np.linalg.norm(bend - place)), 1e-9)
        return float(place[0] + _ROOM * way[0]), float(place[1] + _ROOM * way[1])

    return Curve(towards(start), (float(bend[0]), float(bend[1])), towards(end))


def width(use: float) -> float:
    """Width of a link's arrow, by the part of its capacity in use (NaN: not known), points or pixels."""
    return 1.0 if math.isnan(use) else 1.0 + 4.0 * min(use, 1.0)


def label_place(x: float, y: float) -> tuple[float, float, str]:
    """Where the name of a cluster at (x, y) goes, outside the circle that `circle` makes.

    Returns:
        x, y, and which side of the name is there: left, center or right.
    """
    radius = max(math.hypot(x, y), 1e-9)
    side = "center" if abs(x) < 0.3 * radius else "left" if x > 0 else "right"
    return x * (1 + 0.22 / radius), y * (1 + 0.3 / radius), side


@dataclass(frozen=True)
class Band:
    """What flows from a node on the left to one on the right; y is 0 at the top and 1 at the bottom."""

    above: Point
    """y of its upper edge at the left and at the right."""
    below: Point

    @property
    def outline(self) -> list[Point]:
        """A point, the three of a cubic Bezier curve to the right, a point below it, and the three back."""
        (left, right), (low_left, low_right) = self.above, self.below
        there = [(NODE, left), (0.5, left), (0.5, right), (1 - NODE, right)]
        return [*there, (1 - NODE, low_right), (0.5, low_right), (0.5, low_left), (NODE, low_left)]


def bands(chart: Flow) -> tuple[list[Point], list[Band]]:
    """Upper and lower end of every node of a flow, in the order given from the top, and what is between them."""
    total = max(float(np.sum(chart.amounts)), 1e-9)
    nodes, free = [(0.0, 0.0)] * len(chart.names), [0.0] * len(chart.names)
    scales, through = [], chart.through
    for side in (0, 1):
        those = [node for node, where in enumerate(chart.sides) if where == side]
        top, scale = 0.0, (1 - _GAP * (len(those) - 1)) / total
        for node in those:
            height = scale * float(through[node])
            nodes[node], free[node] = (top, top + height), top
            top += height + _GAP
        scales.append(scale)
    found = []
    for source, target, amount in zip(chart.source, chart.target, chart.amounts, strict=True):
        above = free[source], free[target]
        free[source] += scales[0] * amount
        free[target] += scales[1] * amount
        found.append(Band(above, (free[source], free[target])))
    return nodes, found


def middles(between: Sequence[Band], parts: Floats) -> tuple[Floats, Floats]:
    """Points in the middle of bands after parts (0 to 1) of the way, those of the first band first.

    Returns:
        x and y, [bands * parts] each.
    """
    x = 3 * parts * (1 - parts) / 2 + parts**3 * (1 - NODE) + (1 - parts) ** 3 * NODE
    done = parts**2 * (3 - 2 * parts)
    ends = np.array([[*band.above, *band.below] for band in between]).reshape(-1, 2, 2).mean(axis=1)
    return np.tile(x, len(between)), (ends[:, :1] * (1 - done) + ends[:, 1:] * done).ravel()
