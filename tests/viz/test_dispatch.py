"""Tests for `DispatchView`."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.viz import DispatchView, ViewError
from moe_fragment.viz.render.interactive import spec

TABLE = """run,seed,experts.rows,experts.link_bytes,status,bytes_per_token,eval_loss
free,0,exact,,complete,1000,2
free,1,exact,,complete,1000,4
tight,0,half,9000,complete,90,2.02
tight,1,half,9000,complete,110,4.12
half,0,half,,complete,500,2
half,1,half,,complete,500,4
later,0,deep,,not run,,
"""


@pytest.mark.slow
def test_budget_selects_a_run(tmp_path: Path) -> None:
    (tmp_path / "table.csv").write_text(TABLE)
    view = DispatchView(tmp_path)
    assert [(run.name, run.means) for run in view.runs.values()] == [
        ("half", "quantization"),
        ("tight", "budget"),
    ]
    assert view.panels["pairs"].caption == "100 bytes per token, 10% of free; loss +1.00, +3.00 %."
    assert view.panels["trade"].caption.endswith("Whole bar below 0.5 %: half.")
    assert spec(view.panels["trade"], 300)["data"][2]["error_y"]["array"] == pytest.approx([1.0]), (
        "two seeds give their range"
    )
    view.clicked("trade", "half")
    assert view.state == {"budget": "half"}
    assert view.panels["trade"].marks[0].x == 500
    assert view.picture().startswith(b"\x89PNG")


@pytest.mark.parametrize(
    ("text", "sentence"),
    [
        (TABLE.replace("free,1", "free,7"), "nothing to compare"),
        (TABLE.splitlines()[0], "nothing to compare"),
        (TABLE.replace("2.02", '"2,02"'), "expected numbers in the column 'eval_loss'"),
        (TABLE.replace("bytes_per_token", "bytes"), "no column 'bytes_per_token'"),
    ],
)
def test_invalid_table_raises_view_error(tmp_path: Path, text: str, sentence: str) -> None:
    (tmp_path / "table.csv").write_text(text)
    with pytest.raises(ViewError, match=sentence):
        DispatchView(tmp_path / "table.csv")
