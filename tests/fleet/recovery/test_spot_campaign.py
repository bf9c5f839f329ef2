"""A run on spot machines finishes without a person: a short form of `python -m benchmarks.fault_tolerance.spot`."""

from __future__ import annotations

from pathlib import Path

import pytest

from benchmarks.fault_tolerance import spot_episodes
from benchmarks.fault_tolerance.spot import run_episodes
from moe_fragment.coordination import SECRET
from tests import seaweedfs

EPISODES = (
    spot_episodes.fault_during_startup,
    spot_episodes.stranded_joiner,
    spot_episodes.gradual_outage,
    spot_episodes.absence_at_the_end,
)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.skipif(bool(seaweedfs.MISSING), reason=seaweedfs.MISSING)
def test_no_saved_step_is_lost_and_no_job_fails(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET, "the secret of a test fleet")
    with seaweedfs.seaweedfs(monkeypatch.setenv):
        row = run_episodes(tmp_path, "dispatch", EPISODES, 160, "1")
    timeline = (tmp_path / "timeline.log").read_text()
    assert not row["problem"], timeline
    assert row["failures"] == 0, timeline
    assert row["preemptions"] + row["kills"] == 8
