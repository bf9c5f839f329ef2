"""A run that went on without a cluster for a while: a gap in what is drawn of it, and no end to what is followed."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from moe_fragment.observe import RunLog
from moe_fragment.viz import CompareView, LiveView, TrafficView, write_page
from moe_fragment.viz.data.progress import Followed
from moe_fragment.viz.data.throughput import now
from moe_fragment.viz.data.traffic import Crossed, history
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


@pytest.fixture
def run(tmp_path: Path, record: Record) -> Recorded:
    """Bob misses steps 31 to 60 of 90."""
    recorded = record(tmp_path / "run").write(30)
    recorded.write(30, without=("bob",))
    recorded.come_back("bob", experts_step=24)
    return recorded.write(30)


def test_a_gap_is_a_gap(run: Recorded) -> None:
    """However smooth the curve is: no mean reaches into it."""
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


def test_the_time_without_it_is_shaded(run: Recorded, tmp_path: Path, record: Record) -> None:
    """From the last step before it was lost to the last one without it, however smooth the curves are."""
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


def test_following_goes_on_without_it(tmp_path: Path, record: Record) -> None:
    recorded, followed = record(tmp_path / "run").write(30), Followed(tmp_path / "run")
    followed.look()
    for _ in range(3):
        recorded.write(10, without=("bob",))
        followed.look()
        at = now(followed)
        assert at is not None
        assert (at.step, at.without) == (recorded.step, " without bob")
    recorded.writers[0].event("note", "nothing but this is new")
    followed.look()
    assert followed.complete == 60
    recorded.come_back("bob", experts_step=24)
    recorded.write(5)
    followed.look()
    at = now(followed)
    assert at is not None
    assert (at.step, at.without) == (65, "")
    assert followed.all.of("recorded").sum(axis=0).tolist() == [65, 35, 65]
    assert followed.all.of("absent").sum(axis=0).tolist() == [0, 30, 0]


def test_bytes_are_read_once(tmp_path: Path, record: Record) -> None:
    """Nobody waits for steps that will never come."""
    recorded = record(tmp_path / "run", layers=1).write(10)
    log = RunLog(recorded.home)
    crossed = Crossed(log, most=20)
    recorded.write(9, without=("bob",))
    log.refresh()
    crossed.read(log)
    assert crossed.since == 19
    np.testing.assert_allclose(crossed.history.bytes, history(RunLog(recorded.home), most=20).bytes)
    assert crossed.history.missing.sum(axis=0).tolist() == [0, 9, 0]


def test_every_view_and_the_page_show_it(run: Recorded, tmp_path: Path) -> None:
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
    said = write_page(run.home, tmp_path / "page.html").read_text(encoding="utf-8")
    assert "Clusters that were missing" in said
    assert "36 steps old" in said
