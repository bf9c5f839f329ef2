"""A run whose Muon multiplied in fp64 resumes with its momentum, and repeats its losses."""

import shutil
import tarfile

import pandas as pd
import pytest

from moe_fragment.observe import RunLog
from tests.fleet.commands import Command
from tests.released.test_released import CLUSTERS, HERE, losses

SAVED = 2


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_run_repeats_the_losses_of_the_release(tmp_path):
    shutil.copytree(HERE / "fleet", tmp_path, dirs_exist_ok=True)
    with tarfile.open(HERE / "muon.tar.xz") as packed:
        packed.extractall(tmp_path, filter="data")
    run = tmp_path / "runs" / "muon"
    expected = losses(run)
    command = Command(tmp_path, "moe-fragment", "launch", "recipe.yaml", "name=muon", "train.optimizer=muon")
    assert command.wait() == 0, command.output
    assert list(RunLog(run).events.query("kind == 'resumed'")["step"]) == [SAVED] * len(CLUSTERS)
    pd.testing.assert_series_equal(losses(run), expected, rtol=1e-5)
