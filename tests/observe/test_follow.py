"""Tests for `Follower`, which tails a run log for the launcher."""

from __future__ import annotations

import json
import math
import time
from pathlib import Path

import pytest

from moe_fragment.observe import RunLog
from moe_fragment.observe.expert_balance import ExpertBalance
from moe_fragment.observe.follow import FleetStatus, Follower
from tests.observe.test_run_log import CLUSTERS, open_writer, write_step


def test_latest_step_is_common_to_all_clusters(tmp_path: Path) -> None:
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    assert follower.latest_status() is None
    writers = [open_writer(tmp_path, cluster) for cluster in CLUSTERS]
    for step in range(1, 2000):
        write_step(writers[0], step, step, step_s=0.5, remote_pairs=1, local_pairs=3)
    assert follower.latest_status() is None, "two have written nothing"
    for value, writer in enumerate(writers[1:], start=1):
        for step in range(1700, 1900 + value):
            write_step(writer, step, value, step_s=2.0, remote_pairs=1, local_pairs=3)
    for writer in writers:
        writer.close()
    status = follower.latest_status()
    assert status is not None
    wan = RunLog(tmp_path).wan_bytes(steps=[1900])[..., 0].sum()
    assert status == FleetStatus(
        step=1900,
        loss=pytest.approx((1900 + 1 + 2) / 3),
        tokens_per_s=15.0,
        remote_fraction=0.25,
        wan_bytes=wan,
        time=status.time,
        experts=ExpertBalance(total=8, dead=0, overloaded=0),
    )
    assert status.time == pytest.approx(time.time(), abs=60)


def test_metrics_are_averaged_over_the_exchange_period(tmp_path: Path) -> None:
    """One step in three dispatches tokens; the averages do not depend on when they are read."""
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    writers = [open_writer(tmp_path, cluster) for cluster in CLUSTERS]
    for step in range(1, 9):
        dispatches = step % 3 == 1
        for writer in writers:
            scalars = {
                "step_s": 4.0 if dispatches else 1.0,
                "remote_pairs": 3 * dispatches,
                "local_pairs": 4 - 3 * dispatches,
            }
            write_step(writer, step, 7 if dispatches else 1, exchange_every=3, **scalars)
        if step in (3, 4, 8):
            status = follower.latest_status()
            assert status is not None
            assert (status.step, status.exchange_every) == (step, 3)
            assert status.remote_fraction == pytest.approx(3 / 12)
            assert status.tokens_per_s == pytest.approx(3 * 3 * 10 / (4 + 1 + 1))
            assert status.wan_bytes == pytest.approx(3 * 2 * (7 + 1 + 1) / 3)
    for writer in writers:
        writer.close()
    assert RunLog(tmp_path).summary()["exchange_every"] == 3


@pytest.mark.parametrize("every", [4, 1000])
def test_traffic_is_averaged_over_the_sync_interval(tmp_path: Path, every: int) -> None:
    with open_writer(tmp_path, CLUSTERS[0]) as writer:
        for step in range(1, 2 * every):
            write_step(writer, step, 5 * every if step == every else 0)
    status = Follower(tmp_path, CLUSTERS[:1], since=0.0, sync_every=every).latest_status()
    assert status.wan_bytes == 5 * (len(CLUSTERS) - 1)


@pytest.mark.parametrize(("tokens", "loss"), [(0, 2.0), (10, math.nan)])
def test_nan_loss_is_distinguished_from_an_empty_batch(tmp_path: Path, tokens: int, loss: float) -> None:
    """Both are logged as null."""
    for cluster, scalars in zip(CLUSTERS, ({"loss": math.nan, "tokens": tokens}, {}, {}), strict=True):
        with open_writer(tmp_path, cluster) as writer:
            write_step(writer, 1, 2, **scalars)
    status = Follower(tmp_path, CLUSTERS, since=0.0).latest_status()
    assert status is not None
    assert status.loss == pytest.approx(loss, nan_ok=True)


def test_later_attempt_supersedes_earlier_steps(tmp_path: Path) -> None:
    for cluster in CLUSTERS:
        with open_writer(tmp_path, cluster) as writer:
            for step in range(1, 9):
                write_step(writer, step, 1)
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    status = follower.latest_status()
    assert status is not None
    assert (status.step, status.wan_bytes) == (8, 6)
    for cluster in CLUSTERS:
        with open_writer(tmp_path, cluster, resume_step=4) as writer:
            write_step(writer, 5, 2)
    status = follower.latest_status()
    assert status is not None
    assert (status.step, status.loss, status.wan_bytes) == (5, 2.0, 12)


def test_messages_of_this_launch_are_reported_once(tmp_path: Path) -> None:
    with open_writer(tmp_path, CLUSTERS[0]) as writer:
        writer.event("note", "long ago")
        writer.evaluation(1, 3.0, 10)
        began = time.time()
        follower = Follower(tmp_path, CLUSTERS, since=began)
        writer.event("checkpoint", "saved step 2", step=2)
        writer.event("step_discarded", "step 3 failed and is tried again", step=2)
        writer.evaluation(2, 1.25, 20_000)
        writer.evaluation(3, float("nan"), 10)
        assert follower.new_messages() == [
            "step 2: evaluation loss 1.2500 on 20,000 tokens",
            "step 3: evaluation loss not finite on 10 tokens",
            f"cluster {CLUSTERS[0]}: step 3 failed and is tried again",
        ]
        assert follower.new_messages() == []


def test_incomplete_line_is_ignored(tmp_path: Path) -> None:
    path = tmp_path / CLUSTERS[0] / "events.jsonl"
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    path.parent.mkdir()
    line = json.dumps({"time": 1.0, "step": 1, "kind": "note", "message": "whole", "fields": {}}) + "\n"
    path.write_text(line + line[:20])
    assert follower.new_messages() == [f"cluster {CLUSTERS[0]}: whole"]
    path.write_text(line + line.replace("whole", "completed"))
    assert follower.new_messages() == [f"cluster {CLUSTERS[0]}: completed"]


def test_restored_log_does_not_repeat_messages(tmp_path: Path) -> None:
    path = tmp_path / CLUSTERS[0] / "events.jsonl"
    path.parent.mkdir()
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    lines = [
        json.dumps({"time": time, "step": 1, "kind": "note", "message": "again", "fields": {}}) + "\n"
        for time in (1.0, 2.0, 3.0)
    ]
    path.write_text(lines[0] + lines[1])
    assert len(follower.new_messages()) == 2
    path.write_text(lines[0])
    assert follower.new_messages() == []
    path.write_text(lines[0] + lines[2])
    assert follower.new_messages() == [f"cluster {CLUSTERS[0]}: again"]


def test_malformed_lines_are_skipped(tmp_path: Path) -> None:
    with open_writer(tmp_path, CLUSTERS[0]) as writer:
        write_step(writer, 1)
    with (tmp_path / CLUSTERS[0] / "metrics.jsonl").open("ab") as file:
        file.write(b'\0\0\0\n[1]\n{"step": 2}\n')
    status = Follower(tmp_path, CLUSTERS[:1], since=0.0).latest_status()
    assert status is not None
    assert status.step == 1
