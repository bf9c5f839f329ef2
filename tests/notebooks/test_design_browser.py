"""Browser tests for `DesignView`."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.notebooks.execute import HOME
from tests.notebooks.lab import Lab

pytestmark = pytest.mark.browser


@pytest.mark.timeout(300)
def test_every_control_changes_the_drawing(lab: Lab, tmp_path: Path) -> None:
    notebook = lab.open(
        "from ipywidgets import VBox\nfrom moe_fragment.viz import DesignView",
        f"VBox([DesignView({str(HOME / 'recorded' / 'architecture')!r})])",
    )
    notebook.run(timeout_s=180)
    assert "few-half" in notebook.drawn("quality")
    for control, label, panel in (
        ("sparse_step", "1 in 3", "traffic"),
        ("narrowing", "1/2", "traffic"),
        ("bandwidth", "10 Gbit/s", "time"),
        ("rtt", "100 ms", "time"),
        ("gpus", "16", "memory"),
        ("sites", "3", "traffic"),
        ("parameters", "30B", "plans"),
    ):
        before = notebook.drawn(panel)
        notebook.choose(control, label)
        notebook.changed(panel, before, timeout_s=60)
    notebook.screenshot(tmp_path / "design.png")
    notebook.close()
