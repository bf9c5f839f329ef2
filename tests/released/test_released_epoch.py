"""A run by epochs from before the data ledger keeps its sample order, also from between two outer steps."""

import shutil
import tarfile

import pandas as pd
import pytest

from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.observe import RunLog
from moe_fragment.run_directory import checkpoint_path
from moe_fragment.status import fleet_status
from tests.fleet.commands import Command
from tests.released.test_released import CLUSTERS, HERE
from tests.remote_storage.disks import PASSWORD

SAVED = 6
STEPS = 10


@pytest.fixture
def home(tmp_path, monkeypatch):
    shutil.copytree(HERE / "fleet", tmp_path, dirs_exist_ok=True)
    with tarfile.open(HERE / "epoch.tar.xz") as packed:
        packed.extractall(tmp_path)
    monkeypatch.setenv(SECRET, PASSWORD)
    return tmp_path


def training_losses(run):
    return RunLog(run).steps.set_index(["cluster", "step"])["loss"].sort_index()


def test_bucket_and_directories_export_the_same_model(home):
    weights = []
    for folder in ("store", "runs"):
        exported = export(home / folder / "epoch", home / f"from-{folder}")
        assert exported.step == fleet_status(home / folder / "epoch")["total_steps"] == STEPS
        weights.append([file.read_bytes() for file in sorted(exported.path.glob("*.safetensors"))])
    assert weights[0] == weights[1] != []


def launch(home, *settings):
    """Resume the run, and return the step from which it continued and each cluster's final data position."""
    command = Command(home, "moe-fragment", "launch", "epoch.yaml", *settings)
    assert command.wait() == 0, command.output
    run = home / "runs" / "epoch"
    log = RunLog(run)
    assert not {"data_changed", "run_length", "untrained"} & set(log.events["kind"])
    (resumed,) = set(log.events.query("kind == 'resumed'")["step"])
    final = Checkpoint(checkpoint_path(run / "alpha", log.summary()["last_step"]))
    return resumed, final.manifest.consumed_by


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_run_repeats_the_losses_of_the_release(home):
    run = home / "runs" / "epoch"
    expected = training_losses(run)
    for cluster in CLUSTERS:
        shutil.rmtree(checkpoint_path(run / cluster, STEPS))
    assert launch(home) == (SAVED, {"alpha": 30, "beta": 10})
    pd.testing.assert_series_equal(training_losses(run), expected, rtol=1e-5)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_run_gets_a_second_epoch_from_its_bucket(home):
    shutil.rmtree(home / "runs")
    resumed, positions = launch(home, f"train.remote_storage={home / 'store'}", "train.epochs=2")
    assert resumed == STEPS
    assert positions["alpha"] == 3 * positions["beta"] >= 57
