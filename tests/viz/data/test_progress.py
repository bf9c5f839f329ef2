"""A run that is followed: the same numbers as read at once, in bounded space, whatever happens to it meanwhile."""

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
from moe_fragment.viz.data.progress import Followed
from moe_fragment.viz.data.throughput import now
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


@pytest.fixture(autouse=True)
def _few_bins(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow few bins, so that runs of hundreds of steps are long ones."""
    monkeypatch.setattr(progress, "MOST", 40)
    monkeypatch.setattr(progress, "_LAG", 400)


def same(one: progress.Progress, other: progress.Progress) -> None:
    """All fields are equal, but for rounding."""
    for name, values in vars(one).items():
        np.testing.assert_allclose(values, vars(other)[name], rtol=1e-12, err_msg=name)


def test_piece_by_piece_is_as_at_once(tmp_path: Path, record: Record) -> None:
    """Bins double their width as the run grows; sums over them stay those of the log."""
    run, followed = record(tmp_path / "run"), Followed(tmp_path / "run")
    assert followed.look()
    assert now(followed) is None
    for steps in (1, 2, 30, 1, 17, 200, 3, 3):
        run.write(steps)
        assert followed.look()
        assert not followed.look()
        assert len(followed.all) <= 40
        assert followed.complete == run.step
        at_once = Followed(run.home)
        at_once.look()
        same(followed.all, at_once.all)
    log = RunLog(run.home)
    assert followed.width == 8
    assert followed.all.count.sum() == run.step == 257
    assert followed.all.of("tokens").sum() == log.steps["tokens"].sum()
    assert followed.all.sent.sum() == log.wan["sent_bytes"].sum()
    at = now(followed)
    assert at is not None
    assert (at.step, at.loss) == (257, pytest.approx(log.summary()["final_loss"]))


def test_a_cluster_that_is_behind_completes_its_steps(tmp_path: Path, record: Record) -> None:
    run = record(tmp_path / "run", clusters=2).write(110)
    late = run.home / "bob" / "metrics.jsonl"
    lines = late.read_bytes().splitlines(keepends=True)
    late.write_bytes(b"".join(lines[:50]))
    followed = Followed(run.home)
    followed.look()
    assert (followed.complete, followed.all.steps[-1]) == (50, 110)
    with late.open("ab") as file:
        file.writelines(lines[50:])
    followed.look()
    assert followed.complete == 110
    assert followed.all.of("recorded").sum(axis=0).tolist() == [110, 110]


def test_steps_that_a_resumed_run_takes_back_are_gone(tmp_path: Path, record: Record) -> None:
    run, followed = record(tmp_path / "run").write(300), Followed(tmp_path / "run")
    followed.look()
    run.resume(100)
    followed.look()
    assert followed.complete == 100
    run.write(10)
    followed.look()
    assert followed.all.count.sum() == followed.complete == 110
    assert followed.all.of("tokens").sum() == RunLog(run.home).steps["tokens"].sum()


def test_clusters_whose_logs_appear_later_are_read_from_their_beginning(
    tmp_path: Path, record: Record
) -> None:
    run = record(tmp_path / "run", clusters=2).write(100)
    (run.home / "bob").rename(tmp_path / "bob")
    followed = Followed(run.home)
    followed.look()
    assert followed.all.of("recorded").sum(axis=0).tolist() == [100, 0]
    (tmp_path / "bob").rename(run.home / "bob")
    assert followed.look()
    assert followed.all.of("recorded").sum(axis=0).tolist() == [100, 100]


def test_a_run_that_is_taken_away_stays_in_sight_and_comes_back(tmp_path: Path, record: Record) -> None:
    followed = Followed(tmp_path / "run")
    for _ in range(2):
        with pytest.raises(RunLogError, match="no such run directory"):
            followed.look()
    run = record(tmp_path / "run").write(100)
    followed.look()
    shutil.rmtree(run.home)
    for _ in range(2):
        with pytest.raises(RunLogError, match="no such run directory"):
            followed.look()
    assert followed.all.count.sum() == 100
    record(tmp_path / "run").write(7)
    assert followed.look()
    assert followed.all.count.sum() == 7


def test_following_for_long_takes_no_more_memory(tmp_path: Path, record: Record) -> None:
    """A fraction of what was written: where each record is."""
    run, followed = record(tmp_path / "run", clusters=2, layers=1).write(500), Followed(tmp_path / "run")
    followed.look()
    written = sum(path.stat().st_size for path in run.home.glob("*/metrics.jsonl"))
    tracemalloc.start()
    try:
        for _ in range(20):
            run.write(50)
            followed.look()
        gc.collect()
        taken, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    written = sum(path.stat().st_size for path in run.home.glob("*/metrics.jsonl")) - written
    assert followed.complete == 1500
    assert taken < written / 3
    assert len(followed.recent) <= 40 + 2 * followed.width
