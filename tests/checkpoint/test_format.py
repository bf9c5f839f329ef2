"""Whatever a process dies of while it saves, and whenever: there is a whole checkpoint to go on from."""

from __future__ import annotations

import itertools
import os
import re
from pathlib import Path
from typing import Any

import pytest
import torch

from moe_fragment.checkpoint.format import (
    Checkpoint,
    CheckpointError,
    DamagedError,
    Manifest,
    absent_at,
    save,
)
from moe_fragment.fault_tolerance.expert_backup import kept_copy
from moe_fragment.placement import Placement
from moe_fragment.run_directory import checkpoint_path, is_merged, saved_steps
from tests.damage import DAMAGES, damage, ran

TOUCHING = ("mkdir", "rename", "replace", "unlink", "rmdir", "fsync")
"""Functions of `os` after any of which a disk may look different."""


@pytest.fixture(autouse=True)
def quick_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hundreds of real waits for a disk take minutes where others write to it too."""
    monkeypatch.setattr(os, "fsync", lambda handle: None)


class Killed(BaseException):
    """What nothing handles."""


def write(run: Path, step: int, value: float, keep: int = 2) -> None:
    """A checkpoint of one cluster of one rank, whose only parameter is `value`."""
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


def held(run: Path) -> dict[int, float]:
    """What the checkpoints of `run` say, all of them whole."""
    found = {}
    for step in saved_steps(run):
        checkpoint = Checkpoint(checkpoint_path(run, step))
        checkpoint.verify()
        found[step] = float(checkpoint.read("weight", "a", 0, 1))
    return found


def die_after(patch: pytest.MonkeyPatch, operations: int) -> None:
    """Let so many operations happen, and none after."""
    count = itertools.count()

    def watched(act: Any) -> Any:
        def run(*arguments: Any, **options: Any) -> Any:
            if next(count) >= operations:
                raise Killed
            return act(*arguments, **options)

        return run

    for name in TOUCHING:
        patch.setattr(os, name, watched(getattr(os, name)))


@pytest.mark.parametrize("step", [4, 6], ids=["the same step again", "the next step"])
def test_death_at_any_moment_leaves_a_whole_checkpoint(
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
        found = held(run)
        if not killed:
            break
        assert found in ({2: 2.0, 4: 4.0}, new, {step: 9.0, 4: new[4]}), operations
        write(run, 8, 8.0)
        kept = held(run)
        assert list(kept)[-1] == 8
        assert len(kept) == 2
        names = sorted(path.name for path in (run / "checkpoints").iterdir())
        assert len(names) == 2, f"something is left of an interrupted life: {names}"
    assert operations > 8
    assert found == ({2: 2.0, 4: 9.0} if step == 4 else {4: 4.0, 6: 9.0})


def test_what_somebody_else_has_put_there_stays(tmp_path: Path) -> None:
    write(tmp_path, 2, 2.0)
    mine = checkpoint_path(tmp_path, 2).with_name("step-00000002-good")
    checkpoint_path(tmp_path, 2).rename(mine)
    write(tmp_path, 4, 4.0, keep=1)
    write(tmp_path, 6, 6.0, keep=1)
    assert held(tmp_path) == {6: 6.0}
    assert mine.is_dir()


def test_a_run_whose_last_checkpoint_is_cut_short_is_not_complete(tmp_path: Path) -> None:
    """So that the same command goes on from the one before, and writes it again."""
    write(tmp_path, 2, 2.0)
    assert is_merged(tmp_path, 2)
    part = checkpoint_path(tmp_path, 2) / "rank-00000.safetensors"
    part.write_bytes(part.read_bytes()[:-1])
    assert not is_merged(tmp_path, 2)
    part.unlink()
    assert not is_merged(tmp_path, 2)


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("file", ["manifest.json", "rank-00000.safetensors"])
def test_damage_is_named_and_nothing_runs(tmp_path: Path, file: str, how: str) -> None:
    write(tmp_path, 2, 2.0)
    path = checkpoint_path(tmp_path, 2)
    damage(path / file, how)
    with pytest.raises(DamagedError) as caught:
        Checkpoint(path).verify()
    assert re.match(f"{path / file}: .*; use an earlier checkpoint$", str(caught.value))
    assert not is_merged(tmp_path, 2) or how in ("noise", "zeros", "huge numbers")  # sizes are as they were
    assert absent_at(tmp_path, 2) == []
    assert not ran(tmp_path)


def test_no_altered_byte_of_a_manifest_goes_unnoticed(tmp_path: Path) -> None:
    """Such as another digit in the number of sequences that were read, which is as good as any."""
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


def test_a_manifest_says_which_step_it_is_of(tmp_path: Path) -> None:
    write(tmp_path, 2, 2.0)
    checkpoint_path(tmp_path, 2).rename(tmp_path / "checkpoints" / "step-00000004")
    with pytest.raises(DamagedError, match="step-00000004/manifest.json: is of step 2; "):
        Checkpoint(checkpoint_path(tmp_path, 4))


@pytest.mark.parametrize("how", DAMAGES)
def test_the_newest_whole_copy_of_a_cluster_counts(
    tmp_path: Path, how: str, caplog: pytest.LogCaptureFixture
) -> None:
    copies = tmp_path / "copies" / "ada"
    assert kept_copy(tmp_path, "ada") is None
    write(copies, 2, 2.0)
    write(copies, 4, 4.0)
    damage(checkpoint_path(copies, 4) / "rank-00000.safetensors", how)
    found = kept_copy(tmp_path, "ada")
    assert found is not None
    assert found.manifest.step == 2
    assert f"{checkpoint_path(copies, 4)}/rank-00000.safetensors: " in caplog.text
    damage(checkpoint_path(copies, 2) / "manifest.json", how)
    assert kept_copy(tmp_path, "ada") is None
    assert not ran(tmp_path)


def test_the_run_directory_of_a_lost_cluster_is_as_good_as_a_copy(tmp_path: Path) -> None:
    write(tmp_path / "ada", 2, 2.0)
    write(tmp_path / "ada", 4, 4.0)
    write(tmp_path / "bob" / "copies" / "ada", 3, 3.0)
    found = [kept_copy(tmp_path / "bob", "ada", gone=gone) for gone in (False, True)]
    assert [copy.manifest.step for copy in found if copy] == [3, 4]
