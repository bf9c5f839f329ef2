"""A diagnosis in JupyterLab: choosing a finding shows its evidence."""

from __future__ import annotations

import pytest
from playwright.sync_api import expect

from tests.notebooks.lab import ROOT, Lab

pytestmark = pytest.mark.browser


@pytest.mark.timeout(200)
def test_a_finding_is_chosen(lab: Lab) -> None:
    recorded = ROOT / "notebooks" / "recorded" / "eventful"
    notebook = lab.open("from moe_fragment.viz import DiagnosisView", f"DiagnosisView({str(recorded)!r})")
    notebook.run()
    before = notebook.drawn("evidence")
    notebook.drawn("words")
    expect(notebook.panel("words")).to_contain_text("A throttled link")
    notebook.control("finding").locator("select").select_option(index=2)
    assert "The same sequence on every rank" in notebook.changed("evidence", before)
    notebook.close()
