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

from moe_fragment.catalog.disk import SET_ASIDE, list_directory
from moe_fragment.catalog.first_saves import record_save
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.retention import Retention, deletable
from moe_fragment.run_directory import (
    MANIFEST,
    checkpoint_path,
    final_path,
    partial_path,
    replaced_path,
    step_of,
)


class ProtectedSteps:
    """Tracks which of a cluster's saves the other clusters have completed too, as an input to `deletable`.

    Clusters do not report their saves to each other. A cluster infers them from the others' training progress. With
    `lockstep`, the clusters vote on every step, so that progress is always known.
    """

    def __init__(self, *, lockstep: bool) -> None:
        self.common: int | None = None
        """The newest step that all its participants are known to have saved."""
        self._lockstep, self._reached = lockstep, 0
        self._unconfirmed: list[int] = []
        """The first and last step after `common` that a cluster has saved if it has got as far as this one."""
        self._in_flight: int | None = None
        """The step of the last save, for as long as another cluster may still be writing it."""
        self._may_have_failed = False
        self._before_last: int | None = None
        """The value of `common` before the last save."""
        self._before_rejoin: list[int] = []
        """Steps that were unconfirmed when a cluster restarted. Its later progress does not prove that it has them."""

    @property
    def steps(self) -> set[int]:
        """The steps whose checkpoints must not be deleted."""
        steps = (self.common, *self._before_rejoin, *self._unconfirmed, self._in_flight)
        return {step for step in steps if step is not None}

    def add(self, step: int, *, background: bool) -> None:
        """Record that all clusters save `step`. With `background`, they train on while they write it."""
        self._finish()  # a cluster has only one save in flight
        self._before_last = self.common
        self._in_flight, self._may_have_failed = step, False
        if not background:
            self._finish()

    def confirm_idle(self, step: int) -> None:
        """Record that no cluster runs training step `step` before its background save has finished."""
        self._finish()
        if self._reached == step:
            self.confirm_step(step)

    def confirm_step(self, step: int) -> None:
        """Record that all clusters have reached `step`, which is this cluster's current step."""
        self._reached = step
        if self._unconfirmed:
            self.common, self._unconfirmed, self._before_rejoin = self._unconfirmed[-1], [], []

    def record_rejoin(self) -> None:
        """Record that a cluster was lost or restarted, and may therefore never have finished the last save."""
        if self._lockstep and self._in_flight is None and self._before_last is not None:
            self._in_flight = self.common
            self.common = self._before_last
        self._may_have_failed = True
        self._before_rejoin, self._unconfirmed = self._unconfirmed or self._before_rejoin, []

    def _finish(self) -> None:
        if self._in_flight is None or self._may_have_failed:
            return
        if self._lockstep:
            self.common = self._in_flight
        else:
            self._unconfirmed = [*self._unconfirmed[:1], self._in_flight]
        self._in_flight = None


def promote_checkpoint(run: Path, step: int) -> None:
    """Rename a fully written checkpoint from its temporary path to its final path.

    An existing checkpoint of the same step is moved aside. It stays on disk until `keep_only` deletes it.
    """
    final, aside = final_path(run, step), replaced_path(run, step)
    if final.exists():
        if checkpoint_path(run, step) == final:
            remove_checkpoint(aside)
            final.rename(aside)
        else:
            remove_checkpoint(final)  # the checkpoint that was set aside is the valid one
    partial_path(run, step).rename(final)
    fsync_path(final.parent)
    if record_save(run, step):
        fsync_path(run)


def prune(run: Path, policy: Retention) -> None:
    """Delete what the catalog of a cluster's run directory no longer needs."""
    catalog = Catalog((list_directory(run),), known=frozenset([policy.cluster]))
    for piece in deletable(catalog, policy):
        path = Path(piece.path)
        remove_checkpoint(path)
        if not piece.has_trunk:  # a cluster's copies have a folder of their own
            shutil.rmtree(path.parent.parent, ignore_errors=True)
    with contextlib.suppress(OSError):  # it is not empty
        (run / SET_ASIDE).rmdir()


def keep_only(run: Path, steps: Sequence[int]) -> None:
    """Delete all checkpoints except those of `steps`, including leftovers from interrupted saves."""
    kept = {checkpoint_path(run, step) for step in steps}
    for path in (run / "checkpoints").glob("step-*"):
        if step_of(path) is not None and path not in kept:
            remove_checkpoint(path)


def remove_checkpoint(path: Path) -> None:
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
