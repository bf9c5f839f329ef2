"""Checks access to the bucket at a cluster's start, and restores its files other than checkpoints.

The checkpoint comes later, once the clusters have agreed on a step (`fault_tolerance/resume.py`).
"""

from __future__ import annotations

import contextlib
import logging
import shutil
from dataclasses import replace
from pathlib import Path

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.ownership import check_ownership
from moe_fragment.catalog.pieces import Catalog, Listing
from moe_fragment.observe.layout import SCHEMA_FILE
from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError, OutageError, RemoteStorageError
from moe_fragment.remote_storage.checkpoint_download import download_files
from moe_fragment.remote_storage.index import ClusterIndex, LogPart
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.remote_storage.run_files import LAUNCHER_LOG, download_file, is_run_file, writing_order
from moe_fragment.run_directory import MANIFEST, UPLOADED_MANIFEST, RunLock, saved_steps

log = logging.getLogger(__name__)

_DOWNLOAD_PATIENCE_S = 120.0


def restore_run_files(address: str, directory: Path) -> None:
    """Download a cluster's logs and settings if its run directory is empty, or older than the bucket.

    A cluster that has used the bucket before and has its newest checkpoint on disk starts during an outage too.

    Raises:
        ForeignRunError: the directory and the bucket belong to different runs.
        RemoteStorageError: access is denied, or the secret does not fit.
        OutageError: the store does not answer.
    """
    cluster, record = directory.name, SyncRecord.read(directory, address)
    try:
        bucket = Bucket(address)
        bucket.check_access(cluster)
        bucket.check_layout()
        indexes = bucket.read_indexes()
        catalog = BucketLister(bucket).catalog(indexes)
        check_ownership(Catalog((list_own_directory(directory, address), *catalog.listings)))
        if (index := indexes.get(cluster)) is None:
            return
        with contextlib.ExitStack() as stack:
            stack.callback(RunLock(directory).release)
            is_outdated = record.attempt < index.attempt if record else not (directory / SCHEMA_FILE).exists()
            if is_outdated:
                SyncRecord(address=address).write(directory)  # an interrupted download is repeated
                bucket.patience_s = _DOWNLOAD_PATIENCE_S
                _download(bucket, index, directory)
            _download_manifest(bucket, index, directory)
            seen = SyncRecord.of(address, index, catalog, encrypted=bucket.is_encrypted)
            seen.attempt, seen.is_finishing = max(index.attempt, record.attempt if record else 0), False
            seen.own_attempt = record.own_attempt if record else 0
            seen.write(directory)
    except OutageError as error:
        if not can_start_offline(address, directory):
            raise OutageError(f"train.remote_storage: {error}; check the address and the endpoint") from None
        log.warning("%s; starting from the checkpoints on this disk", error)
    except RemoteStorageError as error:
        raise RemoteStorageError(f"train.remote_storage: {error}") from None
    except OSError as error:
        raise RemoteStorageError(f"{directory}: cannot be restored from {address} ({error})") from None


def list_own_directory(directory: Path, address: str | None) -> Listing:
    """List a cluster's run directory, and note whether it has used the bucket at `address`."""
    record = None if address is None else SyncRecord.read(directory, address)
    return replace(list_directory(directory), has_used_bucket=record is not None)


def can_start_offline(address: str, directory: Path) -> bool:
    """Return whether a cluster may start without knowing what the bucket holds."""
    record = SyncRecord.read(directory, address)
    newest = max(saved_steps(directory), default=0)
    return record is not None and record.attempt > 0 and newest >= max(record.uploaded_step, 1)


def _download_manifest(bucket: Bucket, index: ClusterIndex, directory: Path) -> None:
    """Download the newest manifest for `latest_manifest`, because the model is built before a step is chosen."""
    folder = directory / UPLOADED_MANIFEST
    shutil.rmtree(folder, ignore_errors=True)
    newest = max(saved_steps(directory), default=0)
    for entry in reversed(index.checkpoints):
        if entry.step > newest:
            with contextlib.suppress(DamagedObjectError):  # reported if the step is chosen
                sum(download_files(bucket, index.cluster, entry, folder, [MANIFEST]))
                return


def _download(bucket: Bucket, index: ClusterIndex, directory: Path) -> None:
    for name in sorted(filter(is_run_file, index.files), key=writing_order):
        # The launcher has its own log open.
        path = directory / (f"launcher-{index.attempt}.log" if name == LAUNCHER_LOG else name)
        partial, present = path.with_name(f".{path.name}.partial"), list[LogPart]()
        partial.unlink(missing_ok=True)
        try:
            download_file(bucket, index.cluster, index.files[name], partial, present)
        except DamagedObjectError as error:  # training needs none of these files
            is_log = path.suffix in (".jsonl", ".bin", ".log")
            log.warning("%s; %s is %s", error, name, "restored up to that part" if is_log else "not restored")
            if not is_log:
                partial.unlink()
                continue
        partial.replace(path)
