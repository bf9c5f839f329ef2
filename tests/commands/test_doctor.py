"""Output and exit codes of the `moe-fragment doctor` command."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.patience import scale_timeout

COMMAND = str(Path(sys.executable).with_name("moe-fragment"))


def doctor(*words: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [COMMAND, "doctor", *words],
        capture_output=True,
        text=True,
        timeout=scale_timeout(60),
        env=os.environ,
    )


@pytest.mark.usefixtures("warm_starts")
def test_valid_recipe_exits_with_0(tmp_path: Path) -> None:
    result = doctor("demo", f"out={tmp_path}", "--json", "--within", "900")
    output = json.loads(result.stdout)
    assert (result.returncode, output["findings"], output["clusters"]) == (0, [], ["alpha", "beta"])
    assert {"host", "time_s", "facts", "can_run"} <= output.keys()
    assert "nothing is wrong; the installation can be used" in doctor().stdout


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.slow
def test_failed_check_exits_with_1() -> None:
    result = doctor("demo", "out=/proc/runs")
    assert result.returncode == 1
    assert "error (run directory): /proc/runs/demo cannot be a run directory" in result.stdout
    assert "\n  -> set `out` to a directory that can be written\n" in result.stdout
    assert result.stdout.endswith("1 error; the recipe cannot run here\n")


@pytest.mark.usefixtures("warm_starts")
@pytest.mark.parametrize(
    ("words", "message"),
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
def test_bad_input_ends_with_2(words: list[str], message: str) -> None:
    result = doctor(*words)
    assert (result.returncode, result.stdout) == (2, "")
    assert message in " ".join(result.stderr.split())
