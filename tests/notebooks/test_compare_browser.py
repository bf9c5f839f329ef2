"""Browser tests for `CompareView`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.notebooks.lab import Lab
from tests.patience import scale_timeout
from tests.viz.recorded import Recorded

pytestmark = pytest.mark.browser

LOST = """
drawing = view._drawing
send = drawing._send
def lose(message, buffers=None):
    drawing._send = send
drawing._send = lose
view.set(x="tokens")
assert drawing._send == send
"""
"""Code that changes the view but drops the update message, which the page must detect."""


@pytest.mark.timeout(300)
def test_each_control_changes_the_drawing(lab: Lab, tmp_path: Path, record: Callable[..., Recorded]) -> None:
    runs = {
        name: record(tmp_path / name, seed=seed, train={"steps": steps}, sync={"every": every}).write(
            steps, tokens=1000 - 200 * seed
        )
        for seed, (name, steps, every) in enumerate(
            (("exact", 300, 1), ("rare", 200, 20), ("rarer", 250, 100))
        )
    }
    for run in runs.values():
        for step in (100, 200):
            run.writers[0].evaluation(step, 2 + 50 / step, 1000)
    paths = [str(runs[name].home) for name in ("exact", "rare")]
    notebook = lab.open(
        f"from moe_fragment.viz import CompareView\nview = CompareView({paths}); view",
        LOST,
    )
    notebook.run(timeout_s=180)
    # The page polls every 30 s, and a reply may be lost too.
    expect(notebook.panel("loss")).to_contain_text("training tokens", timeout=scale_timeout(90_000))
    seen = notebook.drawn("loss")
    expect(notebook.panel("recipes")).to_contain_text("sync.every")
    notebook.screenshot(tmp_path / "compare.png")
    for label, words in (
        ("WAN bytes", "cumulative WAN traffic (MB)"),
        ("time", "emulated links"),
    ):
        notebook.control("x").get_by_text(label).click()
        seen = notebook.changed("loss", seen)
        assert words in seen
    notebook.choose("smooth", "1 step")
    seen = notebook.changed("loss", seen)
    notebook.choose("loss", "held-out")
    seen = notebook.changed("loss", seen)
    assert "Held-out loss" in seen

    typed = notebook.control("add").locator("input")
    typed.fill(str(tmp_path / "none"))
    typed.press("Enter")
    expect(notebook.page.get_by_text("none: no such run directory")).to_be_visible()
    typed.fill(str(runs["rarer"].home))
    typed.press("Enter")
    seen = notebook.changed("loss", seen)
    expect(notebook.panel("totals")).to_contain_text("rarer")
    notebook.control("runs").locator(".jupyter-widget-tag-close").first.click()
    notebook.changed("loss", seen)
    expect(notebook.panel("totals")).not_to_contain_text("exact")

    notebook.control("follow").click()
    notebook.drawn("totals")
    expect(notebook.panel("totals")).not_to_contain_text("237")
    runs["rare"].write(37)
    expect(notebook.panel("totals")).to_contain_text("237", timeout=scale_timeout(15_000))
    notebook.close()
