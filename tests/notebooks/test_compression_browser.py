"""Browser tests for the views of the compression notebook. Training new runs is covered in `test_live_browser`."""

from __future__ import annotations

from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.notebooks.lab import ROOT, Lab, Notebook
from tests.patience import scale_timeout

pytestmark = pytest.mark.browser

SWEEP = ROOT / "notebooks" / "recorded" / "compression"
TOOLBAR, FIGURE = ".moe-fragment-view > .widget-box", ".moe-fragment-figures"


def curves(notebook: Notebook, count: int) -> None:
    """Wait until the legend has `count` entries."""
    expect(notebook.panel("loss").locator(".legend .traces")).to_have_count(
        count, timeout=scale_timeout(15_000)
    )


@pytest.mark.timeout(300)
def test_controls_and_clicks_change_the_drawing(lab: Lab, tmp_path: Path) -> None:
    notebook = lab.open("from moe_fragment.viz import CompressionView", f"CompressionView({str(SWEEP)!r})")
    notebook.run(timeout_s=180)
    seen = notebook.drawn("loss")
    notebook.screenshot(tmp_path / "compression.png")
    curves(notebook, 5)
    assert "cumulative WAN traffic (MB)" in seen
    place, figure = (notebook.page.locator(part).first.bounding_box() for part in (TOOLBAR, FIGURE))
    assert place is not None
    assert figure is not None
    assert figure["y"] - place["y"] < 130, "the controls leave room for the figures"
    notebook.control("x").get_by_text("time").click()
    seen = notebook.changed("loss", seen)
    assert "emulated links" in seen

    notebook.page.get_by_role("button", name="choose runs").click()
    # Each filter narrows the selection, and excluded runs turn pale.
    for control, value in (
        ("strategy", "local SGD"),
        ("every", "16"),
        ("bits", "32"),
        ("codec", "topk"),
        ("density", "1.6 %"),
    ):
        points = notebook.drawn("cost")
        notebook.choose(control, value)
        notebook.changed("cost", points)
    curves(notebook, 2)
    assert "feedback" in notebook.drawn("owed")

    before = notebook.drawn("loss")
    point = notebook.panel("cost").locator(".scatterlayer .points path").first
    point.scroll_into_view_if_needed()
    place = point.bounding_box()
    assert place is not None
    notebook.page.mouse.move(place["x"] + 4, place["y"] + 4, steps=3)
    expect(notebook.panel("cost").locator(".hoverlayer")).to_contain_text("per step")
    notebook.page.mouse.click(place["x"] + 4, place["y"] + 4)
    notebook.changed("loss", before)
    curves(notebook, 3)
    notebook.control("runs").locator(".jupyter-widget-tag-close").first.click()
    curves(notebook, 2)
    runs = notebook.control("runs")
    place = runs.bounding_box()
    assert place is not None
    runs.click(position={"x": place["width"] - 9, "y": place["height"] / 2})
    typed = runs.locator("input")
    typed.press_sequentially("diloco-64")
    typed.press("Tab")
    curves(notebook, 3)
    notebook.close()


@pytest.mark.timeout(200)
@pytest.mark.parametrize(
    ("view", "folder", "panels", "run"),
    [
        ("ExchangeView", "exchange", ("loss", "traffic", "memory", "relative"), "frozen-replicas"),
        ("PretrainingView", "example", ("loss", "results"), "one-site"),
        ("SitesView", "sites", ("loss", "accuracy", "link", "throughput"), "overlapped"),
        ("SpecializationView", "example", ("experts", "clusters"), "dictionary"),
        ("TaskView", "task/four-sites", ("accuracy", "loss", "curves", "time"), "overlapped"),
    ],
    ids=["exchange", "pretraining", "sites", "specialization", "task"],
)
def test_view_draws_the_recorded_runs(
    lab: Lab, view: str, folder: str, panels: tuple[str, ...], run: str
) -> None:
    recorded = SWEEP.parent / folder
    notebook = lab.open(f"from moe_fragment.viz import {view}", f"{view}({str(recorded)!r})")
    notebook.run()
    for name in panels:
        notebook.drawn(name)
        expect(notebook.panel(name)).to_contain_text(run)
    notebook.close()
