"""Every finding has its pictures, and they show its evidence."""

from __future__ import annotations

from pathlib import Path

import pytest

from moe_fragment.viz import DiagnosisView, ViewError
from tests.diagnosis.test_findings import CASES
from tests.diagnosis.written import during, written

RECORDED = Path(__file__).parents[2] / "notebooks" / "recorded" / "eventful"


def test_the_recorded_run() -> None:
    view = DiagnosisView(RECORDED)
    assert [each.cause for each in view.diagnosis.findings] == ["bad_data", "wrong_arithmetic", "slow_link"]
    assert len(view.panels["words"].rows) == 3
    for finding, odd in ((1, "cyd"), (2, "bob, rank 0"), (3, "ada to bob")):
        view.set(finding=finding)
        assert max(view.panels["evidence"].lines, key=lambda line: line.y.max()).label == odd
    assert view.picture().startswith(b"\x89PNG")
    with pytest.raises(ViewError, match="one of the 3 of the run, got 4"):
        DiagnosisView(RECORDED, finding=4)


@pytest.mark.parametrize("case", CASES)
def test_evidence_is_drawn(tmp_path: Path, case: str) -> None:
    view = DiagnosisView(written(tmp_path, *CASES[case][0]), finding=1)
    assert view.panels["seen"].lines
    assert view.panels["evidence"].lines


def test_a_long_run_keeps_its_spike(tmp_path: Path) -> None:
    view = DiagnosisView(written(tmp_path, during(3333, 3333, loss=5.0), steps=4500, names=("ada",)))
    (line,) = view.panels["seen"].lines
    assert len(line.x) <= 2000
    assert line.x[line.y.argmax()] == 3333
