"""Tensor files are read as the safetensors library reads them, but without blocking heartbeat threads."""

from __future__ import annotations

import ctypes
import io
import json
import os
import pickle
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch.testing import assert_close

from moe_fragment.checkpoint.format import Checkpoint, seal
from moe_fragment.checkpoint.rank_file import write_rank_file
from moe_fragment.checkpoint.retention import promote_checkpoint
from moe_fragment.fault_tolerance.checkpoint_transport import serialize_checkpoint
from moe_fragment.models.pretrained.tensors import fingerprint, open_safetensors, open_tensors
from moe_fragment.run_directory import checkpoint_path, partial_path
from tests.checkpoint.test_format import write
from tests.patience import scale_timeout

GIL_TRACER = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdio.h>
#include <string.h>
long readlink(const char *, char *, size_t);
static void trace(int fd) {
    char link[64], path[4096] = {0};
    sprintf(link, "/proc/self/fd/%d", fd);
    if (readlink(link, path, 4095) > 0 && strstr(path, "/slow-storage/")) {
        int (*holds_gil)(void) = dlsym(RTLD_DEFAULT, "PyGILState_Check");
        if (holds_gil()) dprintf(1, "%s\n", strrchr(path, '/') + 1);
    }
}
#define WRAP(name, fd) long name(long a, long b, long c, long d, long e, long f) { \
    trace(fd); \
    return ((long (*)(long, long, long, long, long, long))dlsym(RTLD_NEXT, #name))(a, b, c, d, e, f); }
WRAP(read, a) WRAP(pread, a) WRAP(pread64, a) WRAP(preadv64, a) WRAP(preadv64v2, a) WRAP(write, a)
"""
"""A preloaded library that prints the name of each file in `slow-storage` that is read or written under the GIL."""


def received(run: Path, tensors: dict[str, torch.Tensor]) -> Checkpoint:
    """Store `tensors` in the way that a backup from a peer is stored."""
    write(run / "peer", 1, 0.0)
    path = partial_path(run, 1) / "part.safetensors"
    path.parent.mkdir(parents=True)
    seal(run, Checkpoint(checkpoint_path(run / "peer", 1)).manifest, [write_rank_file(path, tensors)])
    promote_checkpoint(run, 1)
    return Checkpoint(checkpoint_path(run, 1))


def can_load_legacy_format() -> bool:
    """Return whether torch still loads its format from before 1.6 with `weights_only`. Release 2.16 does not."""
    file = io.BytesIO()
    torch.save({}, file, _use_new_zipfile_serialization=False)
    file.seek(0)
    try:
        torch.load(file, weights_only=True)
    except pickle.UnpicklingError:
        return False
    return True


def use_every_reader(home: Path) -> None:
    checkpoint = received(home, {"weight|a|0": torch.ones(1), "buffer|b|0": torch.ones(2)})
    assert checkpoint.tensors("weight")
    assert len([*serialize_checkpoint(checkpoint, ["a"], buffers=True)]) == 2
    names = ["model.safetensors", "zip.bin"]
    if can_load_legacy_format():
        names.append("legacy.bin")
    for name in names:
        tensors = open_tensors([home / name])
        assert fingerprint(tensors)
        assert tensors["a"].read().all()
    with (home / "control").open("w+b") as file:
        ctypes.PyDLL(None).read(file.fileno(), None, 0)  # PyDLL keeps the GIL


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("cc"), reason="the tracer needs a C compiler")
def test_no_reader_waits_for_storage_under_the_gil(tmp_path: Path) -> None:
    tracer, home, tensors = tmp_path / "tracer.so", tmp_path / "slow-storage", {"a": torch.ones(10_000)}
    subprocess.run(
        ["cc", "-shared", "-fPIC", "-o", tracer, "-xc", "-", "-ldl"], input=GIL_TRACER.encode(), check=True
    )
    home.mkdir()
    save_file(tensors, home / "model.safetensors")
    torch.save(tensors, home / "zip.bin")
    torch.save(tensors, home / "legacy.bin", _use_new_zipfile_serialization=False)
    code = f"from tests.checkpoint.test_tensor_reading import *; use_every_reader(Path({str(home)!r}))"
    output = subprocess.check_output(
        [sys.executable, "-c", code],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "LD_PRELOAD": str(tracer)},
        text=True,
        timeout=scale_timeout(120),
    )
    assert output.split() == ["control"]


@pytest.mark.skipif(can_load_legacy_format(), reason="this release of torch loads the legacy format")
def test_legacy_format_is_refused_with_its_cause(tmp_path: Path) -> None:
    path = tmp_path / "pytorch_model.bin"
    torch.save({"a": torch.ones(2)}, path, _use_new_zipfile_serialization=False)
    with pytest.raises(ValueError, match=r"pytorch_model\.bin .* before 1\.6.* convert it to safetensors"):
        open_tensors([path])


def test_short_reads_match_the_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path, preadv = tmp_path / "a.safetensors", os.preadv
    tensors = {
        f"{dtype} {shape}": (100 * torch.rand(shape)).to(dtype)
        for dtype in (torch.float32, torch.bfloat16, torch.int64, torch.uint8, torch.bool)
        for shape in ((), (0,), (2, 0), (3, 5))
    }
    save_file(tensors, path, {"format": "pt"})
    monkeypatch.setattr(os, "preadv", lambda file, buffers, offset: preadv(file, [buffers[0][:7]], offset))
    actual = {key: tensor.read() for key, tensor in open_safetensors(path).items()}
    assert_close(actual, load_file(path), rtol=0, atol=0)


def test_ranges_of_a_deleted_checkpoint_stay_readable(tmp_path: Path) -> None:
    values = torch.arange(10.0)
    checkpoint = received(tmp_path, {"weight|a|0": values[:4], "weight|a|4": values[4:].bfloat16()})
    checkpoint.verify()
    shutil.rmtree(checkpoint.path)
    for start, end in ((0, 10), (2, 7), (5, 9)):
        assert torch.equal(checkpoint.read("weight", "a", start, end - start), values[start:end])
    descriptors = psutil.Process().num_fds()
    del checkpoint
    assert psutil.Process().num_fds() < descriptors


ENTRY = {"dtype": "F32", "shape": [2], "data_offsets": [0, 8]}


@pytest.mark.parametrize(
    ("header", "data_bytes"),
    [
        ({"a": ENTRY}, 7),
        ({"a": ENTRY}, 9),
        ({"a": ENTRY, "b": ENTRY}, 8),
        ({"a": {**ENTRY, "shape": [3]}}, 8),
        ({"a": {**ENTRY, "shape": [-1, -2]}}, 8),
        ({"a": {}}, 0),
        ([], 0),
    ],
)
def test_files_that_the_library_rejects_are_rejected(tmp_path: Path, header: Any, data_bytes: int) -> None:
    path, text = tmp_path / "a.safetensors", json.dumps(header).encode()
    path.write_bytes(len(text).to_bytes(8, "little") + text + bytes(data_bytes))
    with pytest.raises(SafetensorError):
        load_file(path)
    with pytest.raises(ValueError, match=r"^a\.safetensors has "):
        open_safetensors(path)
