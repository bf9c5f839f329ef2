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

_MAX_UNCERTAIN_STEPS = 4
"""Bounds the disk space in use if a cluster is lost or rejoins in every checkpoint interval."""


class ProtectedSteps:
    """Tracks which of a cluster's saves the other clusters have completed too, as an input to `deletable`.

    Clusters do not report their saves to each other. A cluster infers them from the others' training progress. With
    `lockstep`, the clusters vote on every step, so that progress is always known.
    """

    def __init__(self, *, lockstep: bool) -> None:
        self.common: int | None = None
        """The newest step that all its participants are known to have saved."""
        self._lockstep = lockstep
        self._reached = 0
        self._unconfirmed: list[int] = []
        """The first and last step after `common` that a cluster has saved if it has got as far as this one."""
        self._in_flight: int | None = None
        """The step of the last save, for as long as another cluster may still be writing it."""
        self._before_last: int | None = None
        """The value of `common` before the last save."""
        self._last_two: list[int] = []
        """The latest saves. A cluster that dies during the last one has completed the one before."""
        self._uncertain: list[int] = []
        """Steps that may be complete, but that no progress can confirm. They are kept until a later step is."""

    @property
    def steps(self) -> set[int]:
        """The steps whose checkpoints must not be deleted."""
        uncertain = [step for step in self._uncertain if step > (self.common or 0)]
        steps = (self.common, *uncertain, *self._unconfirmed, self._in_flight)
        return {step for step in steps if step is not None}

    def add(self, step: int, *, background: bool) -> None:
        """Record that all clusters save `step`. With `background`, they train on while they write it."""
        self._finish()  # a cluster has only one save in flight
        self._before_last = self.common
        self._in_flight = step
        self._last_two = [*self._last_two[-1:], step]
        if not background:
            self._finish()

    def add_uncertain(self, step: int) -> None:
        """Record a save that the other clusters may or may not have made too."""
        self._uncertain = sorted({*self._uncertain, step})[-_MAX_UNCERTAIN_STEPS:]

    def confirm_idle(self, step: int) -> None:
        """Record that no cluster runs training step `step` before its background save has finished."""
        self._finish()
        if self._reached == step:
            self.confirm_step(step)

    def confirm_step(self, step: int) -> None:
        """Record that all clusters have reached `step`, which is this cluster's current step."""
        self._reached = step
        if self._unconfirmed:
            self.common = self._unconfirmed[-1]
            self._unconfirmed = []

    def record_rejoin(self) -> None:
        """Record that a cluster was lost or restarted, and may therefore never have finished the last save."""
        if self._lockstep and self._in_flight is None and self._before_last is not None:
            self._in_flight = self.common
            self.common = self._before_last
        for step in (*self._unconfirmed, *self._last_two, self._in_flight):
            if step is not None:
                self.add_uncertain(step)
        self._unconfirmed = []
        self._in_flight = None

    def _finish(self) -> None:
        if self._in_flight is None:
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
        if not piece.has_trunk and not piece.is_set_aside and not any(path.parent.glob("step-*")):
            shutil.rmtree(path.parent.parent, ignore_errors=True)  # the folder of that cluster's copies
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
