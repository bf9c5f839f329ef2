"""`moe-fragment status` on run directories and on remote storage."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from moe_fragment.coordination import SECRET
from moe_fragment.observe import RunLog
from moe_fragment.observe.follow import Follower
from moe_fragment.observe.layout import WAITING
from moe_fragment.run_directory import RunLock, final_path
from moe_fragment.status import fleet_status, render_status
from moe_fragment.viz.data.progress import read_progress
from tests.patience import scale_timeout
from tests.remote_storage.disks import (
    CLUSTERS,
    PASSWORD,
    WEIGHTS,
    finish,
    log_step,
    open_writer,
    poll_until,
    save,
    stored_steps,
    uploader_for,
)
from tests.test_cli import main

START = 1.7e9


class Clock:
    """Replaces `time.time`."""

    def __init__(self) -> None:
        self.now = START

    def __call__(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(time, "time", clock := Clock())
    return clock


def train(run: Path, clock: Clock, steps: range, names: Sequence[str] = CLUSTERS, **fields: Any) -> None:
    """Log steps of 2 s. Cluster ada has 300 tokens and a loss of 1, and bob 100 tokens and a loss of 3."""
    absent = [name for name in CLUSTERS if name not in names]
    scalars = {"ada": {"tokens": 300, "loss": 1.0}, "bob": {"tokens": 100, "loss": 3.0}}
    with contextlib.ExitStack() as stack:
        resumed = steps.start - 1 or None
        writers = [
            stack.enter_context(contextlib.closing(open_writer(run / name, resumed))) for name in names
        ]
        for step in steps:
            clock.now += 2
            for name, writer in zip(names, writers, strict=True):
                log_step(writer, step, absent, **{**scalars[name], **fields})
    for name in names:
        (run / name / "recipe.yaml").write_text("train: {steps: 100}")


def save_at(directory: Path, step: int, clock: Clock, **fields: Any) -> None:
    save(directory, step, CLUSTERS, **fields)
    os.utime(final_path(directory, step) / "manifest.json", (clock.now, clock.now))


@pytest.fixture
def run(tmp_path: Path, clock: Clock) -> Path:
    """A stopped run with ten steps. Both clusters saved step 5, and only ada saved step 10."""
    run = tmp_path / "demo"
    train(run, clock, range(1, 6))
    for name in CLUSTERS:
        save_at(run / name, 5, clock)
        RunLock(run / name).release()
    train(run, clock, range(6, 11))
    save_at(run / "ada", 10, clock)
    clock.now += 1
    return run


@contextlib.contextmanager
def running(run: Path, *names: str) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for name in names:
            stack.callback(RunLock(run / name).release)
        yield


def states(status: dict[str, Any]) -> list[str]:
    return [status["state"], *(cluster["state"] for cluster in status["clusters"])]


def test_training_run(run: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    with running(run, *CLUSTERS):
        text, as_json = (
            main(["status", str(run), *flag], monkeypatch, capsys)[1] for flag in ([], ["--json"])
        )
    assert text.splitlines() == [
        "demo: training",
        "  step             10 of 100 (10 %)",
        "  loss             1.5000",
        "  throughput       200 tokens/s",
        "  time left        about 3 min",
        "  safe checkpoint  step 5, saved 11 s ago",
        "  restorable       10 (bob's experts are from step 5)",
        "                   5",
        "",
        "  cluster  state     step  last step    loss  tokens/s  checkpoint",
        "  ada      training    10    1 s ago  1.0000       150          10",
        "  bob      training    10    1 s ago  3.0000        50           5",
    ]
    status = json.loads(as_json)
    assert [status[key] for key in ("step", "loss", "tokens_per_s", "time_left_s")] == [10, 1.5, 200, 180]
    assert status["checkpoint"] == {"step": 5, "age_s": 11, "unconfirmed": []}
    assert [cluster["present"] for cluster in status["clusters"]] == [True, True]


def test_killed_run_is_stopped_at_once(run: Path) -> None:
    assert states(fleet_status(run)) == ["stopped"] * 3


def test_absent_cluster(run: Path, clock: Clock) -> None:
    train(run, clock, range(11, 21), ["ada"])
    save_at(run / "ada", 20, clock, absent=["bob"])
    with running(run, "ada"):
        status = fleet_status(run)
        with contextlib.closing(open_writer(run / "ada", 20)) as writer:
            writer.event(WAITING, "waiting for bob")
        assert render_status(fleet_status(run)).startswith("demo: waiting for bob\n")
    assert states(status) == ["training", "training", "absent"]
    assert (status["step"], status["tokens_per_s"], status["checkpoint"]["step"]) == (20, 150, 20)
    assert render_status(status).startswith("demo: training without bob\n")


@pytest.mark.parametrize(
    ("later_events", "state"),
    [(["not_joined", "gone"], "waiting"), (["joined"], "training"), (["stopped", "resumed"], "training")],
)
def test_wait_lasts_until_training_continues(run: Path, later_events: list[str], state: str) -> None:
    with running(run, "ada"):
        with contextlib.closing(open_writer(run / "ada", 10)) as writer:
            for kind in (WAITING, *later_events):
                writer.event(kind, "")
        assert fleet_status(run)["state"] == state


def test_rollback_and_downtime_do_not_count(run: Path, clock: Clock) -> None:
    clock.now += 3600
    train(run, clock, range(6, 8), loss=7.0)
    status = fleet_status(run)
    assert (status["step"], status["loss"], status["tokens_per_s"]) == (7, 7.0, 200)


def test_finished_run_needs_an_intact_last_checkpoint(run: Path, clock: Clock) -> None:
    train(run, clock, range(11, 101))
    for name in CLUSTERS:
        save_at(run / name, 100, clock)
    assert states(status := fleet_status(run)) == ["finished"] * 3
    assert status["time_left_s"] == 0
    (final_path(run / "bob", 100) / WEIGHTS).write_bytes(b"")
    assert ((status := fleet_status(run))["state"], status["checkpoint"]["step"]) == ("stopped", 5)


def test_one_clusters_directory_says_what_it_lacks(run: Path) -> None:
    with running(run, "ada"):
        status = fleet_status(run / "ada")
    assert [cluster["present"] for cluster in status["clusters"]] == [True, True]
    assert "There is no log of bob here" in render_status(status)
    assert "step 10, saved 1 s ago (not confirmed for bob)" in render_status(status)


def test_remote_storage(run: Path, tmp_path: Path, clock: Clock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET, PASSWORD)
    address = str(tmp_path / "store" / "demo")
    save_at(run / "bob", 10, clock)
    uploaders = [uploader_for(address, run / name) for name in CLUSTERS]
    poll_until(lambda: all(stored_steps(address, name) for name in CLUSTERS), *uploaders)
    with running(run, *CLUSTERS):
        local, remote = fleet_status(run), fleet_status(address)
    assert remote == {**local, "location": address, "restorable": local["restorable"][-1:]}
    assert remote["remote_storage"] == {
        "address": address,
        "encrypted": True,
        "checkpoint": remote["checkpoint"],
    }
    assert f"uploaded         step 10, saved 0 s ago, in {address}\n" in render_status(local)

    clock.now += 301
    assert states(fleet_status(address)) == ["stopped"] * 3, "killed clusters no longer write their index"
    for uploader in uploaders:
        finish(uploader)
    assert states(fleet_status(address)) == ["stopped"] * 3


@pytest.mark.parametrize(
    ("path", "message"), [("missing", "no such run directory"), ("", "holds no run log")]
)
def test_path_without_a_run(
    tmp_path: Path,
    path: str,
    message: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    code, out, err = main(["status", str(tmp_path / path)], monkeypatch, capsys)
    assert (code, out) == (2, "")
    assert message in err


NUMBERS = st.integers(-2, 12) | st.floats() | st.sampled_from([0, 10**400, 1e308, 1e-320, None, "1", True])
ROWS = st.fixed_dictionaries(
    {"time": NUMBERS, "step": st.integers(-1, 12) | NUMBERS, "tokens": NUMBERS, "message": st.just("")},
    optional={
        **dict.fromkeys(("loss", "step_s", "resume_step", "fields"), NUMBERS),
        "absent": st.lists(st.sampled_from(["bob", 1, []]), max_size=2),
        "kind": st.sampled_from(["gone", "resumed", "checkpoint", "stopped", WAITING]),
    },
)


@settings(max_examples=100)
@given(st.lists(ROWS.map(lambda row: json.dumps(row).encode()) | st.binary(max_size=9), max_size=4))
def test_any_log_lines_give_valid_json(lines: list[bytes]) -> None:
    with tempfile.TemporaryDirectory() as home:
        directory = Path(home, "ada")
        open_writer(directory).close()
        (directory / "total_steps").write_text("10")
        for name in ("metrics", "events", "evaluations"):
            (directory / f"{name}.jsonl").write_bytes(b"".join(line + b"\n" for line in lines))
        status = fleet_status(home)
    json.dumps(status, allow_nan=False)
    render_status(status)


def test_status_imports_neither_torch_nor_pandas(run: Path) -> None:
    code = (
        "import sys; from moe_fragment.status import fleet_status; fleet_status(sys.argv[1]); "
        "assert not {'torch', 'pandas'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", code, str(run)], check=True, timeout=scale_timeout(60))


@pytest.mark.parametrize(("fields", "expected"), [({"input_tokens": 1000}, 1000), ({}, 200)])
def test_all_views_report_processed_tokens(tmp_path: Path, clock: Clock, fields: Any, expected: int) -> None:
    """Older logs have no `input_tokens`."""
    train(tmp_path, clock, range(1, 5), step_s=2.0, **fields)
    summary = RunLog(tmp_path).summary()
    assert (summary["tokens"], summary["tokens_per_second"]) == (1600, expected)
    assert fleet_status(tmp_path)["tokens_per_s"] == expected
    assert Follower(tmp_path, CLUSTERS, since=0).latest_status().tokens_per_s == expected

    train(tmp_path, clock, range(5, 6), step_s=2.0, input_tokens=500)
    assert RunLog(tmp_path).summary()["input_tokens"] == 8 * expected + 1000
    assert read_progress(RunLog(tmp_path)).metric("input_tokens").sum() == 8 * expected + 1000


@pytest.mark.parametrize("steps", [(4, 8), (8, 4)])
def test_evaluation_is_the_latest_of_any_cluster(run: Path, steps: tuple[int, int]) -> None:
    for name, step in zip(CLUSTERS, steps, strict=True):
        with contextlib.closing(open_writer(run / name, 10)) as writer:
            writer.evaluation(step, 1 / step, 100)
    assert fleet_status(run)["evaluation"] == {"step": 8, "loss": 0.125}
