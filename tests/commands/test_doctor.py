"""`moe-fragment doctor` as people and programs call it."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.patience import patient

COMMAND = str(Path(sys.executable).with_name("moe-fragment"))


def doctor(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [COMMAND, "doctor", *words],
        capture_output=True,
        text=True,
        timeout=patient(60),
        env=os.environ,
    )


@pytest.mark.usefixtures("warm_starts")
def test_a_recipe_that_runs_ends_with_0(tmp_path: Path) -> None:
    found = doctor("demo", f"out={tmp_path}", "--json", "--within", "900")
    said = json.loads(found.stdout)
    assert (found.returncode, said["findings"], said["clusters"]) == (0, [], ["alpha", "beta"])
    assert {"host", "time_s", "facts", "can_run"} <= said.keys()
    assert "nothing is wrong; the installation can be used" in doctor().stdout


@pytest.mark.usefixtures("warm_starts")
def test_one_that_cannot_run_ends_with_1() -> None:
    found = doctor("demo", "out=/proc/runs")
    assert found.returncode == 1
    assert "error (run directory): /proc/runs/demo cannot be a run directory" in found.stdout
    assert "\n  -> set `out` to a directory that can be written\n" in found.stdout
    assert found.stdout.endswith("1 error; the recipe cannot run here\n")


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (["none.yaml"], "none.yaml: no such file"),
        (["demo", "--cluster", "gamma"], "unknown cluster 'gamma'"),
        (["--cluster", "alpha"], "requires a RECIPE"),
        (["demo", "--coordinator", "here"], "expected 'host:port'"),
        (["demo", "--listen", "a:1", "--call", "b:1"], "cannot be combined with --listen"),
        (["demo", "--within", "soon"], "soon"),
        (["demo", "--within", "0"], "above zero"),
    ],
)
def test_bad_input_ends_with_2(words: list[str], sentence: str) -> None:
    found = doctor(*words)
    assert (found.returncode, found.stdout) == (2, "")
    assert sentence in " ".join(found.stderr.split())
