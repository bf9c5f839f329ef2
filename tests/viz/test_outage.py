"""Tests for how views display and follow a run with a cluster outage."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from moe_fragment.observe import RunLog
from moe_fragment.viz import CompareView, LiveView, TrafficView, write_page
from moe_fragment.viz.data.progress import RunTracker
from moe_fragment.viz.data.throughput import current_status
from moe_fragment.viz.data.traffic import TrafficAccumulator, history
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


@pytest.fixture
def run(tmp_path: Path, record: Record) -> Recorded:
    """Bob misses steps 31 to 60 of 90."""
    recorded = record(tmp_path / "run").write(30)
    recorded.write(30, without=("bob",))
    recorded.rejoin("bob", experts_step=24)
    return recorded.write(30)


@pytest.mark.slow
def test_smoothing_does_not_fill_an_outage(run: Recorded) -> None:
    view = LiveView(run.home)
    view.stop()
    for smooth in (1, 10):
        view.set(smooth=smooth)
        loss = view.panels["loss"]
        ada, bob, _ = loss.lines  # type: ignore[union-attr]
        assert np.isfinite(ada.y).all()
        assert ada.x[np.isnan(bob.y)].tolist() == list(range(31, 61))
    assert view.picture().startswith(b"\x89PNG")
    view.close()


def test_outage_is_shaded(run: Recorded, tmp_path: Path, record: Record) -> None:
    """The range starts at the last step before the outage, regardless of smoothing."""
    view = LiveView(run.home)
    view.stop()
    for smooth in (1, 10):
        view.set(smooth=smooth)
        for panel in ("loss", "speed"):
            chart: Any = view.panels[panel]
            assert [(span.start, span.end, span.label) for span in chart.spans] == [(30, 60, "bob")]
            assert chart.caption.endswith(" Shaded: without bob.")
    (ground,) = (shape for shape in spec(view.panels["loss"])["layout"]["shapes"] if shape["type"] == "rect")
    assert (ground["x0"], ground["x1"]) == (30, 60)
    assert ground["fillcolor"].startswith(palette.cluster(1))
    view.close()
    whole = LiveView(record(tmp_path / "whole").write(30).home)
    assert not whole.panels["loss"].spans  # type: ignore[union-attr]
    whole.close()


def test_tracking_continues_during_an_outage(tmp_path: Path, record: Record) -> None:
    recorded, tracker = record(tmp_path / "run").write(30), RunTracker(tmp_path / "run")
    tracker.refresh()
    for _ in range(3):
        recorded.write(10, without=("bob",))
        tracker.refresh()
        status = current_status(tracker)
        assert status is not None
        assert (status.step, status.without) == (recorded.step, " without bob")
    recorded.writers[0].event("note", "nothing but this is new")
    tracker.refresh()
    assert tracker.complete == 60
    recorded.rejoin("bob", experts_step=24)
    recorded.write(5)
    tracker.refresh()
    status = current_status(tracker)
    assert status is not None
    assert (status.step, status.without) == (65, "")
    assert tracker.all.metric("recorded").sum(axis=0).tolist() == [65, 35, 65]
    assert tracker.all.metric("absent").sum(axis=0).tolist() == [0, 30, 0]


def test_traffic_is_not_reread_during_an_outage(tmp_path: Path, record: Record) -> None:
    recorded = record(tmp_path / "run", layers=1).write(10)
    log = RunLog(recorded.home)
    accumulator = TrafficAccumulator(log, max_bins=20)
    recorded.write(9, without=("bob",))
    log.refresh()
    accumulator.read(log)
    assert accumulator.since == 19
    np.testing.assert_allclose(accumulator.history.bytes, history(RunLog(recorded.home), max_bins=20).bytes)
    assert accumulator.history.missing.sum(axis=0).tolist() == [0, 9, 0]


@pytest.mark.slow
def test_views_and_report_show_the_outage(run: Recorded, tmp_path: Path) -> None:
    traffic, compare = TrafficView(run.home), CompareView([run.home])
    for step in (30, 45, 90):
        traffic.set(step=step)
        assert traffic.picture().startswith(b"\x89PNG")
    traffic.set(step=45)
    matrix: Any = traffic.panels["matrix"]
    assert np.isnan(matrix.values).tolist() == [[False, True, False], [True] * 3, [False, True, False]]
    assert not matrix.caption.startswith("nan")
    for line in traffic.panels["links"].lines:  # type: ignore[union-attr]
        assert np.isnan(line.y).sum() == (30 if "bob" in line.label else 0)
    assert compare.picture().startswith(b"\x89PNG")
    traffic.close()
    compare.close()
    content = write_page(run.home, tmp_path / "page.html").read_text(encoding="utf-8")
    assert "Cluster outages" in content
    assert "36 steps old" in content
