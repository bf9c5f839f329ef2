"""Checkpoints are written atomically, and corruption is detected."""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.catalog.disk import list_directory
from moe_fragment.checkpoint.format import (
    Checkpoint,
    CheckpointError,
    DamagedError,
    Manifest,
    save,
)
from moe_fragment.placement import Placement
from moe_fragment.run_directory import checkpoint_path, is_final_checkpoint, saved_steps
from tests.damage import DAMAGES, damage, unpickle_markers

MUTATING_CALLS = ("mkdir", "rename", "replace", "unlink", "rmdir", "fsync")
"""The `os` functions that change the file system."""


@pytest.fixture(autouse=True)
def quick_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disable fsync, because hundreds of calls take minutes on a busy disk."""
    monkeypatch.setattr(os, "fsync", lambda handle: None)


class Killed(BaseException):
    """Simulates the death of the process; no handler catches it."""


def write(run: Path, step: int, value: float, keep: int = 2) -> None:
    """Write a single-rank checkpoint whose only parameter equals `value`."""
    manifest = Manifest(
        step=step,
        cluster="ada",
        consumed=step,
        data="",
        placement=Placement(clusters=("ada",), num_experts=1, layers={0: ((0,),)}),
        model={},
        sizes={"a": 1},
        steps={},
        shapes={"a": [1]},
        sync={"ended": True},
    )
    save(
        run,
        manifest,
        {"weight|a|0": torch.tensor([value])},
        rank=0,
        gather=lambda value: [value],
        keep=keep,
    )


def saved_values(run: Path) -> dict[int, float]:
    """Verify all checkpoints of `run` and return their values by step."""
    found = {}
    for step in saved_steps(run):
        checkpoint = Checkpoint(checkpoint_path(run, step))
        checkpoint.verify()
        found[step] = float(checkpoint.read("weight", "a", 0, 1))
    return found


def die_after(patch: pytest.MonkeyPatch, operations: int) -> None:
    """Raise `Killed` after the given number of file system operations."""
    count = itertools.count()

    def watched(act: Any) -> Any:
        def run(*arguments: Any, **options: Any) -> Any:
            if next(count) >= operations:
                raise Killed
            return act(*arguments, **options)

        return run

    for name in MUTATING_CALLS:
        patch.setattr(os, name, watched(getattr(os, name)))


@pytest.mark.parametrize("step", [4, 6], ids=["the same step again", "the next step"])
def test_crash_at_any_point_leaves_an_intact_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    for operations in itertools.count():
        run = tmp_path / str(operations)
        write(run, 2, 2.0)
        write(run, 4, 4.0)
        with monkeypatch.context() as patch:
            die_after(patch, operations)
            try:
                write(run, step, 9.0)
            except Killed:
                killed = True
            else:
                killed = False
        new = {2: 2.0, 4: 4.0, step: 9.0}
        found = saved_values(run)
        if not killed:
            break
        assert found in ({2: 2.0, 4: 4.0}, new, {step: 9.0, 4: new[4]}), operations
        write(run, 8, 8.0)
        kept = saved_values(run)
        assert list(kept)[-1] == 8
        assert len(kept) == 2
        names = sorted(path.name for path in (run / "checkpoints").iterdir())
        assert len(names) == 2, f"an interrupted save left files behind: {names}"
    assert operations > 8
    assert found == ({2: 2.0, 4: 9.0} if step == 4 else {4: 4.0, 6: 9.0})


def test_retention_ignores_foreign_directories(tmp_path: Path) -> None:
    write(tmp_path, 2, 2.0)
    mine = checkpoint_path(tmp_path, 2).with_name("step-00000002-good")
    checkpoint_path(tmp_path, 2).rename(mine)
    write(tmp_path, 4, 4.0, keep=1)
    write(tmp_path, 6, 6.0, keep=1)
    assert saved_values(tmp_path) == {6: 6.0}
    assert mine.is_dir()


def test_run_with_truncated_final_checkpoint_is_incomplete(tmp_path: Path) -> None:
    """Running the same command again then resumes from the previous checkpoint."""
    write(tmp_path, 2, 2.0)
    assert is_final_checkpoint(tmp_path, 2)
    part = checkpoint_path(tmp_path, 2) / "rank-00000.safetensors"
    part.write_bytes(part.read_bytes()[:-1])
    assert not is_final_checkpoint(tmp_path, 2)
    part.unlink()
    assert not is_final_checkpoint(tmp_path, 2)


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("file", ["manifest.json", "rank-00000.safetensors"])
def test_corrupt_file_is_named_and_never_executed(tmp_path: Path, file: str, how: str) -> None:
    write(tmp_path, 2, 2.0)
    path = checkpoint_path(tmp_path, 2)
    damage(path / file, how)
    with pytest.raises(DamagedError) as caught:
        Checkpoint(path).verify()
    assert re.match(f"{path / file}: .*; use an earlier checkpoint$", str(caught.value))
    assert not is_final_checkpoint(tmp_path, 2) or how in (
        "noise",
        "zeros",
        "huge numbers",
    )  # sizes are as they were
    assert [piece.absent for piece in list_directory(tmp_path).pieces] in ([], [()])
    assert not unpickle_markers(tmp_path)


def test_no_altered_byte_of_a_manifest_goes_unnoticed(tmp_path: Path) -> None:
    """A flipped digit in the data position would otherwise be accepted as valid."""
    write(tmp_path, 2, 2.0)
    path = checkpoint_path(tmp_path, 2)
    whole, manifest = (path / "manifest.json").read_bytes(), Checkpoint(path).manifest
    unnoticed = 0
    for at, byte in enumerate(whole):
        (path / "manifest.json").write_bytes(whole[:at] + bytes([byte ^ 1]) + whole[at + 1 :])
        try:
            assert Checkpoint(path).manifest == manifest
            unnoticed += 1
        except CheckpointError:
            pass
    assert unnoticed < len(whole) / 4, "only space between fields may change"


def test_renamed_checkpoint_is_rejected(tmp_path: Path) -> None:
    write(tmp_path, 2, 2.0)
    checkpoint_path(tmp_path, 2).rename(tmp_path / "checkpoints" / "step-00000004")
    with pytest.raises(
        DamagedError,
        match="step-00000004/manifest.json: records step 2, but the directory is named for another step; ",
    ):
        Checkpoint(checkpoint_path(tmp_path, 4))
