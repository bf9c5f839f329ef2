"""Tests for running sweeps: the bundled smoke sweep through the CLI, and failing runs."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pandas as pd
import pytest

from moe_fragment import cli
from moe_fragment.launch import LaunchError
from moe_fragment.schema import ConfigError
from moe_fragment.sweep import Sweep, build_table, run, run_sweep
from tests.sweep.sweeps import fake_run, load, write_sweep
from tests.train.runs import ROOT

COMMAND = [sys.executable, "-m", "moe_fragment.cli", "sweep"]


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("warm_starts")
def test_smoke_sweep_runs_once(tmp_path: Path) -> None:
    words = [
        *COMMAND,
        str(ROOT / "recipes" / "sweeps" / "smoke.yaml"),
        f"out={tmp_path}",
        "--quiet",
        "--json",
    ]
    first = subprocess.run(words, capture_output=True, text=True, cwd=ROOT, check=False)
    assert first.returncode == 0, first.stderr[-3000:]
    rows = json.loads(first.stdout)["rows"]
    assert [(row["run"], row["status"], row["steps"]) for row in rows] == [
        ("allreduce", "complete", 6),
        ("diloco-int8", "complete", 6),
    ]
    assert rows[0]["compression"] == 1.0, "exact all-reduce is the plain one, to the byte"
    assert rows[1]["compression"] > 10, "a quarter of the bytes, every third step"
    assert rows[1]["dispatch_bytes"] == 0 < rows[0]["dispatch_bytes"]
    assert rows[1]["merges"] == 2
    table = tmp_path / "smoke" / "table.csv"
    assert len(pd.read_csv(table)) == 2
    logs = sorted(tmp_path.glob("smoke/*/*/launcher.log"))
    assert len(logs) == 4
    sizes = [log.stat().st_size for log in logs]
    table.unlink()
    again = subprocess.run(words, capture_output=True, text=True, cwd=ROOT, check=False)
    assert again.returncode == 0, again.stderr[-3000:]
    assert json.loads(again.stdout) == json.loads(first.stdout)
    assert [log.stat().st_size for log in logs] == sizes, "nothing was started"
    assert table.exists()


RUNS = [{"name": name} for name in ("done", "bad", "good")]


@pytest.mark.slow
def test_failed_run_is_recorded_and_the_sweep_continues(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = write_sweep(tmp_path, runs=RUNS)
    sweep = Sweep.load(path)
    jobs = {job.label: job for job in sweep.jobs}
    finish = {"losses": [4.0, 3.0, 2.0], "trunk_bytes": 100}
    fake_run(jobs["done-s0"], **finish)  # type: ignore[arg-type]
    started = []

    def launch(recipe: Path, overrides: tuple[str, ...], *, quiet: bool, accepted: bool) -> None:
        (job,) = [job for job in sweep.jobs if job.overrides == overrides]
        started.append(job.label)
        if job.name == "bad" and len(started) < 3:
            raise LaunchError("cluster bob ended")
        fake_run(job, **finish)  # type: ignore[arg-type]

    monkeypatch.setattr(run, "launch", launch)
    monkeypatch.setattr(sys, "argv", ["moe-fragment", "sweep", str(path), "--json"])
    with pytest.raises(SystemExit) as ended:
        cli.main()
    out, err = capsys.readouterr()
    assert ended.value.code == 1
    assert started == ["bad-s0", "good-s0"]
    assert "run bad-s0 failed: cluster bob ended" in err
    assert err.endswith(
        "moe-fragment: 1 of 3 runs failed: bad-s0; see the sweep's table.csv for the errors\n"
    )
    rows = json.loads(out)["rows"]
    assert [row["status"] for row in rows] == ["complete", "failed", "complete"]
    assert rows[1]["error"] == "cluster bob ended"
    assert run_sweep(sweep, quiet=True) == []
    assert started[2:] == ["bad-s0"], "only what is not complete"
    assert list(build_table(sweep).rows["status"]) == ["complete"] * 3


def test_interrupt_propagates(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def launch(recipe: Path, overrides: tuple[str, ...], *, quiet: bool, accepted: bool) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(run, "launch", launch)
    sweep = load(tmp_path, runs=RUNS)
    with pytest.raises(KeyboardInterrupt):
        run_sweep(sweep, quiet=True)
    assert list(build_table(sweep).rows["status"]) == ["not run"] * 3


def test_run_with_different_settings_is_not_resumed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sweep = load(tmp_path)
    fake_run(sweep.jobs[0], losses=[4.0, 3.0, 2.0], trunk_bytes=100)
    monkeypatch.setattr(run, "launch", None)
    other = load(tmp_path, set={"train.learning_rate": 0.5})
    with pytest.raises(
        ConfigError, match="run plain: .*plain-s0 holds a run with other settings; delete that directory"
    ):
        run_sweep(other, quiet=True)
