"""The committed recipe reference matches the settings classes."""

from __future__ import annotations

import importlib.util
from pathlib import Path

SCRIPT = Path(__file__).parents[1] / "docs" / "fields.py"


def test_the_page_is_up_to_date() -> None:
    spec = importlib.util.spec_from_file_location("fields", SCRIPT)
    assert spec is not None
    assert spec.loader is not None
    fields = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(fields)
    written = SCRIPT.with_name("recipe-fields.md").read_text(encoding="utf-8")
    assert written == fields.page(), "run `python docs/fields.py`"
