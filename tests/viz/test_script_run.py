"""Tests that views, reports and diagnosis open the run of a user's script.

Its `recipe.yaml` has no model, data or deepspeed section, and its log may lack evaluations and token statistics.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import yaml

from moe_fragment import viz
from moe_fragment.diagnosis import diagnose
from moe_fragment.observe import RunWriter, print_report, report
from moe_fragment.run_directory import write_total_steps
from moe_fragment.settings.recipe import load_config
from tests.diagnosis.synthetic_logs import during, write_log
from tests.viz.recorded import Recorded
from tests.viz.sweeps import write_tables

STEPS = 24
SECTIONS = {
    "minimal": {},
    "diloco": {"sync": {"strategy": "diloco", "every": 8}, "train": {"checkpoint_every": 8}},
}


@pytest.fixture(scope="module", params=["minimal", pytest.param("diloco", marks=pytest.mark.slow)])
def run(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Write a finished run with the metadata that `FleetManager` saves for a script."""
    home = tmp_path_factory.mktemp("script")
    recorded = Recorded(home / "custom", clusters=2, layers=1).write(STEPS)
    recorded.close()
    (home / "train.py").touch()
    fields = {"name": "custom", "script": "train.py", "topology": recorded.fleet.to_dict()}
    (home / "fleet.yaml").write_text(yaml.safe_dump(fields | SECTIONS[request.param]))
    dumped = load_config(home / "fleet.yaml", []).dump()
    assert not yaml.safe_load(dumped).keys() & {"model", "data", "deepspeed"}
    for writer in recorded.writers:
        (writer.directory / "recipe.yaml").write_text(dumped)
        write_total_steps(writer.directory, STEPS)
    return recorded.home


def test_reports(run: Path, capsys: pytest.CaptureFixture[str]) -> None:
    summary = report(run)
    assert (summary["steps"], summary["eval_loss"]) == (STEPS, None)
    print_report(summary)
    assert "not measured" in capsys.readouterr().out
    page = viz.write_page(run).read_text(encoding="utf-8")
    assert "train.py" in page
    assert "global batch size" not in page


def test_single_run_views(run: Path) -> None:
    live = viz.LiveView(run)
    assert not live.state["follow"], "the recorded step count shows that the run has finished"
    assert [line.label for line in live.panels["loss"].lines] == ["ada", "bob"]
    for view in (live, viz.TrafficView(run), viz.PlaceView(run), viz.DiagnosisView(run)):
        view.redraw()
        assert not view.notice.value
        view.close()


def test_comparison_with_recipe_runs(run: Path, tmp_path: Path) -> None:
    Recorded(tmp_path / "recipe", clusters=2, train={"steps": 3}).write(3).close()
    compare = viz.CompareView([run, tmp_path / "recipe"])
    assert {"script", "train.steps"} <= {row[0] for row in compare.panels["recipes"].rows}
    compare.set(loss="held-out")
    assert not len(compare.panels["loss"].lines[0].x)
    compression = viz.CompressionView(write_tables(tmp_path), runs=["plain", run])
    assert compression.numbers()["loss"].isna().tolist() == [False, True]
    compare.close()
    compression.close()


def script_metrics(step: int, _cluster: str, scalars: dict[str, Any], _writer: RunWriter) -> None:
    """Remove the token statistics, and warm up from a learning rate of zero as `transformers` does."""
    del scalars["data_surprise"], scalars["data_order"]
    scalars["learning_rate"] = scalars["applied_learning_rate"] = 0.001 * min(step - 1, 10)


def test_diagnosis_states_what_it_could_not_check(tmp_path: Path) -> None:
    diagnosis = diagnose(write_log(tmp_path, script_metrics, during(13, 15, loss=5.0), steps=40))
    (finding,) = diagnosis.findings
    assert finding.cause == "unknown", "the start of the warm-up is not a learning rate jump"
    assert "data statistics were normal" not in finding.ruled_out
    arithmetic, data = diagnosis.unseen
    assert "needs an evaluation" in arithmetic
    assert "no token statistics" in data
