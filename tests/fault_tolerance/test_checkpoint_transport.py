"""A streamed checkpoint equals its source, and damage or a lost peer is reported."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import torch

from benchmarks.fault_tolerance.state_transfer import KINDS, write_source
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.rank_file import CHUNK_BYTES
from moe_fragment.fabric import Fabric
from moe_fragment.fault_tolerance.checkpoint_transport import Inbox, serialize_checkpoint
from moe_fragment.fault_tolerance.expert_backup import ARRIVING, store_copy
from moe_fragment.fault_tolerance.rail_transfer import transfer
from moe_fragment.run_directory import checkpoint_path
from tests.fabric.pair import fabrics, together

SIZES = {"large": CHUNK_BYTES // 4 + 5, "large.bias": 3, "unwanted": 10_000}
WANTED = ["large", "large.bias"]


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Checkpoint:
    return Checkpoint(write_source(tmp_path_factory.mktemp("source"), SIZES))


@pytest.mark.parametrize(
    ("count", "options", "bytes_per_parameter"),
    [(3, {}, 16), (2, {"local": True}, 20), (1, {"half_moments": True}, 12)],
)
def test_equal_shares_rebuild_the_wanted_state(
    source: Checkpoint, tmp_path: Path, count: int, options: dict[str, Any], bytes_per_parameter: int
) -> None:
    inboxes = [Inbox(tmp_path / ARRIVING, "ada", index) for index in range(count)]
    for index, inbox in enumerate(inboxes):
        sizes = []
        for message in serialize_checkpoint(source, WANTED, buffers=True, share=(index, count), **options):
            assert not inbox.is_complete
            inbox.take(message)
            sizes.append(len(message))
        assert max(sizes) <= CHUNK_BYTES + 8
        assert sum(sizes) == pytest.approx(bytes_per_parameter * SIZES["large"] / count, abs=2000)
    store_copy(tmp_path, inboxes[0].manifest(), [file for inbox in inboxes for file in inbox.files])
    copy = Checkpoint(checkpoint_path(tmp_path, 1))
    for kind in KINDS:
        assert copy.names(kind) == WANTED
        origin = "outer_weight" if kind == "weight" and "local" not in options else kind
        dtype = torch.bfloat16 if "half_moments" in options and "exp_avg" in kind else torch.float32
        for name in WANTED:
            expected = source.read(origin, name, 0, SIZES[name]).to(dtype).float()
            assert torch.equal(copy.read(kind, name, 0, SIZES[name]), expected)


def test_a_flipped_bit_is_refused(source: Checkpoint, tmp_path: Path) -> None:
    header, data = serialize_checkpoint(source, ["large.bias"], buffers=True)
    data[5] ^= 1
    with contextlib.closing(Inbox(tmp_path, "ada")) as inbox:
        inbox.take(header)
        with pytest.raises(ValueError, match="from ada was corrupted in transit"):
            inbox.take(data)
    assert not inbox.files


@pytest.mark.parametrize("lost", [None, 0, 1], ids=["nobody", "donor", "receiver"])
def test_all_clusters_notice_a_loss_midway(source: Checkpoint, tmp_path: Path, lost: int | None) -> None:
    fleet = fabrics(3)
    inboxes = [Inbox(tmp_path, "ada") for _ in range(3)]
    connected = threading.Barrier(3)

    def serialize(share: tuple[int, int]) -> Iterator[torch.Tensor]:
        for index, message in enumerate(serialize_checkpoint(source, WANTED, buffers=True, share=share)):
            if index == 2 and lost is not None:
                fleet[lost].leave()
            yield message

    def run(fabric: Fabric) -> str | None:
        with contextlib.closing(fabric), fabric.commit_scope(1):
            # The first messages fit into the socket buffers, so the receiver could leave before it has links to close.
            connected.wait()
            return transfer(fabric, 0, 1, serialize, inboxes[fabric.cluster], 60.0)

    for error in together(fleet, run):
        assert error is None if lost is None else str(error).startswith("the transfer to bob failed")
    assert [inbox.is_complete for inbox in inboxes] == [False, lost is None, False]
