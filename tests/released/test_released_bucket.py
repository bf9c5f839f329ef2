"""An encrypted bucket and run directories from before runs had an identity can be resumed and exported."""

import json
import shutil
import tarfile

import pandas as pd
import pytest

from moe_fragment.catalog.disk import read_identity
from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.observe import RunLog
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.status import fleet_status
from tests.fleet.commands import Command
from tests.released.test_released import CLUSTERS, HERE, losses
from tests.remote_storage.disks import PASSWORD


@pytest.fixture
def home(tmp_path, monkeypatch):
    shutil.copytree(HERE / "fleet", tmp_path, dirs_exist_ok=True)
    with tarfile.open(HERE / "bucket.tar.xz") as packed:
        packed.extractall(tmp_path)
    monkeypatch.setenv(SECRET, PASSWORD)
    return tmp_path


def test_bucket_and_directories_export_the_same_model(home):
    weights = []
    for folder in ("store", "runs"):
        exported = export(home / folder / "halls", home / f"from-{folder}")
        assert exported.step == fleet_status(home / folder / "halls")["checkpoint"]["step"] == 4
        weights.append([file.read_bytes() for file in sorted(exported.path.glob("*.safetensors"))])
        published = [(exported.path / name).read_text() for name in ("README.md", "training_stages.json")]
        assert not [word for word in (str(home), *CLUSTERS) if word in "".join(published)]
        (stage,) = json.loads(published[1])
        assert (stage["step"], stage["method"]) == (4, "from scratch")
        assert stage["validation"]["loss"] == pytest.approx(losses(home / "runs" / "halls")["fleet", 4])
    assert weights[0] == weights[1] != []


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("lost", [(), ("beta",), CLUSTERS])
def test_run_resumes_and_gets_one_identity(home, lost):
    run = home / "runs" / "halls"
    for cluster in lost:
        shutil.rmtree(run / cluster)
    settings = ("train.schedule=constant", f"train.remote_storage={home / 'store'}")
    command = Command(home, "moe-fragment", "launch", "recipe.yaml", *settings)
    assert command.wait() == 0, command.output
    assert list(RunLog(run).events.query("kind == 'resumed'")["step"]) == [4, 4]
    pd.testing.assert_series_equal(losses(run), losses(run.with_name("expected")), rtol=1e-5)
    bucket = Bucket(str(home / "store" / "halls"))
    identities = {index.identity for index in bucket.read_indexes().values()}
    assert identities == {read_identity(run / cluster) for cluster in CLUSTERS}
    assert len(identities - {None}) == 1
    assert [export(bucket.address, home / f"model-{step}", step=step).step for step in (None, 4)] == [6, 4]
