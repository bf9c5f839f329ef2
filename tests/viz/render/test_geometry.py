"""Tests for the layout of fleet maps and flow diagrams."""

from __future__ import annotations

import re

import numpy as np
import pytest

from moe_fragment.viz.charts import Edge, Flow, Map
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.geometry import bands, circle, curve, middles
from moe_fragment.viz.render.interactive import spec


def test_a_link_goes_from_its_source_to_its_target() -> None:
    """The two directions between a left and a right cluster do not overlap."""
    x, y = circle(2)
    there, back = curve(x, y, 0, 1), curve(x, y, 1, 0)
    assert (there.start[0], there.end[0]) == (-back.start[0], -back.end[0])
    assert -1 < there.start[0] < there.at(0.5)[0] < there.end[0] < 1
    assert there.at(0.5)[1] == -back.at(0.5)[1] > 0.05
    assert (there.angle, back.angle) == (pytest.approx(90), pytest.approx(-90))


def test_link_width_shows_utilisation() -> None:
    x, y = circle(2)
    edges = (Edge(source=0, target=1, use=1.0, text="out"), Edge(source=1, target=0, use=0.0, text="back"))
    names = ("left", "right")
    chart = Map(title="", names=names, x=x, y=y, sizes=np.ones(2), texts=names, edges=edges)
    drawn = spec(chart)
    busy, idle = drawn["layout"]["shapes"]
    assert busy["line"]["width"] == 5 * idle["line"]["width"]
    assert (
        float(re.findall(r"-?[\d.]+", busy["path"])[0]) < 0 < float(re.findall(r"-?[\d.]+", idle["path"])[0])
    )
    links, clusters = drawn["data"]
    assert (links["text"], links["marker"]["angle"]) == (
        ["out", "back"],
        [pytest.approx(90), pytest.approx(-90)],
    )
    assert clusters["textposition"] == ["middle left", "middle right"]


def test_flow_heights_are_proportional_to_amounts() -> None:
    """Two sources of 30 and 10, the first half to each of two targets."""
    chart = Flow(
        title="",
        names=("a", "b", "c", "d"),
        colours=tuple(map(palette.cluster, range(4))),
        sides=(0, 0, 1, 1),
        source=(0, 0, 1),
        target=(2, 3, 3),
        amounts=np.array([15.0, 15.0, 10.0]),
        unit="tokens",
    )
    nodes, between = bands(chart)
    high = [bottom - top for top, bottom in nodes]
    assert high[0] / high[1] == pytest.approx(3)
    assert high[3] / high[2] == pytest.approx(25 / 15)
    assert nodes[0][0] == nodes[2][0] == 0
    assert nodes[1][1] == nodes[3][1] == pytest.approx(1)
    assert between[0].above == (0, 0)
    assert between[1].above == (between[0].below[0], nodes[3][0])
    assert between[2].below == (pytest.approx(1), pytest.approx(1))
    x, y = middles(between, np.array([0.0, 1.0]))
    assert x.tolist() == pytest.approx([0.02, 0.98] * 3)
    assert y[0] == pytest.approx(between[0].below[0] / 2)
    assert y[-1] == pytest.approx((between[2].above[1] + 1) / 2)
