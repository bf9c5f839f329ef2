"""Slurm job submission and resubmission, against fake Slurm commands."""

from __future__ import annotations

import itertools
import shlex
from pathlib import Path

import pytest

from moe_fragment.launch.preflight import LaunchError
from moe_fragment.launch.remote import slurm
from tests.train.runs import load, recipe_for

HELD = "JobState=PENDING Reason=launch_failed_requeued_held ExitCode=0:0"
DONE = "JobState=COMPLETED Reason=None ExitCode=0:0"


def run(home: Path, monkeypatch: pytest.MonkeyPatch, *states: str) -> list[str]:
    """Run one job per given final state, and return the submitted jobs."""
    for name, act in {
        "sbatch": f"echo $(($(wc -l < {home}/jobs) + 1)) | tee -a {home}/jobs",
        "scontrol": f"tail -n 1 {home}/jobs | xargs -I N sed -n Np {home}/states",
        "scancel": f"echo $1 >> {home}/cancelled",
    }.items():
        (home / name).write_text(f"#!/bin/sh\n{act}\n")
        (home / name).chmod(0o755)
    (home / "states").write_text("\n".join(states) + "\n")
    (home / "jobs").touch()
    (home / "runs" / "ada").mkdir(parents=True)
    monkeypatch.setenv("PATH", str(home), prepend=":")
    complete = itertools.chain([False] * len(states), itertools.repeat(True))
    monkeypatch.setattr("moe_fragment.launch.completion.is_final_checkpoint", lambda *_: next(complete))
    form = recipe_for(home, name="runs")
    form["topology"]["clusters"][0]["start"] = {"slurm": {}}
    recipe = load(form)
    try:
        slurm.run_jobs(home / "recipe.yaml", recipe, "ada", "vm:1", notice_s=1.0)
    finally:
        assert (home / "cancelled").read_text() == (home / "jobs").read_text()
    return (home / "jobs").read_text().split()


def test_a_job_that_could_not_be_started_is_submitted_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """Slurm would keep such a job on hold indefinitely."""
    assert run(tmp_path, monkeypatch, HELD, HELD, DONE) == ["1", "2", "3"]
    assert "Slurm could not start job 2 on its nodes" in capsys.readouterr().err


def test_resubmission_of_held_jobs_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(LaunchError, match="could not start 3 jobs in a row; see slurmd.log"):
        run(tmp_path, monkeypatch, HELD, HELD, HELD, HELD)


def test_paths_in_the_job_script_are_quoted(tmp_path: Path) -> None:
    form = recipe_for(tmp_path / "my 5%j runs")
    form["topology"]["clusters"][0]["start"] = {"slurm": {}}
    recipe, path = load(form), tmp_path / "it's $HOME.yaml"
    words = shlex.split(slurm.job_script(path, recipe, recipe.fleet().clusters[0], None, notice_s=30))
    assert {str(path), f"--output={tmp_path}/my 5%%j runs/run/ada/slurm.log"} <= set(words)
