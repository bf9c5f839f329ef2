"""Warnings about experts that missed training steps."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from moe_fragment.observe.expert_age import stale_expert_warnings


@pytest.mark.parametrize(
    ("restarts", "step", "expected"),
    [
        ([(900, 0)], 900, "untrained experts"),
        ([(900, 899)], 900, "missed 1 of 900"),
        ([(300, 100), (400, 100), (700, 650)], 900, "missed 350 of 900"),
        ([(900, 800), (900, None)], 900, "missed 100 of 900"),
        ([(900, 800)], 800, None),
        ([(500, 100), (100, None)], 900, None),
        ([(500, 498)], 900, None),
        ([(900, None)], 900, None),
        ([(300, 100), (700, 650)], 900, "After step 700, they went back to their checkpoint of step 650."),
        ([(300, 0), (700, 650)], 900, "After step 300, they were reset to their initial weights"),
    ],
    ids=[
        "untrained",
        "at the end",
        "overlap",
        "resumed",
        "earlier step",
        "rollback",
        "negligible",
        "frozen",
        "restored",
        "reset",
    ],
)
def test_warnings(
    tmp_path: Path, restarts: list[tuple[int, int | None]], step: int, expected: str | None
) -> None:
    lines = ["[]", "{damaged"]
    for resumed, restored in restarts:
        fields = {} if restored is None else {"experts_step": restored}
        lines += [
            json.dumps({"kind": kind, "step": resumed, "fields": fields}) for kind in ("resumed", "healed")
        ]
    (tmp_path / "beta").mkdir()
    (tmp_path / "beta" / "events.jsonl").write_text("\n".join(lines))
    warnings = stale_expert_warnings(tmp_path, step)
    assert len(warnings) == (expected is not None)
    assert all(str(expected) in warning and "beta" in warning for warning in warnings)
