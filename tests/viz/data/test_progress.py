"""Tests that incremental run tracking matches a full read and uses bounded memory."""

from __future__ import annotations

import gc
import shutil
import tracemalloc
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.viz.data import progress
from moe_fragment.viz.data.progress import RunTracker
from moe_fragment.viz.data.throughput import current_status
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


@pytest.fixture(autouse=True)
def _few_bins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the bin limit, so that short runs exercise rebinning."""
    monkeypatch.setattr(progress, "MAX_POINTS", 40)
    monkeypatch.setattr(progress, "_MAX_LAG", 400)


def assert_close(one: progress.Progress, other: progress.Progress) -> None:
    for name, values in vars(one).items():
        np.testing.assert_allclose(values, vars(other)[name], rtol=1e-12, err_msg=name)


def test_incremental_read_matches_a_full_read(tmp_path: Path, record: Record) -> None:
    """Bins double their width as the run grows; sums over them stay those of the log."""
    run, tracker = record(tmp_path / "run"), RunTracker(tmp_path / "run")
    assert tracker.refresh()
    assert current_status(tracker) is None
    for steps in (1, 2, 30, 1, 17, 200, 3, 3):
        run.write(steps)
        assert tracker.refresh()
        assert not tracker.refresh()
        assert len(tracker.all) <= 40
        assert tracker.complete == run.step
        at_once = RunTracker(run.home)
        at_once.refresh()
        assert_close(tracker.all, at_once.all)
    log = RunLog(run.home)
    assert tracker.width == 8
    assert tracker.all.count.sum() == run.step == 257
    assert tracker.all.metric("tokens").sum() == log.steps["tokens"].sum()
    assert tracker.all.sent.sum() == log.wan["sent_bytes"].sum()
    status = current_status(tracker)
    assert status is not None
    assert (status.step, status.loss) == (257, pytest.approx(log.summary()["final_loss"]))


def test_lagging_cluster_is_counted_when_it_catches_up(tmp_path: Path, record: Record) -> None:
    run = record(tmp_path / "run", clusters=2).write(110)
    late = run.home / "bob" / "metrics.jsonl"
    lines = late.read_bytes().splitlines(keepends=True)
    late.write_bytes(b"".join(lines[:50]))
    tracker = RunTracker(run.home)
    tracker.refresh()
    assert (tracker.complete, tracker.all.steps[-1]) == (50, 110)
    with late.open("ab") as file:
        file.writelines(lines[50:])
    tracker.refresh()
    assert tracker.complete == 110
    assert tracker.all.metric("recorded").sum(axis=0).tolist() == [110, 110]


def test_resume_drops_rolled_back_steps(tmp_path: Path, record: Record) -> None:
    run, tracker = record(tmp_path / "run").write(300), RunTracker(tmp_path / "run")
    tracker.refresh()
    run.resume(100)
    tracker.refresh()
    assert tracker.complete == 100
    run.write(10)
    tracker.refresh()
    assert tracker.all.count.sum() == tracker.complete == 110
    assert tracker.all.metric("tokens").sum() == RunLog(run.home).steps["tokens"].sum()


def test_clusters_whose_logs_appear_later_are_read_from_their_beginning(
    tmp_path: Path, record: Record
) -> None:
    run = record(tmp_path / "run", clusters=2).write(100)
    (run.home / "bob").rename(tmp_path / "bob")
    tracker = RunTracker(run.home)
    tracker.refresh()
    assert tracker.all.metric("recorded").sum(axis=0).tolist() == [100, 0]
    (tmp_path / "bob").rename(run.home / "bob")
    assert tracker.refresh()
    assert tracker.all.metric("recorded").sum(axis=0).tolist() == [100, 100]


def test_deleted_run_keeps_its_data_until_it_is_recreated(tmp_path: Path, record: Record) -> None:
    tracker = RunTracker(tmp_path / "run")
    for _ in range(2):
        with pytest.raises(RunLogError, match="no such run directory"):
            tracker.refresh()
    run = record(tmp_path / "run").write(100)
    tracker.refresh()
    shutil.rmtree(run.home)
    for _ in range(2):
        with pytest.raises(RunLogError, match="no such run directory"):
            tracker.refresh()
    assert tracker.all.count.sum() == 100
    record(tmp_path / "run").write(7)
    assert tracker.refresh()
    assert tracker.all.count.sum() == 7


@pytest.mark.slow
def test_memory_stays_bounded(tmp_path: Path, record: Record) -> None:
    """Only the record index grows, which is a fraction of the log's size."""
    run, tracker = record(tmp_path / "run", clusters=2, layers=1).write(500), RunTracker(tmp_path / "run")
    tracker.refresh()
    written = sum(path.stat().st_size for path in run.home.glob("*/metrics.jsonl"))
    tracemalloc.start()
    try:
        for _ in range(20):
            run.write(50)
            tracker.refresh()
        gc.collect()
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    written = sum(path.stat().st_size for path in run.home.glob("*/metrics.jsonl")) - written
    assert tracker.complete == 1500
    assert taken < written / 3
    assert len(tracker.recent) <= 40 + 2 * tracker.width
