"""Browser test for a figure widget that initializes slowly."""

from __future__ import annotations

import pytest

from tests.notebooks.lab import INIT_TIMEOUT_ERROR, Lab

pytestmark = pytest.mark.browser

SLOW = """
from moe_fragment.viz.render.widget import Drawing
Drawing._esm = f"await new Promise((done) => setTimeout(done, 3000)); {Drawing._esm}"
def spec(title):
    return {"data": [{"y": [1, 2]}], "layout": {"height": 200, "xaxis": {}, "yaxis": {}}, "heading": [title, ""]}
drawing = Drawing({"one": spec("before")}, {"one": True}, print)
drawing
"""


def test_slow_widget_still_receives_updates(lab: Lab) -> None:
    """By then, anywidget has timed out and stopped delivering messages."""
    notebook = lab.open(SLOW, name="slow.ipynb")
    notebook.run()
    seen = notebook.drawn("one")
    assert "before" in seen
    assert INIT_TIMEOUT_ERROR in notebook.errors
    notebook.ask("drawing.draw({'one': spec('after')})")
    assert "after" in notebook.changed("one", seen)
    notebook.close()
