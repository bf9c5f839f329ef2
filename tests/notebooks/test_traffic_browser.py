"""Browser tests for `TrafficView`, `DispatchView` and behaviour common to all views."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from playwright.sync_api import expect

from moe_fragment.viz.render import palette
from tests.notebooks.lab import ROOT, Lab, Notebook
from tests.patience import scale_timeout
from tests.viz.recorded import Recorded

pytestmark = [pytest.mark.browser, pytest.mark.timeout(300)]
IMPORT = "from moe_fragment.viz import TrafficView"
BOTH = f"from ipywidgets import VBox\n{IMPORT}"
"""Imports for two views in a VBox, which skips their slow static fallbacks."""
FIGURES = ("map", "matrix", "loads", "experts", "flow", "remote", "links")


def test_every_control_changes_what_is_drawn(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    run = record(tmp_path / "three", clusters=3).write(60)
    notebook = lab.open(IMPORT, f"view = TrafficView({str(run.home)!r}); view")
    notebook.run()
    for name in FIGURES:
        assert notebook.drawn(name)
    matrix = notebook.drawn("matrix")
    notebook.drag("step", -20)
    matrix = notebook.changed("matrix", matrix)
    notebook.choose("window", "1")
    matrix = notebook.changed("matrix", matrix)
    flow = notebook.drawn("flow")
    notebook.choose("layer", "3")
    matrix = notebook.changed("matrix", matrix)
    notebook.changed("flow", flow)
    assert "layer 3" in notebook.drawn("flow")
    notebook.page.locator(".jp-OutputArea .widget-play button").first.click()
    notebook.changed("matrix", matrix)
    _assert_no_overlap(notebook)
    _assert_theme_colours(notebook)
    notebook.close()


def _assert_no_overlap(notebook: Notebook) -> None:
    """Check that title, mode bar, legend and axes do not overlap, in a wide and a narrow window."""
    notebook.page.locator(".widget-play button").nth(1).click()
    for width in (1400, 700):
        notebook.page.set_viewport_size({"width": width, "height": 1000})
        for name in ("experts", "links"):
            notebook.drawn(name)
            panel = notebook.panel(name)
            expect(panel.locator(".main-svg").first).to_have_js_property(
                "clientWidth", panel.evaluate("panel => Math.floor(panel.getBoundingClientRect().width)")
            )
            panel.hover()
            boxes = panel.evaluate(_BOXES)
            assert boxes["legend"][1] <= boxes["axes"][0] + 1, (name, width, boxes)
            assert boxes["icons"][1] <= boxes["legend"][0] + 1, (name, width, boxes)
            assert boxes["iconsLeft"] >= boxes["titleRight"], (name, width, boxes)
    names = notebook.page.locator(".modebar-btn").evaluate_all("all => all.map(icon => icon.dataset.title)")
    assert set(names) <= {"Download plot as a PNG", "Download plot as a png", "Zoom", "Pan", "Reset axes"}, (
        "none that sends a figure anywhere"
    )
    notebook.page.set_viewport_size({"width": 1400, "height": 1000})


_BOXES = """panel => {
  const words = document.createRange();
  words.selectNodeContents(panel.parentElement.querySelector(".moe-fragment-title"));
  const box = (part) => panel.querySelector(part).getBoundingClientRect();
  const ends = (part) => [box(part).top, box(part).bottom];
  return {
    legend: ends(".legend"), axes: ends(".nsewdrag"), icons: ends(".modebar"),
    iconsLeft: box(".modebar-group").left,
    titleRight: words.getBoundingClientRect().right,
  };
}"""
"""JavaScript that returns the bounds of a figure's legend, axes, mode bar and title."""


def _assert_theme_colours(notebook: Notebook) -> None:
    for theme, paper in (("Dark", palette.DARK[palette.PAPER]), ("Light", palette.PAPER)):
        notebook.theme(theme)
        wanted = f"rgb({', '.join(str(int(paper[i : i + 2], 16)) for i in (1, 3, 5))})"
        for name in ("matrix", "links"):
            notebook.drawn(name)
            expect(notebook.panel(name).locator(".main-svg").first).to_have_css("background-color", wanted)


def test_budget_slider_updates_the_dispatch_view(lab: Lab) -> None:
    recorded = ROOT / "notebooks" / "recorded" / "travel"
    notebook = lab.open("from moe_fragment.viz import DispatchView", f"DispatchView({str(recorded)!r})")
    notebook.run()
    before = {name: notebook.drawn(name) for name in ("trade", "pairs")}
    assert "yerror" in before["trade"], "intervals are drawn"
    notebook.drag("budget", 1)
    for name, drawn in before.items():
        notebook.changed(name, drawn)
    notebook.close()


def test_following_shows_what_a_run_writes(lab: Lab, record: Callable[..., Recorded], tmp_path: Path) -> None:
    run = record(tmp_path / "live", clusters=2).write(5)
    notebook = lab.open(IMPORT, f"view = TrafficView({str(run.home)!r}); view")
    notebook.run()
    before = notebook.drawn("matrix")
    notebook.control("follow").click()
    stop = threading.Event()

    def train() -> None:
        while not stop.is_set():
            run.write(1)
            time.sleep(0.1)

    writer = threading.Thread(target=train)
    writer.start()
    try:
        before = notebook.changed("matrix", before)
        notebook.changed("matrix", before)
        assert int(notebook.control("step").locator(".widget-readout").inner_text()) > 5
    finally:
        stop.set()
        writer.join()
    notebook.close()


def test_saved_notebook_shows_what_was_seen_last(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    """ipywidgets 3823, ipympl 473: a saved notebook said "model not found" where a figure had been."""
    run = record(tmp_path / "saved", clusters=2).write(5)
    picture = ".jp-OutputArea .jp-RenderedImage img"
    notebook = lab.open(
        "from moe_fragment.viz import Training, TrafficView",
        f"TrafficView({str(run.home)!r})",
        f"Training({str(ROOT / 'recipes' / 'demo.yaml')!r})",
    )
    notebook.run()
    notebook.drawn("matrix")
    assert not notebook.page.locator(picture).is_visible(), "it is for those who cannot see the figures"
    assert notebook.page.get_by_text("run demo: not started").is_hidden()
    first = notebook.page.locator(picture).get_attribute("src")
    notebook.drag("step", -3)
    notebook.page.wait_for_function(
        f"before => document.querySelector('{picture}').src !== before",
        arg=first,
        timeout=scale_timeout(30_000),
    )
    shutil.copy(lab.notebooks / notebook.save(), lab.notebooks / "saved.ipynb")
    notebook.close()
    reopened = lab.show("saved.ipynb")
    reopened.page.locator(picture).wait_for(timeout=scale_timeout(20_000))
    lost = reopened.page.get_by_text("model not found")
    expect(lost).to_have_count(2)
    assert not any(one.is_visible() for one in lost.all())
    assert reopened.page.get_by_text("run demo: not started").is_visible()
    reopened.end()


def test_view_can_be_rerun_after_the_kernel_is_killed(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    run = record(tmp_path / "killed", clusters=2).write(5)
    notebook = lab.open(IMPORT, "import os; print(os.getpid())", f"TrafficView({str(run.home)!r})")
    notebook.run()
    before = notebook.drawn("matrix")
    os.kill(int(notebook.page.locator(".jp-OutputArea-output pre").first.inner_text()), signal.SIGKILL)
    notebook.page.get_by_text("appears to have died. It will restart automatically").wait_for(
        timeout=scale_timeout(20_000)
    )
    notebook.page.get_by_role("button", name="Ok").click()
    assert notebook.drawn("matrix") == before
    notebook.drag("step", -1)
    notebook.run()
    assert notebook.drawn("matrix")
    notebook.close()


def test_a_cell_that_fails_is_noticed(lab: Lab) -> None:
    notebook = lab.open("1 / 0")
    with pytest.raises(AssertionError, match="ZeroDivisionError"):
        notebook.run()
    notebook.close()


def test_jupyterlab_without_the_extension_shows_the_picture(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    """plotly.py 3924: figures were blank where JupyterLab and the kernel have environments of their own."""
    run = record(tmp_path / "apart", clusters=2).write(5)
    notebook = lab.open(IMPORT, f"TrafficView({str(run.home)!r})", name="apart.ipynb", lacks="anywidget")
    notebook.run()
    notebook.page.get_by_text("Click to show javascript error").wait_for(timeout=scale_timeout(20_000))
    assert not notebook.page.locator(".moe-fragment-drawn").count()
    assert notebook.page.locator(".jp-OutputArea .jp-RenderedImage img").is_visible()
    notebook.page.screenshot(path=str(tmp_path / "apart.png"))
    notebook.end()


def test_partial_redraw_matches_a_new_view(lab: Lab, record: Callable[..., Recorded], tmp_path: Path) -> None:
    run = record(tmp_path / "moved", clusters=3).write(60)
    notebook = lab.open(
        BOTH,
        f"moved, new = TrafficView({str(run.home)!r}), TrafficView({str(run.home)!r})",
        "new.set(step=59); VBox([moved, new])",
    )
    notebook.run()
    before = {name: notebook.drawn(name) for name in FIGURES}
    notebook.page.evaluate(
        "() => { window.whole = []; for (const plot of document.querySelectorAll('.moe-fragment-drawn'))"
        " plot.on('plotly_beforeplot', () => void window.whole.push(plot.className)); }"
    )
    notebook.drag("step", -1)
    for name in FIGURES:
        notebook.changed(name, before[name])
    assert notebook.page.evaluate("() => window.whole") == []
    _assert_same_rendering(notebook, FIGURES)
    notebook.close()


def test_reappearing_bars_keep_their_colour(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    """Regression test: with one token per step, bars vanish and reappear, and used to turn black."""
    run = record(tmp_path / "few", clusters=3).write(60, tokens=1)
    notebook = lab.open(
        BOTH,
        f"moved, new = TrafficView({str(run.home)!r}), TrafficView({str(run.home)!r})",
        "moved.set(window=1); new.set(window=1, step=55); VBox([moved, new])",
    )
    notebook.run()
    for _ in range(5):
        before = notebook.drawn("experts")
        notebook.drag("step", -1)
        notebook.changed("experts", before)
    _assert_same_rendering(notebook, ("experts", "flow", "map"))
    notebook.close()


def _assert_same_rendering(notebook: Notebook, names: Sequence[str]) -> None:
    """Check that both views eventually render these figures identically."""
    for name in names:
        deadline = time.monotonic() + scale_timeout(10)
        while True:
            moved, new = (_parts(notebook.drawn(name, view)) for view in (0, 1))
            if moved == new or time.monotonic() > deadline:
                break
            notebook.page.wait_for_timeout(100)
        assert moved == new, name


def _parts(drawn: str) -> list[str]:
    """Normalize a figure's HTML: sort attributes, drop generated ids and round numbers."""
    named = re.sub(r"(?<=[a-z-])[0-9a-f]{6}(?![0-9a-f])|g[0-9a-f]{6}-cb[0-9a-f]{6}", "", drawn)
    named = re.sub(r"\d+(\.\d+)?", lambda number: f"{float(number[0]):.6g}", named)
    return [" ".join(sorted(re.split(r" (?=[\w:-]+=)", part))) for part in re.split(r"[<>]", named)]


def test_redraw_preserves_zoom_and_hidden_traces(
    lab: Lab, record: Callable[..., Recorded], tmp_path: Path
) -> None:
    run = record(tmp_path / "zoomed", clusters=3).write(60)
    notebook = lab.open(IMPORT, f"view = TrafficView({str(run.home)!r}); view")
    notebook.run()
    for name in ("experts", "links"):
        notebook.drawn(name)
        panel = notebook.panel(name)
        before = _view(notebook, name)
        panel.locator(".legendtoggle").first.click()
        before = _other_view(notebook, name, before)  # waiting avoids a double click
        box = panel.locator(".nsewdrag").first.bounding_box()
        assert box is not None
        notebook.page.mouse.move(box["x"] + 0.3 * box["width"], box["y"] + 0.3 * box["height"])
        notebook.page.mouse.down()
        notebook.page.mouse.move(box["x"] + 0.6 * box["width"], box["y"] + 0.7 * box["height"], steps=5)
        notebook.page.mouse.up()
        _other_view(notebook, name, before)
    seen = {name: _view(notebook, name) for name in ("experts", "links")}
    assert all(json.loads(part)["hidden"] for part in seen.values())
    for steps in (-1, -20):
        drawn = {name: notebook.drawn(name) for name in seen}
        notebook.drag("step", steps)
        for name, before in drawn.items():
            notebook.changed(name, before)
        notebook.page.wait_for_timeout(500)  # for the last of these steps
        assert {name: _view(notebook, name) for name in seen} == seen
    notebook.close()


_VIEW = """plot => JSON.stringify({
  x: plot._fullLayout.xaxis.range, y: plot._fullLayout.yaxis.range,
  hidden: plot._fullData.filter(trace => trace.visible === "legendonly").map(trace => trace.name),
})"""


def _view(notebook: Notebook, name: str) -> str:
    """Return a figure's visible axis ranges and hidden traces."""
    return notebook.panel(name).evaluate(_VIEW)


def _other_view(notebook: Notebook, name: str, before: str) -> str:
    """Wait until the axis ranges or hidden traces differ from `before`, and return them."""
    notebook.page.wait_for_function(
        f"([plot, before]) => ({_VIEW})(plot) !== before",
        arg=[notebook.panel(name).element_handle(), before],
    )
    return _view(notebook, name)
