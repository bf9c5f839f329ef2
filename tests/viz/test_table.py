"""Tests for rendering tables and heatmaps with custom labels."""

from __future__ import annotations

import numpy as np

from moe_fragment.viz.charts import Axis, Heatmap, TableChart
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.static import picture

TABLE = TableChart(
    title="Plans",
    headings=("plan", "why"),
    rows=(("DiLoCo", "computes " * 40), ("synchronous", "waits")),
    widths=(1, 3),
    chosen=1,
)


def test_both_renderers_show_all_cells_and_highlight_the_selected_row() -> None:
    (trace,) = spec(TABLE)["data"]
    assert trace["cells"]["values"] == [["DiLoCo", "synchronous"], ["computes " * 40, "waits"]]
    assert trace["cells"]["fill"]["color"] == [[palette.PAPER, palette.CHOSEN]]
    (drawn,) = picture([TABLE]).axes[0].tables
    found = {place: cell.get_text().get_text() for place, cell in drawn.get_celld().items()}
    assert found[0, 0] == "plan"
    assert found[2, 1] == "waits"
    assert found[1, 1].count("computes") == 40
    assert "\n" in found[1, 1]


def test_empty_table_shows_a_placeholder() -> None:
    empty = TableChart(title="Plans", headings=("plan",), rows=(), widths=(1,), empty="nothing fits")
    assert spec(empty)["layout"]["annotations"][0]["text"] == "nothing fits"
    assert [text.get_text() for text in picture([empty]).axes[0].texts] == ["nothing fits"]


def test_heatmap_accepts_custom_labels() -> None:
    chart = Heatmap(
        title="needed",
        x=Axis(label="use", ticks=("50 %",)),
        y=Axis(label="method", ticks=("a", "b")),
        values=np.array([[1.0], [1e6]]),
        unit="Mbit/s",
        log=True,
        texts=(("1 Mbit/s",), ("1 Tbit/s",)),
    )
    assert spec(chart)["data"][0]["text"] == [["1 Mbit/s"], ["1 Tbit/s"]]
    assert [text.get_text() for text in picture([chart]).axes[0].texts] == ["1 Mbit/s", "1 Tbit/s"]
