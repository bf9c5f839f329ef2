"""Tests for reading the log of a run with a cluster outage.

Oslo fails after logging step 4, which its peers retry without it. It rejoins after step 6 with experts from step 2.
"""

from __future__ import annotations

import io
import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from moe_fragment.diagnosis import diagnose
from moe_fragment.observe import STEP_DISCARDED, RunLog, print_report, report, tables
from moe_fragment.observe.curves import loss_curve, outer_steps
from moe_fragment.observe.follow import Follower
from tests.observe.test_run_log import CLUSTERS, open_writer, write_step

LOST = "oslo"


def write_until_loss(run: Path) -> None:
    """Write steps 1 to 3 on all clusters, and step 4 on oslo only."""
    for cluster in CLUSTERS:
        with open_writer(run, cluster) as writer:
            for step in range(1, 5 if cluster == LOST else 4):
                write_step(writer, step, step_s=1.0, trunk_distance=0.5)


def write_without(run: Path, *steps: int, absent: tuple[str, ...] = (LOST,)) -> None:
    """Write steps without the absent clusters, with all counts set to 2."""
    for cluster in CLUSTERS:
        if cluster not in absent:
            with open_writer(run, cluster, resume_step=steps[0] - 1) as writer:
                for step in steps:
                    write_step(writer, step, 2, absent, step_s=1.0, trunk_distance=0.5)


def write_return(run: Path) -> None:
    """Write oslo's rejoin and steps 7 and 8 on all clusters, with all counts set to 3."""
    with open_writer(run, LOST, resume_step=6) as writer:
        writer.event("healed", "took step 6 from cluster pune", step=6, experts_step=2)
    for cluster in CLUSTERS:
        with open_writer(run, cluster, resume_step=6) as writer:
            for step in (7, 8):
                write_step(writer, step, 3, step_s=1.0)


@pytest.fixture
def run(tmp_path: Path) -> Path:
    """Write a run with the failure, the outage and the rejoin."""
    write_until_loss(tmp_path)
    write_without(tmp_path, 4, 5, 6)
    write_return(tmp_path)
    return tmp_path


def test_absent_field_is_written_only_during_an_outage(run: Path) -> None:
    rows = [json.loads(line) for line in (run / "pune" / "metrics.jsonl").read_text().splitlines()]
    output = {row["step"]: row["absent"] for row in rows if "absent" in row}
    assert output == {step: [LOST] for step in (4, 5, 6)}
    with (
        open_writer(run, resume_step=8) as writer,
        pytest.raises(KeyError, match="absent: 'berlin' is not a peer"),
    ):
        write_step(writer, 9, absent=("berlin",))


def test_peer_reports_override_the_absent_clusters_own_row(run: Path) -> None:
    log = RunLog(run)
    assert log.absent.values.tolist() == [[step, LOST] for step in (4, 5, 6)]
    assert "absent" not in log.steps
    assert log.steps.groupby("step").size().tolist() == [3, 3, 3, 2, 2, 2, 3, 3]
    assert log.traffic(layer=0)[:, CLUSTERS.index(LOST), 0].tolist() == [1, 1, 1, 0, 0, 0, 3, 3]
    assert log.wan[log.wan["cluster"] == LOST]["step"].unique().tolist() == [1, 2, 3, 7, 8]
    assert log.last_complete_step == 8


def test_step_is_complete_once_all_participants_have_logged_it(tmp_path: Path) -> None:
    """This also holds for incremental readers and after `forget`."""
    write_until_loss(tmp_path)
    log, follower = RunLog(tmp_path), Follower(tmp_path, CLUSTERS, since=0.0)

    def newest() -> tuple[int, dict[str, int]]:
        log.refresh()
        status = follower.latest_status()
        assert status is not None
        assert status.step == log.last_complete_step
        return status.step, status.missing

    assert newest() == (3, {})
    write_without(tmp_path, 4, 5)
    assert newest() == (5, {LOST: 4})
    log.forget(5)
    assert log.absent.values.tolist() == [[5, LOST]]
    write_without(tmp_path, 6)
    assert newest() == (6, {LOST: 4})
    with open_writer(tmp_path, "pune", resume_step=6) as writer:
        write_step(writer, 7, 3)
    assert newest() == (6, {LOST: 4}), "berlin has not written the seventh, and oslo is to be there"
    write_return(tmp_path)
    assert newest() == (8, {})


def test_latest_status_excludes_absent_clusters(tmp_path: Path) -> None:
    write_until_loss(tmp_path)
    write_without(tmp_path, 4)
    status = Follower(tmp_path, CLUSTERS, since=0.0).latest_status()
    assert status is not None
    assert (status.loss, status.tokens_per_s, status.wan_bytes) == (2.0, 20.0, 8)


def test_follower_does_not_wait_for_lost_clusters(tmp_path: Path) -> None:
    """With local steps, peers do not log the absence until their next outer step."""
    for cluster in CLUSTERS:
        with open_writer(tmp_path, cluster) as writer:
            for step in range(1, 3 if cluster == LOST else 7):
                write_step(writer, step)
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    status, known = follower.latest_status(), follower.latest_status(lost=[LOST])
    assert status is not None
    assert known is not None
    assert (status.step, status.missing) == (2, {})
    assert (known.step, known.missing) == (6, {LOST: 3})


def test_evaluations_are_reported_once(tmp_path: Path) -> None:
    """This holds even when the first cluster is absent."""
    follower = Follower(tmp_path, CLUSTERS, since=0.0)
    for present, step in ((CLUSTERS, 1), (CLUSTERS[1:], 2), (CLUSTERS, 3)):
        for cluster in present:
            with open_writer(tmp_path, cluster, resume_step=step - 1) as writer:
                writer.evaluation(step, 2.5, 10)
    messages = [line for line in follower.new_messages() if "evaluation" in line]
    assert sorted(messages) == [f"step {step}: evaluation loss 2.5000 on 10 tokens" for step in (1, 2, 3)]


def test_summary_excludes_absent_clusters(run: Path) -> None:
    summary = report(run)
    assert summary["absences"] == [
        {"cluster": LOST, "first_step": 4, "last_step": 6, "back": True, "experts_step": 2}
    ]
    assert (summary["steps"], summary["tokens"], summary["final_loss"]) == (8, 10 * (5 * 3 + 3 * 2), 3.0)
    assert summary["per_cluster"][LOST]["tokens"] == 50
    assert summary["wan_bytes"]["dispatch"] == 2 * (3 * 3 * 1 + 3 * 2 * 2 + 2 * 3 * 3)
    assert json.loads(json.dumps(summary, allow_nan=False)) == summary


def test_discarded_steps_are_counted_once_per_outage(run: Path) -> None:
    """A different set of clusters witnesses each outage."""
    write_without(run, 9, 10, absent=("pune",))
    for cluster, step in (("berlin", 3), ("pune", 3), ("berlin", 8), (LOST, 8)):
        with open_writer(run, cluster, resume_step=10) as writer:
            writer.event(STEP_DISCARDED, f"step {step + 1} failed and is tried again", step=step)
    summary = report(run)
    assert summary["discarded_steps"] == 2
    assert [(one["cluster"], one["first_step"], one["back"]) for one in summary["absences"]] == [
        (LOST, 4, True),
        ("pune", 9, False),
    ]


def test_outage_noticed_at_an_outer_step_is_backdated(tmp_path: Path) -> None:
    """The peers notice at step 7, and oslo later restores its experts from their replicas."""
    write_until_loss(tmp_path)
    for cluster in ("berlin", "pune"):
        with open_writer(tmp_path, cluster, resume_step=3) as writer:
            for step in range(4, 9):
                write_step(writer, step, 1, (LOST,) if step > 6 else ())
            write_step(writer, 9)
    with open_writer(tmp_path, LOST, resume_step=8) as writer:
        writer.event("healed", "took step 8 from cluster pune", step=8)
        write_step(writer, 9)
    summary = report(tmp_path)
    assert tables.absences(summary).rows == ((LOST, "5", "8", "up to date"),)
    (finding,) = [finding for finding in diagnose(tmp_path).findings if finding.cause == "lost_cluster"]
    assert (finding.first_step, finding.last_step) == (5, 8)


@pytest.mark.parametrize(
    ("outer", "metrics", "first_step"),
    [
        ((6, 9), {"trunk_cosine": 0.5}, 10),
        ((6,), {"trunk_cosine": 0.5}, 5),
        ((6, 9), {"trunk_cosine": 0.0}, 5),
    ],
    ids=["lost disk", "overlapped", "asynchronous"],
)
def test_outage_is_not_backdated_past_shared_outer_steps(
    tmp_path: Path, outer: tuple[int, ...], metrics: dict[str, float], first_step: int
) -> None:
    """Oslo's log ends at step 4, and its peers first train without it in step 13."""
    write_until_loss(tmp_path)
    for cluster in ("berlin", "pune"):
        with open_writer(tmp_path, cluster, resume_step=3) as writer:
            for step in range(4, 13):
                write_step(writer, step, **({"trunk_distance": 0.5} | metrics if step in outer else {}))
    write_without(tmp_path, 13)
    assert [absence["first_step"] for absence in report(tmp_path)["absences"]] == [first_step]


def test_report_lists_outages(run: Path) -> None:
    write_without(run, 9, absent=("pune",))
    console = Console(file=io.StringIO(), width=100)
    print_report(report(run), console)
    output: Any = console.file
    rows = [
        [cell.strip() for cell in line.strip("│").split("│")]
        for line in output.getvalue().partition("Cluster outages")[2].splitlines()
        if line.startswith("│")
    ]
    assert rows[:2] == [[LOST, "4", "6", "4 steps old"], ["pune", "9", "9", "has not rejoined"]]


def test_curves_continue_when_the_first_cluster_is_absent(tmp_path: Path) -> None:
    write_until_loss(tmp_path)
    write_without(tmp_path, 4, 5, absent=("berlin",))
    log = RunLog(tmp_path)
    assert outer_steps(log)["step"].tolist() == [1, 2, 3, 4, 5]
    assert log.summary()["merges"] == 5
    with open_writer(tmp_path, LOST, resume_step=5) as writer:
        writer.evaluation(5, 1.5, 10)
    log.refresh()
    np.testing.assert_array_equal(loss_curve(log)["seconds"], [5.0])


def test_reports_by_an_absent_cluster_are_ignored(tmp_path: Path) -> None:
    """Berlin logs step 4 without oslo and then fails, so pune retries the step alone."""
    write_until_loss(tmp_path)
    with open_writer(tmp_path, "berlin", resume_step=3) as writer:
        write_step(writer, 4, 2, (LOST,))
    write_without(tmp_path, 4, absent=("berlin", LOST))
    log = RunLog(tmp_path)
    assert log.steps.query("step == 4")["cluster"].tolist() == ["pune"]
    assert log.absent["cluster"].tolist() == ["berlin", LOST]
    assert log.last_complete_step == 4


def test_rollback_removes_absences(run: Path) -> None:
    log = RunLog(run)
    assert len(log.absent) == 3
    for cluster in CLUSTERS:
        with open_writer(run, cluster, resume_step=4) as writer:
            write_step(writer, 5)
    log.refresh()
    assert log.absent.values.tolist() == [[4, LOST]]
    assert log.last_complete_step == 5


def test_outage_is_dated_although_logs_were_lost_with_disks(tmp_path: Path) -> None:
    """Oslo's log lacks steps 2 and 3, which it trained. No log has steps 5 and 6."""
    for cluster in CLUSTERS:
        with open_writer(tmp_path, cluster) as writer:
            write_step(writer, 1)
            if cluster != LOST:
                write_step(writer, 2)
                write_step(writer, 3)
                writer.event(STEP_DISCARDED, "step 4 failed and is retried", step=3)
    write_without(tmp_path, 4)
    write_return(tmp_path)
    summary = report(tmp_path)
    assert tables.absences(summary).rows == ((LOST, "4", "6", "4 steps old"),)
    assert ("steps", "8 (6 in the logs)") in tables.overview(summary).rows
