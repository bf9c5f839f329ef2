"""JSON files give the same rows wherever the reader's blocks end."""

from __future__ import annotations

import io
import json

import pytest

from moe_fragment.data import json_files
from moe_fragment.data.plain_text import NotText

ROWS = [{"text": 'é "]},\n# ' * n, "score": -1.5e-9, "tags": [None, True]} for n in range(6)]
LAYOUTS = [
    json.dumps(ROWS),
    json.dumps(ROWS, indent=1),
    json.dumps({"data": ROWS}, indent=1),
    "\n".join(map(json.dumps, ROWS)),
]


@pytest.mark.parametrize("text", LAYOUTS, ids=["one line", "indented", "wrapped", "lines"])
def test_block_boundaries_do_not_matter(text: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for size in range(8, 100):
        monkeypatch.setattr(json_files, "_BLOCK_CHARACTERS", size)
        assert [row for _, _, row in json_files.json_rows(io.StringIO(text), "text", True)] == ROWS
        with pytest.raises(NotText, match=f"line {len(text.splitlines())}: not JSON"):
            list(json_files.json_rows(io.StringIO(text[:-1]), "text", True))
