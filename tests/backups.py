"""Finds the expert backups in a run directory."""

import contextlib
from pathlib import Path

from moe_fragment.catalog.disk import BACKUPS
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.run_directory import CheckpointError, checkpoint_path, saved_steps


def latest_backup(directory: Path, cluster: str) -> Checkpoint | None:
    """Return the backup of `cluster` in another cluster's run directory, if it has an intact one."""
    folder = directory / BACKUPS / cluster
    with contextlib.suppress(CheckpointError):  # there is none, or it is being replaced
        backup = Checkpoint(checkpoint_path(folder, max(saved_steps(folder), default=0)))
        backup.verify()
        return backup
    return None
