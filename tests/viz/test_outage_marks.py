"""Tests that charts over steps mark the outages that the report lists."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path
from unittest.mock import Mock

import pytest

from moe_fragment.observe.summary import summarise
from moe_fragment.viz import CompareView, CompressionView, DiagnosisView, LiveView, Run, TrafficView
from moe_fragment.viz.charts import Axis, Chart, Line, Lines, floats
from moe_fragment.viz.data import outages
from moe_fragment.viz.data.progress import RunTracker
from moe_fragment.viz.data.sweep import read_sweep
from moe_fragment.viz.figures.outages import mark_outages, outage_spans
from moe_fragment.viz.html_report import figures as report
from moe_fragment.viz.render import palette
from moe_fragment.viz.render.interactive import spec
from moe_fragment.viz.render.span_labels import span_labels
from moe_fragment.viz.render.static import svg
from tests.viz.recorded import Recorded

Record = Callable[..., Recorded]


def marked(charts: Iterable[Chart]) -> list[list[tuple[float, float, str]]]:
    curves = [chart for chart in charts if isinstance(chart, Lines)]
    return [[(span.start, span.end, span.text) for span in chart.spans if span.text] for chart in curves]


def chart_with(*ranges: tuple[str, int, int], since: int = 0) -> Lines:
    names = [name for name, _, _ in ranges]
    absences = [{"cluster": name, "first_step": first, "last_step": last} for name, first, last in ranges]
    lines = tuple(
        Line(label=name, x=floats([1, 100]), y=floats([1, 2]), colour=palette.INK) for name in names
    )
    chart = Lines(title="", x=Axis(label="step"), y=Axis(label=""), lines=lines)
    return mark_outages(chart, outage_spans(absences, names, since))


def test_every_chart_over_steps_marks_the_reported_outage(tmp_path: Path, record: Record) -> None:
    """Bob's log ends at step 9, but ada only notices in step 13."""
    recorded = record(tmp_path / "run", clusters=2, layers=1).write(12)
    metrics = recorded.home / "bob" / "metrics.jsonl"
    metrics.write_text("".join(metrics.read_text().splitlines(keepends=True)[:9]))
    live = LiveView(recorded.home)
    live.stop()
    traffic = TrafficView(recorded.home)
    recorded.write(4, without=("bob",))
    run = Run(recorded.home)
    (absence,) = summarise(run.log)["absences"]
    assert (absence["first_step"], absence["last_step"]) == (10, 16)
    expected = [(9, 16, "without bob")]
    for view, count in ((live, 3), (traffic, 2), (DiagnosisView(run), 2)):
        view.refresh()
        assert marked(view.panels.values()) == [expected] * count
        view.close()
    figures = [*report.progress(run).values(), *report.routing(run), *report.outer_steps(run)]
    assert marked(figure.chart for figure in figures) == [expected] * 7


def test_comparison_names_the_run_of_an_outage(tmp_path: Path, record: Record) -> None:
    recorded = record(tmp_path / "run", clusters=2, layers=1).write(2).write(3, without=("bob",))
    view = CompareView([recorded.home])
    (name,) = view.state["runs"]
    assert marked(view.panels.values()) == [[(2, 5, f"{name} without bob")]]
    view.set(x="tokens")
    assert marked(view.panels.values()) == [[]]
    view.close()


def test_compression_view_marks_the_outage_of_an_added_run(tmp_path: Path, record: Record) -> None:
    recorded = record(tmp_path / "run", clusters=2, layers=1).write(12).write(8, without=("bob",))
    sweep = Path(__file__).parents[2] / "notebooks" / "recorded" / "compression"
    view = CompressionView(sweep, [recorded.home, next(iter(read_sweep(sweep)))])
    expected = [(12, 20, "run without bob")]
    assert marked(view.panels.values()).count(expected) == 2, "the compression error and the trunk distance"
    assert marked([view.panels["loss"]]) == [[]]
    view.set(x="step")
    assert marked([view.panels["loss"]]) == [expected]
    view.close()


def test_following_rereads_the_run_once_per_outage(
    tmp_path: Path, record: Record, monkeypatch: pytest.MonkeyPatch
) -> None:
    reopen = Mock(wraps=Run)
    monkeypatch.setattr(outages, "Run", reopen)
    recorded = record(tmp_path / "run", clusters=2, layers=1)
    tracker = RunTracker(recorded.home)
    for without in ((), ("bob",), ("bob",), (), ("bob",)):
        recorded.write(2, without=without)
        tracker.refresh()
    assert [(one["first_step"], one["last_step"]) for one in tracker.absences] == [(3, 6), (9, 10)]
    assert reopen.call_count == 2
    recorded.resume(2)
    tracker.refresh()
    assert not tracker.absences


def test_outages_are_clipped_to_the_steps_shown() -> None:
    assert marked([chart_with(("ada", 5, 9), ("bob", 40, 60), since=51)]) == [[(50, 60, "without bob")]]


def test_labels_avoid_each_other_and_the_right_edge() -> None:
    chart = chart_with(("ada", 11, 12), ("bob", 11, 20), ("ada", 15, 16), ("cyd", 99, 100))
    placed = [(label.span.label, label.x, label.side, label.row) for label in span_labels(chart, 60)]
    assert placed == [("ada", 10, "left", 0), ("bob", 10, "left", 1), ("cyd", 100, "right", 0)]


def test_cluster_names_stay_text() -> None:
    chart = chart_with((r"<b>$\frac{$", 11, 20), ("bob", 71, 80))
    escaped = r"&lt;b&gt;$\frac{$"
    figure = spec(chart)
    assert figure["layout"]["annotations"][0]["text"] == f"without {escaped}"
    assert figure["data"][0]["name"] == escaped
    assert f">without {escaped}</text>" in svg(chart)
