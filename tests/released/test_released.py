"""Runs written by a released version can still be resumed, exported, reported and plotted."""

from __future__ import annotations

import json
import shutil
import tarfile
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
import torch
from transformers import AutoModelForCausalLM

from moe_fragment.checkpoint.format import Checkpoint, CheckpointError
from moe_fragment.data.mixture import ClusterData
from moe_fragment.export import export
from moe_fragment.observe import RunLog, RunLogError
from moe_fragment.observe.report import report
from moe_fragment.placement import Placement, PlacementError
from moe_fragment.run_directory import MANIFEST, checkpoint_path
from moe_fragment.sweep import Sweep, build_table
from moe_fragment.viz import CompareView, CompressionView, LiveView, TrafficView, write_page
from tests.fleet.commands import Command

HERE = Path(__file__).parent
CLUSTERS = ("alpha", "beta")
RUNS = ("together-s0", "apart-s0")
SAVED, STEPS = 4, 6


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Unpack the working directory of the released runs, as it was when both were killed."""
    shutil.copytree(HERE / "fleet", tmp_path, dirs_exist_ok=True)
    with tarfile.open(HERE / "runs.tar.xz") as packed:
        packed.extractall(tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def losses(run: Path) -> pd.Series:
    """Return the training losses by cluster and step, and the evaluation losses."""
    log = RunLog(run)
    rows = log.steps.set_index(["cluster", "step"])["loss"]
    evaluated = log.evaluations.assign(cluster="fleet").drop_duplicates("step")
    return pd.concat([rows, evaluated.set_index(["cluster", "step"])["loss"]])


@pytest.mark.timeout(300)
def test_interrupted_runs_resume(home: Path) -> None:
    """The repeated steps and the sweep's table reproduce the released version's losses.

    That version's last sync was compressed and dropped the error-feedback residual, which only `apart` has.
    """
    expected = {name: losses(home / "runs" / "released" / name) for name in RUNS}
    table = pd.read_csv(home / "runs" / "released" / "table.csv")
    sweep = Sweep.load("sweep.yaml")
    launched = [
        Command(home, "moe-fragment", "launch", "recipe.yaml", *job.overrides, "--quiet")
        for job in sweep.jobs
    ]
    for command in launched:
        assert command.wait() == 0, command.output
    for name, before in expected.items():
        run = home / "runs" / "released" / name
        log = RunLog(run)
        assert list(log.events.query("kind == 'resumed'")["step"]) == [SAVED] * len(CLUSTERS)
        after = losses(run)
        pd.testing.assert_series_equal(after.iloc[:-1], before.iloc[:-1], rtol=1e-5)
        tolerance = 1e-4 if name == "apart-s0" else 1e-5
        assert after["fleet", STEPS] == pytest.approx(before["fleet", STEPS], rel=tolerance)
        for cluster in CLUSTERS:
            assert Checkpoint(checkpoint_path(run / cluster, STEPS)).manifest.step == STEPS
    again = build_table(sweep).rows
    assert list(again["run"]) == list(table["run"])
    pd.testing.assert_series_equal(again["eval_loss"], table["eval_loss"], rtol=1e-3)
    is_apart = table["run"] == "apart"
    for column in ("compression", "codec_error", "trunk_distance"):
        pd.testing.assert_series_equal(again[column][~is_apart], table[column][~is_apart], rtol=1e-3)
    for column in ("compression", "codec_error"):
        assert 0 < again[column][is_apart].item() < table[column][is_apart].item()
    pd.testing.assert_series_equal(again["trunk_distance"], table["trunk_distance"], rtol=5e-3)


def test_exported_model_has_the_loss_of_the_evaluation(home: Path) -> None:
    """The export loads in the transformers class. A DiLoCo run exports its global weights."""
    for job in Sweep.load("sweep.yaml").jobs:
        run = home / "runs" / "released" / job.label
        exported = export(run, home / job.label)
        assert (exported.step, exported.needs_moe_fragment) == (SAVED, False)
        model = AutoModelForCausalLM.from_pretrained(home / job.label).eval()
        sequences = ClusterData(job.recipe.data, CLUSTERS, 0).evaluation()
        with torch.no_grad():
            logits = model(sequences[:, :-1]).logits
        loss = float(torch.nn.functional.cross_entropy(logits.flatten(0, 1), sequences[:, 1:].flatten()))
        measured = losses(run)["fleet", SAVED]
        assert loss == pytest.approx(measured, rel=1e-5 if job.name == "together" else 0.05)


def test_reports_and_figures(home: Path) -> None:
    runs = [home / "runs" / "released" / name for name in RUNS]
    for run in runs:
        assert report(run)["steps"] == STEPS
        assert "<svg" in write_page(run, home / f"{run.name}.html").read_text(encoding="utf-8")
    views: list[Any] = [
        TrafficView(runs[0]),
        LiveView(runs[1]),
        CompareView(runs),
        CompressionView(home / "runs" / "released"),
    ]
    for view in views:
        assert view.picture().startswith(b"\x89PNG")
        view.close()


def test_files_of_a_later_version_are_refused(home: Path) -> None:
    """Every file format records its version, and readers reject newer versions."""
    cluster = home / "runs" / "released" / RUNS[0] / "alpha"
    checkpoint = checkpoint_path(cluster, SAVED)
    message = "version 2, but this package reads version 1"
    for path in (checkpoint / MANIFEST, cluster / "schema.json", cluster / "placement.json"):
        actual = json.loads(path.read_text())
        assert actual["version"] == 1
        path.write_text(json.dumps({**actual, "version": 2}))
    with pytest.raises(CheckpointError, match=message):
        Checkpoint(checkpoint)
    with pytest.raises(RunLogError, match=message):
        RunLog(cluster.parent)
    with pytest.raises(
        PlacementError,
        match="version: expected 1, got 2; this version of the placement format is not supported",
    ):
        Placement.from_dict(json.loads((cluster / "placement.json").read_text()))
