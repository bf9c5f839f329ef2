"""`remote_storage.json` in a cluster's run directory: what the directory last exchanged with the bucket."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from pydantic import BaseModel

from moe_fragment.catalog.best import current_branch, find_best, recorded_best
from moe_fragment.catalog.evaluation import Evaluation
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.restore import plan_restore
from moe_fragment.remote_storage.index import ClusterIndex
from moe_fragment.run_directory import CheckpointError, checkpoint_path, read_manifest

_FILE = "remote_storage.json"


class SyncRecord(BaseModel):
    """The state of the bucket as this cluster last saw it. It can be read without access to the bucket."""

    address: str
    attempt: int = 0
    """The attempt whose files the directory has. If the bucket has a later one, the cluster has run elsewhere since."""
    seen_attempt: int = 0
    """The attempt of the last index that this cluster has read or written. It lags after a start during an outage."""
    own_attempt: int = 0
    """The last attempt that ran in this directory. It has ended if the directory is not locked."""
    encrypted: bool = False
    is_finishing: bool = False
    """Whether training has ended, and the last upload has not."""
    uploaded_step: int = 0
    """The step of the cluster's newest checkpoint in the bucket."""
    uploaded_digest: str = ""
    """The digest of that checkpoint."""
    safe_step: int | None = None
    """The step from which the run would resume after the loss of all disks."""
    safe_at: float | None = None
    """Unix time at which that step was saved."""
    best: Evaluation | None = None
    """The evaluation of the best step that is complete in the bucket."""

    @staticmethod
    def of(address: str, index: ClusterIndex, catalog: Catalog, *, encrypted: bool) -> SyncRecord:
        """Summarize a cluster's `index`, given the `catalog` of the bucket."""
        newest = next(reversed(index.checkpoints), None)
        try:
            safe = plan_restore(catalog).state
        except CheckpointError:
            safe = None
        best = find_best(catalog)
        return SyncRecord(
            address=address,
            attempt=index.attempt,
            seen_attempt=index.attempt,
            encrypted=encrypted,
            uploaded_step=index.newest_step,
            is_finishing=index.state == "finishing",
            uploaded_digest=newest.digest if newest else "",
            safe_step=safe.step if safe else None,
            safe_at=safe.saved_at if safe else None,
            best=best.evaluation if best else None,
        )

    @staticmethod
    def read(directory: Path, address: str | None = None) -> SyncRecord | None:
        """Return the record in a cluster's run directory, unless it is missing, damaged or not about `address`."""
        try:
            record = SyncRecord.model_validate_json((directory / _FILE).read_bytes())
        except OSError, ValueError:
            return None
        return record if address in (None, record.address) else None

    def write(self, directory: Path) -> None:
        """Replace the record atomically."""
        partial = directory / f".{_FILE}.partial"
        partial.write_text(self.model_dump_json(indent=1), encoding="utf-8")
        partial.replace(directory / _FILE)


def find_uploaded_best(directories: Iterable[Path], catalog: Catalog) -> SyncRecord | None:
    """Return a record that shows the run's best step to be in the bucket, if the `catalog` of the disks lacks it.

    A resume downloads only the step from which it continues, so new disks have none of the earlier ones.
    """
    recorded = recorded_best(catalog, current_branch(catalog))
    stored = find_best(catalog)
    if recorded is None or (stored is not None and stored.evaluation.score <= recorded.score):
        return None
    records = filter(None, map(SyncRecord.read, directories))
    return next((record for record in records if record.best and record.best.step == recorded.step), None)


def is_uploaded(directory: Path, address: str, step: int) -> bool:
    """Return whether a cluster has uploaded the checkpoint of `step` in its run directory, and then its logs."""
    record = SyncRecord.read(directory, address)
    try:
        digest = read_manifest(checkpoint_path(directory, step))[1]
    except CheckpointError:
        return False
    return record is not None and record.uploaded_digest == digest
