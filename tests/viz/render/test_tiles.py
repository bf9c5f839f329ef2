"""Tests that plotly and matplotlib render tiles with the same colours and labels."""

from __future__ import annotations

import numpy as np
from matplotlib.colors import to_rgb

from moe_fragment.viz.charts import Axis, Tiles
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.static import picture


def tiles(rows: int = 2) -> Tiles:
    kind = np.tile([[0, 1, -1, 2]], (rows, 1))
    return Tiles(
        title="tiles",
        x=Axis(label="", ticks=("a", "b", "c", "<d>")),
        y=Axis(label="row", ticks=tuple(map(str, range(rows)))),
        kinds=(("ada", palette.cluster(0)), ("bob", palette.cluster(1)), ("", palette.GREY)),
        kind=kind,
        strength=np.linspace(0, 1, kind.size).reshape(kind.shape),
        texts=(("1", "2", "", "&"),) * rows,
        hover=(("one", "two", "", "<b>"),) * rows,
    )


def test_colour_encodes_category_and_strength() -> None:
    chart = tiles()
    heatmap, *legend = spec(chart)["data"]
    places, colours = zip(*heatmap["colorscale"], strict=True)
    (image,) = picture([chart]).axes[0].images
    for row, column in np.ndindex(chart.kind.shape):
        place = heatmap["z"][row][column]
        if chart.kind[row, column] < 0:
            assert place is None
            continue
        # Segment boundaries have two colours, so interpolate within this tile's segment.
        first = 2 * int(place)
        low, high = (np.array(to_rgb(colours[end])) for end in (first, first + 1))
        part = (place / heatmap["zmax"] - places[first]) / (places[first + 1] - places[first])
        expected = np.asarray(image.get_array())[row, column]
        np.testing.assert_allclose(low + part * (high - low), expected, atol=0.012)
    assert [trace["showlegend"] for trace in legend] == [True, True, False]


def test_labels_are_escaped_and_shown_if_they_fit() -> None:
    heatmap, *_ = spec(tiles())["data"]
    assert heatmap["text"][0] == ["1", "2", "", "&amp;"]
    assert heatmap["customdata"][0][3] == "&lt;b&gt;"
    assert heatmap["texttemplate"] == "%{text}"
    assert [text.get_text() for text in picture([tiles()]).axes[0].texts] == ["1", "2", "&"] * 2
    many = tiles(rows=200)
    assert spec(many)["data"][0]["texttemplate"] == ""
    assert not picture([many]).axes[0].texts
    assert len(spec(many)["layout"]["yaxis"]["ticktext"]) <= 16
