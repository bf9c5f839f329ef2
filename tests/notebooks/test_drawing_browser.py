"""A page that is slow to begin."""

from __future__ import annotations

import pytest

from tests.notebooks.lab import SLOW_TO_BEGIN, Lab

pytestmark = pytest.mark.browser

SLOW = """
from moe_fragment.viz.render.widget import Drawing
Drawing._esm = f"await new Promise((done) => setTimeout(done, 3000)); {Drawing._esm}"
def spec(title):
    return {"data": [{"y": [1, 2]}], "layout": {"height": 200, "xaxis": {}, "yaxis": {}}, "words": [title, ""]}
drawing = Drawing({"one": spec("before")}, {"one": True}, print)
drawing
"""


def test_it_hears_the_kernel(lab: Lab) -> None:
    """anywidget has given it up by then."""
    notebook = lab.open(SLOW, name="slow.ipynb")
    notebook.run()
    seen = notebook.drawn("one")
    assert "before" in seen
    assert SLOW_TO_BEGIN in notebook.errors
    notebook.ask("drawing.draw({'one': spec('after')})")
    assert "after" in notebook.changed("one", seen)
    notebook.close()
