"""Browser tests for `DiagnosisView`."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.notebooks.lab import ROOT, Lab

pytestmark = pytest.mark.browser


@pytest.mark.timeout(200)
def test_selecting_a_finding_shows_its_evidence(lab: Lab) -> None:
    recorded = ROOT / "notebooks" / "recorded" / "eventful"
    notebook = lab.open("from moe_fragment.viz import DiagnosisView", f"DiagnosisView({str(recorded)!r})")
    notebook.run()
    before = notebook.drawn("evidence")
    notebook.drawn("words")
    expect(notebook.panel("words")).to_contain_text("Slow link")
    notebook.control("finding").locator("select").select_option(index=2)
    assert "Loss of the same sequence on each rank" in notebook.changed("evidence", before)
    notebook.close()
