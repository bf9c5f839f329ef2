"""Tensor files are written in one pass, from a snapshot or from live tensors, and verified block by block."""

from __future__ import annotations

from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from moe_fragment.checkpoint import staging
from moe_fragment.checkpoint.rank_file import CHECKSUMS, CHUNK_BYTES, RankFile, hash_file, write_rank_file
from moe_fragment.run_directory import DamagedError


@pytest.mark.parametrize("device", ["cpu", pytest.param("cuda", marks=pytest.mark.gpu)])
def test_snapshot_gives_the_same_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, device: str) -> None:
    monkeypatch.setattr(staging, "_BUFFER_BYTES", CHUNK_BYTES + 9)
    monkeypatch.setattr(staging, "spare_memory_bytes", lambda _: 2**40)
    path, buffers = tmp_path / "a.safetensors", staging.StagingBuffers()
    for size in (5, CHUNK_BYTES // 4 + 3, 7):  # the state grows and shrinks
        expected = {
            "flags": torch.tensor([True, False, True]),
            "large": torch.randn(size),
            "strided": torch.randn(3, 4).bfloat16().t(),
            "scalar": torch.tensor(7),
            "empty": torch.empty(2, 0),
        }
        live = {key: tensor.to(device, copy=True) for key, tensor in expected.items()}
        blocking, snapshot = write_rank_file(path, live), buffers.snapshot(live)
        for tensor in live.values():
            tensor.zero_()
        assert write_rank_file(path, snapshot) == blocking
        assert hash_file(path) == blocking["blake2b"]
        library = load_file(path)
        del library[CHECKSUMS]
        ours = {key: tensor.read() for key, tensor in RankFile(tmp_path, blocking).open().items()}
        assert_close([library, ours], [expected] * 2, rtol=0, atol=0)


def test_only_the_blocks_of_a_range_are_read_and_verified(tmp_path: Path) -> None:
    path, values, counters = tmp_path / "a.safetensors", torch.randn(2**18), psutil.Process().io_counters
    before = counters().read_chars
    file = RankFile(tmp_path, write_rank_file(path, {"a": values}))
    with path.open("r+b") as stream:
        stream.seek(800_000)
        stream.write(b"damage")
    assert torch.equal(file.open()["a"].read_bytes(4004, 400_000).view(torch.float32), values[1001:101_001])
    assert 400_000 < counters().read_chars - before < 1.2 * 400_000
    for read in (file.verify, lambda: file.open()["a"].read_bytes(799_000, 1000)):
        with pytest.raises(DamagedError, match="checksum mismatch"):
            read()


@pytest.mark.parametrize("has_blocks", [True, False], ids=["block checksums", "earlier releases"])
def test_no_altered_byte_and_no_foreign_file_goes_unnoticed(tmp_path: Path, has_blocks: bool) -> None:
    path = tmp_path / "a.safetensors"
    write_rank_file(path, {"a": torch.zeros(3), "b": torch.zeros(2)})
    foreign = path.read_bytes()
    entry = write_rank_file(path, {"a": torch.ones(3), "b": torch.zeros(2)})
    if not has_blocks:
        del entry["blocks"]
    RankFile(tmp_path, entry).verify()
    whole = path.read_bytes()
    flipped = [whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :] for at, byte in enumerate(whole)]
    for data in (foreign, whole.replace(b"F32", b"I32"), *flipped):
        with path.open("r+b") as stream:
            stream.write(data)
        with pytest.raises(DamagedError):
            RankFile(tmp_path, entry).verify()


def test_snapshots_of_a_host_take_at_most_half_of_its_spare_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOCAL_SIZE", "8")
    monkeypatch.setattr(staging, "spare_memory_bytes", lambda _: 6400)
    assert staging.StagingBuffers().snapshot({"a": torch.ones(100)})
    with pytest.raises(MemoryError, match="of host memory"):
        staging.StagingBuffers().snapshot({"a": torch.ones(101)})


def test_pinned_buffers_can_be_released(monkeypatch: pytest.MonkeyPatch) -> None:
    """torch's function for this depends on its version, and no run on CPUs calls it."""
    calls = []
    for name in ("_accelerator_emptyHostCache", "_host_emptyCache"):
        if hasattr(torch._C, name):
            monkeypatch.setattr(torch._C, name, lambda: calls.append("emptied"))
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: True)
    buffers = staging.StagingBuffers()
    buffers._is_pinned = True
    buffers.release()
    assert calls == ["emptied"]


def test_limits_of_enclosing_cgroups_apply(tmp_path: Path) -> None:
    for name, text in {
        "proc/self/cgroup": "0::/job/task\n3:cpu:/\n4:memory:/docker/1\n",
        "sys/fs/cgroup/job/task/memory.max": "max",
        "sys/fs/cgroup/job/memory.max": "1000",
        "sys/fs/cgroup/job/memory.current": "900",
        "sys/fs/cgroup/job/memory.stat": "active_file 20\ninactive_file 3",
        "sys/fs/cgroup/memory/memory.limit_in_bytes": "500",
        "sys/fs/cgroup/memory/memory.usage_in_bytes": "100",
        "sys/fs/cgroup/memory/memory.stat": "total_active_file 50\ntotal_inactive_file 6",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert [*staging.cgroup_free_bytes(tmp_path)] == [123, 456]
