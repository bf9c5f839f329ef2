"""Tests that incremental traffic accumulation matches a full read and uses bounded memory."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from moe_fragment.observe import RunLog
from moe_fragment.viz import Run, TrafficView
from moe_fragment.viz.data.traffic import TrafficAccumulator, history
from moe_fragment.viz.views import traffic
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


def test_incremental_read_matches_a_full_read(tmp_path: Path, record: Record) -> None:
    """The bin width doubles four times, and old rows are released."""
    run = record(tmp_path / "run", layers=1).write(7)
    log = RunLog(run.home)
    accumulator = TrafficAccumulator(log, max_bins=20)
    for steps in (1, 20, 3, 100, 40, 29):
        run.write(steps)
        assert log.refresh()
        accumulator.read(log)
        log.forget(accumulator.since + 1)
        whole = history(RunLog(run.home), max_bins=20)
        np.testing.assert_array_equal(accumulator.history.steps, whole.steps)
        np.testing.assert_allclose(accumulator.history.remote, whole.remote)
        np.testing.assert_allclose(accumulator.history.bytes, whole.bytes)
    assert whole.steps.tolist() == [16 * n for n in range(1, 13)] + [200]
    every = history(RunLog(run.home))
    np.testing.assert_allclose(whole.bytes[0], every.bytes[:16].mean(axis=0))
    np.testing.assert_allclose(whole.remote[0], every.remote[:16].mean(), rtol=1e-3)


def test_lagging_cluster_is_counted_when_it_catches_up(tmp_path: Path, record: Record) -> None:
    run = record(tmp_path / "run", clusters=2, layers=1).write(30)
    metrics = run.home / "bob" / "metrics.jsonl"
    lines = metrics.read_text().splitlines(keepends=True)
    metrics.write_text("".join(lines[:10]))
    log = RunLog(run.home)
    accumulator = TrafficAccumulator(log, max_bins=10)
    assert accumulator.history.bytes[-1, 1, 0] == 0
    with metrics.open("a") as file:
        file.writelines(lines[10:])
    log.refresh()
    accumulator.read(log)
    np.testing.assert_allclose(accumulator.history.bytes, history(RunLog(run.home), max_bins=10).bytes)


def test_following_keeps_a_bounded_history(
    tmp_path: Path, record: Record, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(traffic, "_HISTORY_STEPS", 50)
    run = record(tmp_path / "run", clusters=2, layers=1).write(40)
    mine = Run(run.home)
    view = TrafficView(mine)
    view.set(step=3)
    for _ in range(12):
        run.write(20)
        view.refresh()
        assert len(view.run.log.steps) <= 2 * (2 * 50 + 20)
    assert view.panels["remote"].lines[0].x.tolist() == list(range(1, 281))
    assert len(mine.log.step_numbers) == 280, "the caller's run keeps all steps"
    assert view.state["step"] == view.run.log.step_numbers[0] > 150
    view.set(step=280)
    new = TrafficView(run.home)
    np.testing.assert_allclose(view.panels["matrix"].values, new.panels["matrix"].values)


def test_resume_drops_rolled_back_steps(tmp_path: Path, record: Record) -> None:
    run = record(tmp_path / "run", clusters=2, layers=1).write(30)
    view = TrafficView(run.home)
    run.resume(10)
    run.write(5)
    view.refresh()
    assert view.panels["remote"].lines[0].x.tolist() == list(range(1, 16))
    assert view.state["step"] == 15
