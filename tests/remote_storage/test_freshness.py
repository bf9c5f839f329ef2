"""A directory is not exported as the run's newest or best state after the run has continued elsewhere."""

import shutil

import pytest

from moe_fragment.coordination import SECRET
from moe_fragment.export import export
from moe_fragment.remote_storage.freshness import check_up_to_date
from moe_fragment.run_directory import CheckpointError
from tests.remote_storage.disks import finish, save, uploader_for


@pytest.fixture
def run(address, ada):
    """A run directory that has uploaded step 4, and has saved step 6 as well."""
    save(ada, 4)
    finish(uploader_for(address, ada))
    save(ada, 6)
    return ada.parent


def continue_elsewhere(address, tmp_path, steps, cluster="ada", resumed_step=4):
    directory = tmp_path / "elsewhere" / cluster
    directory.mkdir(parents=True)
    for step in steps:
        save(directory, step, clusters=("ada", "bob") if cluster == "bob" else ("ada",))
    finish(uploader_for(address, directory, 2, resumed_step=resumed_step))


@pytest.mark.parametrize("step", [None, "best"])
@pytest.mark.parametrize(
    ("cluster", "saved", "resumed"),
    [("ada", 9, 4), ("bob", 9, 4), ("ada", 3, 2)],
    ids=["replaced", "others went on", "rolled back"],
)
def test_an_outdated_directory_is_refused(run, address, tmp_path, step, cluster, saved, resumed):
    continue_elsewhere(address, tmp_path, [saved], cluster, resumed)
    with pytest.raises(
        CheckpointError, match=f"continued elsewhere, and is now at step {saved} in {address}"
    ):
        export(run, tmp_path / "out", step=step)


def test_a_directory_with_the_newest_work_is_accepted(run, address, tmp_path):
    assert check_up_to_date(run) == []
    continue_elsewhere(address, tmp_path, [])
    assert check_up_to_date(run) == []
    shutil.rmtree(address)
    assert check_up_to_date(run) == []


def test_an_unreadable_bucket_causes_a_warning(run, monkeypatch):
    monkeypatch.delenv(SECRET)
    (warning,) = check_up_to_date(run)
    assert "could not be checked" in warning
    assert "is encrypted" in warning
