"""A run on spot machines finishes without a person.

`SPOT_FAULTS` and `SPOT_SEED` change the number and the choice of the faults that strike the recipe of `init`.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from benchmarks.fault_tolerance import spot_episodes
from benchmarks.fault_tolerance.spot import run_episodes
from benchmarks.fault_tolerance.spot_starter import run_campaign
from moe_fragment.coordination import SECRET
from tests import seaweedfs
from tests.fleet.spot import FLEET_SECRET, OVERLAPPED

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
    monkeypatch.setenv(SECRET, FLEET_SECRET)
    with seaweedfs.seaweedfs(monkeypatch.setenv):
        row = run_episodes(tmp_path, "dispatch", EPISODES, 160, "1")
    timeline = (tmp_path / "timeline.log").read_text()
    assert not row["problem"], timeline
    assert row["failures"] == 0, timeline
    assert row["preemptions"] + row["kills"] == 8


@pytest.mark.extended
@pytest.mark.timeout(7200)
@pytest.mark.skipif(bool(seaweedfs.MISSING), reason=seaweedfs.MISSING)
@pytest.mark.parametrize("sync", [(), OVERLAPPED], ids=["blocking", "overlapped"])
def test_recipe_of_init_trains_each_example_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync
) -> None:
    faults = int(os.environ.get("SPOT_FAULTS", "40"))
    monkeypatch.setenv(SECRET, FLEET_SECRET)
    with seaweedfs.seaweedfs(monkeypatch.setenv) as server:
        survived = run_campaign(tmp_path, server.url, faults, os.environ.get("SPOT_SEED", "1"), sync)
    assert survived.total() == faults
