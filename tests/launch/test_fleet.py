"""`launch` from recipe to result, with fake clusters that only write logs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment.launch import LaunchError, fleet, launch
from moe_fragment.launch.processes import Launcher
from tests.train.runs import recipe_for

CLUSTER = """
import sys, time
from pathlib import Path
from tests.observe.test_run_log import open_writer, write_step
sys.stderr.write("phase: building the model\\n")
time.sleep(1)
if sys.argv[3] != "0":  # who trains may end after the others
    sys.stderr.write("phase: taking the first step\\n")
run, cluster, steps = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
with open_writer(run, cluster, clusters=("ada", "bob"), emulated=False) as writer:
    for step in range(steps):
        writer.step(step + 1, {"loss": 2.0, "tokens": 10, "step_s": 0.1}, {}, [[1, 1]] * 2, [[1] * 4] * 2)
    writer.evaluation(steps, 1.5, 64)
time.sleep(1)
if not steps:
    from moe_fragment.launch.exit_record import ExitRecord
    sys.stderr.write(ExitRecord("no steps").encode("").decode())
    sys.exit(1)
"""


def run(home: Path, monkeypatch: pytest.MonkeyPatch, steps: int) -> dict[str, Any]:
    """Launch fake clusters that log `steps` steps."""

    def begin(_recipe: Path, _overrides: object, directory: Path, cluster: str, *_: object) -> Launcher:
        words = [sys.executable, "-c", CLUSTER, str(directory.parent), cluster, str(steps)]
        with (directory / "launcher.log").open("ab") as log:
            process = subprocess.Popen(words, stdout=log, stderr=log, start_new_session=True)
        return Launcher(cluster, 1, process, directory / "launcher.log", 0)

    monkeypatch.setattr(Launcher, "start_local", begin)
    # The fake clusters save no checkpoints, from which completion is normally detected.
    monkeypatch.setattr(
        fleet, "is_complete", lambda recipe: (recipe.run_directory / "bob/schema.json").exists()
    )
    recipe = home / "recipe.yaml"
    recipe.write_text(yaml.safe_dump(recipe_for(home, sizes=(1, 1))))
    return launch(recipe, [], accepted=True)


def test_a_launch_shows_its_run_and_returns_its_result(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    result = run(tmp_path, monkeypatch, 6)
    assert (result["steps"], result["eval_loss"], result["clusters"]) == (6, 1.5, ["ada", "bob"])
    output = capsys.readouterr().err
    assert output.startswith("starting clusters ada (1) and bob (1)\n")
    assert "step 6 of 6, loss 2.000, 200 tok/s" in output
    assert "step 6: evaluation loss 1.5000 on 64 tokens" in output


@pytest.mark.slow
def test_failed_cluster_fails_the_launch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(
        LaunchError, match="cluster (ada|bob) ended with code 1; .*\n  moe-fragment: no steps"
    ):
        run(tmp_path, monkeypatch, 0)
