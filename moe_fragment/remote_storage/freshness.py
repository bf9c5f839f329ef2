"""Finds out whether a run has continued elsewhere since a directory last held its newest checkpoint."""

from __future__ import annotations

from pathlib import Path

from moe_fragment.catalog.run import list_run
from moe_fragment.remote_storage.bucket import OutageError, RemoteStorageError
from moe_fragment.remote_storage.index import ClusterIndex
from moe_fragment.remote_storage.mirror import NoRunError, open_run
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.run_directory import CheckpointError


def check_up_to_date(run: Path) -> list[str]:
    """Compare a run directory with the run's bucket, if it has one. Return a warning if that cannot be read.

    Raises:
        CheckpointError: the bucket has later work.
    """
    directories = sorted(run.glob("*/"))
    records = {path.name: record for path in directories if (record := SyncRecord.read(path))}
    if not records:
        return []
    address = next(iter(records.values())).address
    try:
        indexes = open_run(address).read_indexes()
    except NoRunError:
        return []
    except (RemoteStorageError, OutageError) as error:
        return [f"The run may have continued elsewhere, because its bucket could not be checked: {error}."]
    # The directory is listed last, so that a live run cannot upload a step that the listing lacks.
    pieces = list_run(directories).pieces
    own_step = max((piece.step for piece in pieces), default=0)
    digests = {piece.digest for piece in pieces}
    uploaded_step = max((index.newest_step for index in indexes.values()), default=0)
    if uploaded_step > own_step or any(
        _was_replaced(indexes[name], records[name], digests) for name in indexes.keys() & records.keys()
    ):
        raise CheckpointError(
            f"{run}: the run has continued elsewhere, and is now at step {uploaded_step:,} in {address}. Use that "
            "address, or choose a step of this directory with --step NUMBER"
        )
    return []


def _was_replaced(index: ClusterIndex, record: SyncRecord, digests: set[str]) -> bool:
    """Return whether a later attempt has saved something else, possibly at an earlier step after a rollback."""
    if not index.checkpoints or index.attempt <= max(record.attempt, record.own_attempt):
        return False
    return index.checkpoints[-1].digest not in {*digests, record.uploaded_digest}
