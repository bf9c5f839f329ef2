"""`status`, the report and the step time chart show the parts of a step, also for logs that have no phases."""

import json

import pytest

from moe_fragment.observe import RunLog, tables
from moe_fragment.status import fleet_status, render_status
from moe_fragment.status.report import summary_with_health
from moe_fragment.status.sources import DirectorySource
from moe_fragment.viz.data.progress import read_progress
from moe_fragment.viz.figures.progress import step_times
from tests.status.test_health import STEP_S, STEPS, change_metrics, record, recorded, run  # noqa: F401 (fixtures)

TIMES = {"step_s": 30.0, "compute_s": 24.0, "local_wait_s": 0.0, "wan_wait_s": 6.0}
PHASES = {"data_s": 0.03, "forward_s": 7.5, "backward_s": 12.0, "optimizer_s": 3.0}


def chart_parts(run):  # noqa: F811
    chart = step_times(read_progress(RunLog(run)), ["ada", "bob"], [0], emulated=False)
    assert chart.caption.endswith("20% waiting for other clusters.")
    return {label: seconds[0] for label, seconds, _ in chart.parts}


def test_parts_are_listed_by_size(run):  # noqa: F811
    change_metrics(run, lambda row: TIMES | PHASES)
    lines = [
        f"ada: 30 s, and {STEP_S - 30:.0f} s between steps",
        "  backward 40 %, forward 25 %, WAN wait 20 %, optimizer 10 %",
        "  other 5 %",
    ]
    shown = render_status(fleet_status(run))
    assert all(line in shown for line in lines), shown
    reported = [text for _, text in tables.health(summary_with_health(RunLog(run))).rows]
    assert set(lines) <= set(reported)
    expected = {"data": 0.03, "forward": 7.5, "backward": 12, "optimizer": 3, "local wait": 0, "WAN wait": 6}
    assert chart_parts(run) == pytest.approx({**expected, "other": 1.47})


def test_log_without_phases_shows_compute(run):  # noqa: F811
    change_metrics(run, lambda row: TIMES)
    assert "  compute 80 %, WAN wait 20 %\n" in render_status(fleet_status(run))


def test_log_that_gains_phases_counts_each_step_once(run):  # noqa: F811
    change_metrics(run, lambda row: TIMES | (PHASES if row["step"] > STEPS / 2 else {}))
    parts = chart_parts(run)
    assert (parts["compute"], parts["backward"]) == pytest.approx((12.0, 6.0))
    assert sum(parts.values()) == pytest.approx(30.0)
    assert sum(fleet_status(run)["step_time"]["ada"]["parts"].values()) == pytest.approx(30.0)


def test_compilation_in_the_first_steps_is_left_out(run):  # noqa: F811
    change_metrics(run, lambda row: TIMES | PHASES | ({"step_s": 900.0} if row["step"] <= 3 else {}))
    times = fleet_status(run)["step_time"]["ada"]
    assert (times["steps"], times["step_s"]) == (STEPS - 3, 30.0)


def add_event(run, cluster, kind, step, **fields):  # noqa: F811
    event = {"time": 1.7e9 + STEP_S * step, "step": step, "kind": kind, "message": "", "fields": fields}
    with (run / cluster / "events.jsonl").open("a") as file:
        file.write(json.dumps(event) + "\n")


@pytest.mark.parametrize(
    ("kind", "step", "fields"), [("compiling", 20, {}), ("traced", 22, {"first_step": 21})]
)
def test_steps_that_another_cluster_has_slowed_are_left_out(run, kind, step, fields):  # noqa: F811
    def pause(row):
        waited = {"step_s": 930.0, "wan_wait_s": 906.0} if 21 <= row["step"] <= 23 else {}
        return TIMES | waited | {"time": row["time"] + 900 * min(3, max(0, row["step"] - 20))}

    expected = fleet_status(run)
    change_metrics(run, pause)
    add_event(run, "bob", kind, step, **fields)
    status = fleet_status(run)
    times = status["step_time"]["ada"]
    assert (times["steps"], times["step_s"], times["parts"]["wan_wait_s"]) == (STEPS - 6, 30.0, 6.0)
    assert status["time_left_s"] == pytest.approx(expected["time_left_s"])
    assert status["tokens_per_s"] == pytest.approx(expected["tokens_per_s"])


def test_status_names_the_clusters_that_are_compiling(run, monkeypatch):  # noqa: F811
    add_event(run, "ada", "compiling", STEPS - 3)
    add_event(run, "bob", "compiling", STEPS - 2)
    assert fleet_status(run)["compiling"] == []  # The run has stopped.
    monkeypatch.setattr(DirectorySource, "state", lambda *_: "training")
    assert "on bob; this can take minutes" in render_status(fleet_status(run))


@pytest.mark.parametrize("value", [None, "slow", -1.0, 1e300, float("nan")])
def test_damaged_time_counts_as_other(run, value):  # noqa: F811
    change_metrics(run, lambda row: TIMES | PHASES | {"forward_s": value})
    assert "backward 40 %, other 30 %" in render_status(fleet_status(run))
