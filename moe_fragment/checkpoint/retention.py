"""Which checkpoints stand in a cluster's run directory: how one takes the place of another, and which are removed.

Renames only, so that a process may be killed at any moment; `directory.py` says which of several counts.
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


def take_place(run: Path, step: int) -> None:
    """Have a sealed checkpoint count; another of the same step waits aside until `keep_only`.

    Raises:
        OSError: it cannot be renamed.
    """
    final, aside = final_path(run, step), replaced_path(run, step)
    if final.exists():
        if checkpoint_path(run, step) == final:
            _remove(aside)
            final.rename(aside)
        else:
            _remove(final)  # the one aside is the one that counts
    partial_path(run, step).rename(final)
    sync_path(final.parent)


def put_back(run: Path, step: int) -> None:
    """Undo `take_place`, if there has been no `keep_only`.

    Raises:
        OSError: it cannot be renamed.
    """
    final, aside = final_path(run, step), replaced_path(run, step)
    _remove(final)
    aside.rename(final)
    sync_path(final.parent)


def forget_later(run: Path, step: int) -> None:
    """Remove the checkpoints of later steps: the run goes on from this one."""
    keep_only(run, [saved for saved in saved_steps(run) if saved <= step])


def keep_only(run: Path, steps: Sequence[int]) -> None:
    """Remove all checkpoints but those of `steps`, and what interrupted lives have left of others."""
    kept = {checkpoint_path(run, step) for step in steps}
    for path in (run / "checkpoints").glob("step-*"):
        if step_of(path) is not None and path not in kept:
            _remove(path)


def _remove(path: Path) -> None:
    """Its manifest first: half a checkpoint must not count as one."""
    with contextlib.suppress(OSError):
        (path / MANIFEST).unlink(missing_ok=True)
        shutil.rmtree(path, ignore_errors=True)


def sync_path(path: Path) -> None:
    """Have the disk keep a file or directory as it is now."""
    handle = os.open(path, os.O_RDONLY)
    try:
        os.fsync(handle)
    finally:
        os.close(handle)
