"""Tests for `DiagnosisView` and its evidence charts."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from moe_fragment.diagnosis import diagnose
from moe_fragment.diagnosis.causes import CAUSES
from moe_fragment.diagnosis.evidence import Evidence
from moe_fragment.observe import RunLog
from moe_fragment.viz import DiagnosisView, ViewError
from moe_fragment.viz.figures import diagnosis as figures
from moe_fragment.viz.render.interactive import spec
from tests.diagnosis.synthetic_logs import during, event, write_log
from tests.diagnosis.test_findings import CASES

RECORDED = Path(__file__).parents[2] / "notebooks" / "recorded" / "eventful"


def test_the_recorded_run() -> None:
    view = DiagnosisView(RECORDED)
    assert [each.cause for each in view.diagnosis.findings] == ["bad_data", "wrong_arithmetic", "slow_link"]
    assert len(view.panels["words"].rows) == 3
    for finding, odd in ((1, "cyd"), (2, "bob, rank 0"), (3, "ada to bob")):
        view.set(finding=finding)
        assert max(view.panels["evidence"].lines, key=lambda line: line.y.max()).label == odd
    with pytest.raises(
        ViewError, match=r"expected 0 \(overview\) to 3 \(the number of problems found\), got 4"
    ):
        DiagnosisView(RECORDED, finding=4)


def test_evidence_of_every_cause_is_drawn(tmp_path: Path) -> None:
    run = write_log(
        tmp_path, during(1, 100, codec_error=0.01, trunk_behind=1), *CASES["spike, other numbers"][0]
    )
    evidence, (found,) = Evidence(RunLog(run)), diagnose(run).findings
    assert all(figures.evidence_chart(evidence, replace(found, cause=cause)).lines for cause in CAUSES)


def test_log_text_is_not_interpreted_as_markup(tmp_path: Path) -> None:
    odd = event(9, "bob", "weights_changed", rank=0, weights=r"<i>$\frac{$</i>", bit=3)
    view = DiagnosisView(write_log(tmp_path, odd, steps=10), finding=1)
    assert "&lt;i&gt;$" in str(spec(view.panels["words"]))
    assert view.picture().startswith(b"\x89PNG")


def test_downsampling_preserves_spikes(tmp_path: Path) -> None:
    view = DiagnosisView(write_log(tmp_path, during(2222, 2222, loss=5.0), steps=2500, names=("ada",)))
    (line,) = view.panels["seen"].lines
    assert len(line.x) <= 2000
    assert line.x[line.y.argmax()] == 2222
