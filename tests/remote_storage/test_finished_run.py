"""A finished run keeps its result, whatever a stale cluster or a second start uploads."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.catalog.finish import finished_starts
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.manifests import IDENTITY
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.restore import plan_restore
from moe_fragment.coordination.object_store.filesystem import SharedDirectory
from moe_fragment.placement import Placement
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.uploader import SupersededError, Uploader
from tests.catalog.builders import FIRST, restarted
from tests.remote_storage.disks import CLUSTERS, poll_until, save, stored_steps, uploader_for

SECOND = restarted(FIRST, 10)


@pytest.fixture
def bob(tmp_path: Path) -> Path:
    directory = tmp_path / "other disk" / "run" / "bob"
    directory.mkdir(parents=True)
    return directory


def save_replicated(directory: Path, step: int, identity: Identity = FIRST, **fields: Any) -> None:
    """Save a checkpoint that holds the whole model."""
    placement = Placement(clusters=CLUSTERS, num_experts=2, layers={0: [[0, 1], [0, 1]]})
    save(
        directory,
        step,
        CLUSTERS,
        placement=placement.to_dict(),
        sizes={"layers.0.experts#0": 1, "layers.0.experts#1": 1},
        identity=IDENTITY.dump_python(identity, mode="json"),
        **fields,
    )


def finish_run(uploader: Uploader, step: int | None) -> None:
    uploader.finish(step)
    try:
        poll_until(lambda: uploader.is_closed, uploader)
    finally:
        uploader.close()


def catalog_of(address: str) -> Catalog:
    bucket = Bucket(address)
    return BucketLister(bucket).catalog(bucket.read_indexes())


def result(address: str) -> tuple[str, int]:
    """Return the start and the step that an export chooses."""
    state = plan_restore(catalog_of(address)).state
    return state.trunk.identity.start.id, state.step


def test_stale_cluster_with_a_later_step_does_not_replace_the_result(
    address: str, ada: Path, bob: Path
) -> None:
    stale = uploader_for(address, bob)
    stale.poll()
    save_replicated(ada, 40, SECOND, absent=["bob"])
    finish_run(uploader_for(address, ada, identity=SECOND, resumed_step=10), 40)
    save_replicated(bob, 45, absent=["ada"])
    poll_until(lambda: stored_steps(address, "bob") == [45], stale)
    assert result(address) == (SECOND.start.id, 40)
    with pytest.raises(SupersededError, match="cluster ada has continued the run in .* without cluster bob"):
        finish_run(stale, 45)
    assert Bucket(address).read_index("bob").final_step is None


def test_start_that_has_missed_the_end_uploads_nothing(address: str, ada: Path, bob: Path) -> None:
    save_replicated(ada, 40, absent=["bob"])
    finish_run(uploader_for(address, ada), 40)
    save_replicated(bob, 40, SECOND, absent=["ada"])
    with pytest.raises(SupersededError, match="has finished at step 40 without this process"):
        finish_run(uploader_for(address, bob, identity=SECOND, resumed_step=10), 40)
    assert [*Bucket(address).read_indexes()] == ["ada"]
    assert result(address) == (FIRST.start.id, 40)


@pytest.mark.parametrize(
    "identity",
    [restarted(FIRST, 40), replace(SECOND, rollbacks=1), SECOND],
    ids=["extension", "rollback", "final step passed over"],
)
def test_start_that_has_seen_the_end_may_change_the_result(
    address: str, ada: Path, identity: Identity
) -> None:
    save_replicated(ada, 40, absent=["bob"])
    finish_run(uploader_for(address, ada), 40)
    save_replicated(ada, 50, identity, absent=["bob"])
    seen = finished_starts(catalog_of(address))
    job = {"identity": identity, "resumed_step": identity.start.step, "finished_starts": seen}
    finish_run(uploader_for(address, ada, 2, **job), 50)
    assert result(address) == (identity.start.id, 50)


def test_result_does_not_wait_for_a_peer_that_has_nothing_to_add(address: str, ada: Path, bob: Path) -> None:
    """Nor does a repeated command reopen the run."""
    uploaders = [uploader_for(address, directory) for directory in (ada, bob)]
    for directory in (ada, bob):
        save_replicated(directory, 30)
    poll_until(lambda: stored_steps(address) == stored_steps(address, "bob") == [30], *uploaders)
    uploaders[1].close()
    save_replicated(ada, 40)
    finish_run(uploaders[0], 40)
    assert result(address) == (FIRST.start.id, 40)
    finish_run(uploader_for(address, ada, 2, identity=restarted(FIRST, 40), resumed_step=40), None)
    assert result(address) == (FIRST.start.id, 40)


def test_index_that_arrives_after_its_request_has_failed_does_not_undo_the_end(
    address: str, ada: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = SharedDirectory.write
    delayed = []

    def time_out(store: SharedDirectory, name: str, data: bytes) -> None:
        if "/index/" not in name:
            return write(store, name, data)
        delayed.append((store, name, data))
        raise TimeoutError("timed out")

    uploader = uploader_for(address, ada)
    uploader.poll()
    save_replicated(ada, 40, absent=["bob"])
    with monkeypatch.context() as patch:
        patch.setattr(SharedDirectory, "write", time_out)
        poll_until(lambda: delayed, uploader)
    finish_run(uploader, 40)
    write(*delayed[0])
    assert Bucket(address).read_index("ada").final_step == 40
    assert result(address) == (FIRST.start.id, 40)
