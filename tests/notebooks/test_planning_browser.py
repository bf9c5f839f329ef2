"""Browser tests for `PlanView`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.notebooks.lab import Lab
from tests.patience import scale_timeout

pytestmark = pytest.mark.browser


@pytest.mark.timeout(600)
def test_every_control_changes_the_drawing_and_a_click_saves_a_recipe(lab: Lab, tmp_path: Path) -> None:
    notebook = lab.open(
        "from ipywidgets import VBox\nfrom moe_fragment.viz import PlanView",
        # Wrapping the view skips its static fallback, which takes seconds to render after each change.
        "VBox([PlanView(model='Granite-3.0-3B-A800M', size=8)])",
    )
    notebook.run(timeout_s=180)
    drawn = {name: notebook.drawn(name) for name in ("plans", "utilisation", "needed", "timeline", "table")}
    assert "streaming DiLoCo" in drawn["plans"]
    assert "Compute utilisation by bandwidth" in drawn["utilisation"]
    notebook.screenshot(tmp_path / "planning.png")

    for control, steps, panels in (
        ("bandwidth", 2, ("plans", "utilisation", "timeline", "table")),
        ("rtt", -2, ("plans", "needed")),
        ("every", 2, ("utilisation", "needed", "timeline")),
        ("clusters", 1, ("plans", "needed", "table")),
        ("size", -1, ("plans", "needed", "table")),
    ):
        before = {name: notebook.drawn(name) for name in panels}
        notebook.drag(control, steps)
        for name in panels:
            notebook.changed(name, before[name], timeout_s=60)
    for control, label, panel in (
        ("accelerator", "H200-SXM", "needed"),
        ("model", "Granite-3.0-1B-A400M", "needed"),
        ("objective", "cheapest", "table"),
    ):
        before = notebook.drawn(panel)
        notebook.choose(control, label)
        notebook.changed(panel, before, timeout_s=60)
    planning = notebook.page.get_by_text("planning ...")
    planning.wait_for(state="detached", timeout=scale_timeout(60_000))
    before = notebook.drawn("table")
    notebook.control("plan").locator("select").select_option(index=1)
    before = notebook.changed("table", before)
    bars = notebook.panel("plans").locator(".bars .point")
    bars.last.click(force=True)  # a plotly overlay receives the click
    notebook.changed("table", before)
    clicked = notebook.panel("plans").evaluate(
        "plot => plot.data.filter(({ type }) => type === 'bar').at(-1).customdata.at(-1)"
    )
    chosen = notebook.control("plan").locator("option:checked").inner_text()
    assert chosen.split()[0] == clicked.split()[0] != "1"

    notebook.page.get_by_role("button", name="save as a recipe").click()
    notebook.page.get_by_text("then run moe-fragment launch planned.yaml").wait_for(
        timeout=scale_timeout(120_000)
    )
    assert (lab.notebooks / "planned.yaml").read_text().startswith("# Written by `moe-fragment plan`")

    notebook.choose("model", "DeepSeek-V3")
    notebook.page.get_by_text("671 billion parameters do not fit").wait_for(timeout=scale_timeout(60_000))
    notebook.screenshot(tmp_path / "nothing-fits.png")
    notebook.close()
