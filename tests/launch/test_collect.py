"""An export fetches what the sites have and the launcher lacks, without disturbing a running launcher."""

import io
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from moe_fragment.catalog.pieces import Kind
from moe_fragment.catalog.run import LISTING, list_run
from moe_fragment.launch.remote import collect
from moe_fragment.launch.remote.file_sync import Chunk
from moe_fragment.run_directory import LAUNCHED_CONFIG, CheckpointError, RunLock
from moe_fragment.status.fleet import _describe_checkpoints
from tests.catalog.builders import FIRST, TWO, both, catalog_of, piece, restarted

WITHOUT_BOB = piece("ada", 110, ["bob"])
ON_SITES = catalog_of(WITHOUT_BOB, piece("bob", 95), known=TWO)


@pytest.fixture
def fetches(tmp_path, monkeypatch):
    def fetches(local, step):
        (tmp_path / LAUNCHED_CONFIG).touch()
        config = Mock(run_directory=tmp_path, fleet=lambda: Mock(is_local=False))
        monkeypatch.setattr(collect, "load_config", lambda *_: config)
        monkeypatch.setattr(collect, "collect", Mock())
        monkeypatch.setattr(
            collect, "list_run", lambda _, with_remote=False: ON_SITES if with_remote else local
        )
        collect.collect_for_export(tmp_path, step)
        return collect.collect.called

    return fetches


def test_older_experts_from_an_earlier_export_do_not_suffice(fetches):
    assert fetches(catalog_of(WITHOUT_BOB, piece("bob", 60), known=TWO), 110)
    assert not fetches(ON_SITES, 110)


def test_unknown_step_names_those_of_the_sites(fetches):
    with pytest.raises(CheckpointError, match=r"restorable steps: .*110"):
        fetches(catalog_of(*both(60)), 120)


@pytest.mark.parametrize("is_training", [False, True])
def test_logs_have_one_writer(tmp_path, is_training):
    names = ("metrics.jsonl", "checkpoints/step-00000005/manifest.json")
    stream = io.BytesIO(b"".join(Chunk(name, 0, 1).encode() + b"x" for name in names))
    with ExitStack() as stack:
        if is_training:
            stack.callback(RunLock(tmp_path).release)
        collect._download(Mock(stdout=stream, wait=lambda: 0), tmp_path / "ada", Mock())
    assert [(tmp_path / "ada" / name).exists() for name in names] == [not is_training, True]


def test_checkpoints_of_a_retired_cluster_are_not_offered(tmp_path):
    alone = piece("ada", 150, clusters=("ada",), former=TWO, identity=restarted(FIRST, 120))
    for listing in catalog_of(*both(95), alone).listings[:2]:
        (tmp_path / listing.cluster).mkdir()
        (tmp_path / listing.cluster / "checkpoints.json").write_bytes(LISTING.dump_json(listing))
    assert list_run(tmp_path.iterdir(), with_remote=True).known == {"ada"}


def test_steps_that_need_later_experts_are_not_offered():
    catalog = catalog_of(piece("ada", 20), *both(80), piece("bob", 80, kind=Kind.BACKUP, host="ada"))
    assert [entry["step"] for entry in _describe_checkpoints(catalog, 0.0)["restorable"]] == [80]
