"""Browser tests for `LiveView`, and for starting and stopping training from a notebook."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from playwright.sync_api import expect

from tests.notebooks.lab import ROOT, Lab
from tests.patience import scale_timeout, scale_wait
from tests.viz.recorded import Recorded

pytestmark = pytest.mark.browser

SWEEP = ROOT / "notebooks" / "recorded" / "compression"


@pytest.mark.timeout(400)
def test_a_fleet_is_started_followed_and_stopped_from_the_page(lab: Lab, tmp_path: Path) -> None:
    """The run is started from `CompressionView` and followed by a separate `LiveView`."""
    file = yaml.safe_load((ROOT / "recipes" / "sweeps" / "compression.yaml").read_text())
    file["recipe"] = str(ROOT / "recipes" / "demo.yaml")
    file["set"]["train.steps"] = 5000  # the test stops the run early
    (tmp_path / "sweep.yaml").write_text(yaml.safe_dump(file))
    notebook = lab.open(
        "from moe_fragment.viz import CompressionView, LiveView",
        "LiveView('runs/new-local_sgd-H16-int4-5000')",
        f"CompressionView({str(SWEEP)!r}, sweep_file={str(tmp_path / 'sweep.yaml')!r})",
    )
    notebook.run(timeout_s=180)
    notebook.drawn("loss")  # running all cells scrolls to the last one
    expect(notebook.panel("loss")).to_contain_text("no step yet", timeout=scale_timeout(30_000))
    waiting = notebook.page.get_by_text("the figures begin with its first step")
    expect(waiting).to_be_visible()
    notebook.screenshot(tmp_path / "before.png")
    notebook.drawn("loss", view=1)
    notebook.page.get_by_role("button", name="new run").click()
    notebook.choose("new_strategy", "local SGD")
    notebook.choose("new_codec", "int4")
    training = notebook.page.locator(".moe-fragment-training")
    training.get_by_role("button", name="start").click()
    expect(training).to_contain_text("starting 2 clusters")
    expect(training).to_contain_text("tokens/s", timeout=scale_timeout(180_000))

    notebook.drawn("loss")  # off-screen figures are not rendered
    expect(notebook.panel("loss")).not_to_contain_text("no step yet", timeout=scale_timeout(15_000))
    expect(waiting).to_have_count(0)
    seen = {name: notebook.drawn(name) for name in ("loss", "time", "speed", "sent")}
    for _ in range(2):
        seen = {name: notebook.changed(name, before, timeout_s=30.0) for name, before in seen.items()}
    notebook.screenshot(tmp_path / "live.png")

    sweep = notebook.panel("loss", view=1)
    sweep.scroll_into_view_if_needed()
    expect(sweep).to_contain_text(
        "new: local SGD", timeout=scale_timeout(60_000)
    )  # with its first evaluation
    notebook.changed("loss", notebook.drawn("loss", view=1), timeout_s=60, view=1)  # the curve grows
    notebook.control("x").get_by_text("time").click()
    # The kernel stays responsive.
    expect(sweep).to_contain_text("training time", timeout=scale_timeout(10_000))
    notebook.screenshot(tmp_path / "new-run.png", view=1)
    training.get_by_role("button", name="stop").click()
    expect(training).to_contain_text(
        "stopped; start resumes from the last checkpoint", timeout=scale_timeout(30_000)
    )
    notebook.close()


@pytest.mark.timeout(300)
def test_each_control_changes_the_drawing(lab: Lab, tmp_path: Path, record: Callable[..., Recorded]) -> None:
    run = record(tmp_path / "run").write(1200)
    run.writers[0].event("resumed", "resumed after step 600", step=600)
    run.writers[1].event("step_discarded", "step 901 failed and is tried again: ada did not answer", step=900)
    notebook = lab.open("from moe_fragment.viz import LiveView", f"LiveView({str(run.home)!r})")
    notebook.run(timeout_s=180)
    notebook.drawn("events")  # scroll into view to render it
    expect(notebook.panel("events")).to_contain_text("resumed after step 600", timeout=scale_timeout(30_000))
    seen = notebook.drawn("loss")
    notebook.screenshot(tmp_path / "recorded.png")
    for control, label in (("smooth", "100 steps"), ("window", "last 1,000"), ("clusters", "bob")):
        notebook.choose(control, label)
        seen = notebook.changed("loss", seen)
    assert "cyd" not in notebook.drawn("time")
    follow = notebook.control("follow")
    run.write(100)
    seen = notebook.changed("loss", seen)
    follow.click()
    expect(follow).not_to_have_class("mod-active")
    notebook.ask()  # wait for the final refresh
    notebook.page.wait_for_timeout(1000 * scale_wait(0.5))  # and for it to render
    seen = notebook.drawn("loss")
    run.write(100)
    notebook.page.wait_for_timeout(1500)
    assert notebook.drawn("loss") == seen
    follow.click()
    notebook.changed("loss", seen)
    notebook.close()
