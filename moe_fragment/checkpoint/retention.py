"""Replaces and deletes checkpoints in a cluster's run directory.

A checkpoint is replaced by renaming directories. If the process is killed midway, either the old or the new checkpoint
is still complete, and `checkpoint_path` finds it.
"""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Sequence
from pathlib import Path

from moe_fragment.run_directory import (
    MANIFEST,
    checkpoint_path,
    final_path,
    partial_path,
    replaced_path,
    saved_steps,
    step_of,
)


def promote_checkpoint(run: Path, step: int) -> None:
    """Rename a fully written checkpoint from its temporary path to its final path.

    An existing checkpoint of the same step is moved aside. It stays on disk until `keep_only` deletes it.
    """
    final, aside = final_path(run, step), replaced_path(run, step)
    if final.exists():
        if checkpoint_path(run, step) == final:
            _remove(aside)
            final.rename(aside)
        else:
            _remove(final)  # the checkpoint that was set aside is the valid one
    partial_path(run, step).rename(final)
    fsync_path(final.parent)


def restore_replaced(run: Path, step: int) -> None:
    """Restore the previous checkpoint of `step`, and delete the checkpoint that replaced it.

    When a step is saved twice, `promote_checkpoint` keeps the previous checkpoint as a backup. Call this function
    before `keep_only` deletes that backup.
    """
    final, aside = final_path(run, step), replaced_path(run, step)
    _remove(final)
    aside.rename(final)
    fsync_path(final.parent)


def delete_after(run: Path, step: int) -> None:
    """Delete the checkpoints of all steps after `step`."""
    keep_only(run, [saved for saved in saved_steps(run) if saved <= step])


def keep_only(run: Path, steps: Sequence[int]) -> None:
    """Delete all checkpoints except those of `steps`, including leftovers from interrupted saves."""
    kept = {checkpoint_path(run, step) for step in steps}
    for path in (run / "checkpoints").glob("step-*"):
        if step_of(path) is not None and path not in kept:
            _remove(path)


def _remove(path: Path) -> None:
    """Delete a checkpoint, manifest first, so that a half-deleted one is never considered valid."""
    with contextlib.suppress(OSError):
        (path / MANIFEST).unlink(missing_ok=True)
        shutil.rmtree(path, ignore_errors=True)


def fsync_path(path: Path) -> None:
    """Flush a file or directory to disk."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
