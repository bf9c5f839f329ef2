"""Arranges a cluster's run directory for a start, and undoes that if the fleet refuses to start.

Afterwards, `checkpoints/` holds only steps that the start continues, and all others are in `set_aside/`. The changes
are renames, and the catalog finds a checkpoint in either folder, so a process may die at any point.
"""

from __future__ import annotations

import contextlib
import secrets
from pathlib import Path

from moe_fragment.catalog.disk import DAMAGED, SET_ASIDE, write_identity
from moe_fragment.catalog.first_saves import record_save
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Kind, Piece
from moe_fragment.catalog.retention import Retention
from moe_fragment.catalog.run import publish_listing
from moe_fragment.checkpoint.retention import fsync_path, prune, remove_checkpoint
from moe_fragment.run_directory import final_path, partial_path


class CheckpointTransaction:
    """The changes that one start makes to the checkpoints in `directory`. Only a cluster's first rank uses it."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._renames: list[tuple[Path, Path]] = []
        self._step = 0

    def apply(self, catalog: Catalog, identity: Identity, step: int, chosen: Path | None) -> list[Piece]:
        """Make the directory `chosen` the cluster's newest checkpoint, which is of `step`.

        Returns:
            The trained checkpoints of other steps that were set aside.
        """
        self._step = step
        moved = []
        for piece in (*catalog.pieces, *catalog.damaged):
            path = Path(piece.path)
            is_own = piece.kind is Kind.DISK and piece.host == piece.cluster == self._directory.name
            if not is_own or path == chosen or not path.exists() or not _must_move(piece, identity, step):
                continue
            suffix = DAMAGED if piece.damage else ""
            self._rename(
                path, self._directory / SET_ASIDE / f"step-{piece.step:08d}-{secrets.token_hex(4)}{suffix}"
            )
            if piece.step not in (0, step) and not piece.damage:
                moved.append(piece)
        final = final_path(self._directory, step)
        if chosen not in (None, final):
            assert chosen is not None
            remove_checkpoint(final)  # what an interrupted deletion has left
            self._rename(chosen, final)
        return moved

    def commit(self, identity: Identity) -> None:
        """Record the start, and delete the checkpoints and copies that the chosen checkpoint replaces."""
        write_identity(self._directory, identity)
        if self._step:
            record_save(self._directory, self._step)
        policy = Retention(cluster=self._directory.name, identity=identity, keep=None, confirmed=self._step)
        prune(self._directory, policy)
        publish_listing(self._directory)

    def roll_back(self) -> None:
        """Undo `apply`, and delete a checkpoint that was rebuilt for it."""
        while self._renames:
            source, target = self._renames.pop()
            target.rename(source)
        remove_checkpoint(partial_path(self._directory, self._step))
        with contextlib.suppress(OSError):  # it is not empty
            (self._directory / SET_ASIDE).rmdir()

    def _rename(self, source: Path, target: Path) -> None:
        target.parent.mkdir(exist_ok=True)
        source.rename(target)
        self._renames.append((source, target))
        fsync_path(target.parent)


def _must_move(piece: Piece, identity: Identity, step: int) -> bool:
    path = Path(piece.path)
    if piece.damage:
        return path.suffix != DAMAGED
    is_continued = piece.step < step and identity.includes(piece.identity, piece.step)
    return not is_continued and path.parent.name != SET_ASIDE
