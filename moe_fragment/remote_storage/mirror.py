"""Keeps a local copy of the logs of a run in remote storage, for the commands and views that read run directories."""

from __future__ import annotations

import atexit
import shutil
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path

from moe_fragment.coordination.secret import user_secret
from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError, RemoteStorageError
from moe_fragment.remote_storage.index import ClusterIndex, LogPart
from moe_fragment.remote_storage.run_files import download_file, is_run_file, writing_order
from moe_fragment.remote_storage.saved_secret import saved_secret

_PATIENCE_S = 3.0


class NoRunError(RemoteStorageError):
    """No run has been uploaded to an address."""


def open_run(address: str) -> Bucket:
    """Open the run at `address` for reading. The value of `train.remote_storage` will do if it has only one run."""
    bucket = Bucket(address, _PATIENCE_S, secret=user_secret() or saved_secret(address))
    if bucket.check_layout():
        return bucket
    runs = bucket.runs_below()
    if len(runs) == 1:
        return open_run(f"{bucket.address}/{runs[0]}")
    if runs:
        raise RemoteStorageError(f"{address} holds several runs; append one of the names {', '.join(runs)}")
    raise NoRunError(f"{address} holds no run; give train.remote_storage followed by the run's name")


class Mirror:
    """A run directory without checkpoints, downloaded from `bucket`.

    Args:
        wanted: selects files by their name within a cluster's directory.
        parent: where the run directory is created. Default: a private directory that lasts until this process exits.
        tail_bytes: if given, only the parts that cover so many bytes at the end of each log are downloaded.
    """

    def __init__(
        self,
        bucket: Bucket,
        wanted: Callable[[str], bool],
        *,
        parent: Path | None = None,
        tail_bytes: int | None = None,
    ) -> None:
        if parent is None:
            parent = Path(tempfile.mkdtemp(prefix="moe-fragment-"))
            atexit.register(shutil.rmtree, parent, ignore_errors=True)
        self.bucket, self.directory = bucket, parent / bucket.run
        self.indexes: dict[str, ClusterIndex] = {}
        self._wanted, self._tail_bytes = wanted, tail_bytes
        self._present: dict[Path, list[LogPart]] = {}
        self._lock = threading.Lock()

    def update(self) -> None:
        """Download what has changed since the last call."""
        with self._lock:
            indexes = self.bucket.read_indexes()
            if not indexes:
                raise NoRunError(f"{self.bucket.address}: no cluster has uploaded anything yet")
            self.indexes = {name: self._download(index) for name, index in indexes.items()}

    def _download(self, index: ClusterIndex) -> ClusterIndex:
        while True:
            try:
                for name in sorted(filter(is_run_file, index.files), key=writing_order):
                    if self._wanted(name):
                        self._download_file(index, name)
                return index
            except DamagedObjectError:  # a running cluster merges parts, and deletes the old ones
                latest = self.bucket.read_index(index.cluster)
                if latest is None or latest.files == index.files:
                    raise
                index = latest

    def _download_file(self, index: ClusterIndex, name: str) -> None:
        parts, path = index.files[name], self.directory / index.cluster / name
        offset = 0
        if self._tail_bytes is not None and path.suffix in (".jsonl", ".bin"):
            first, size = len(parts), 0
            while first and size < self._tail_bytes:
                first -= 1
                size += parts[first].size_bytes
            if path.suffix == ".bin":  # Records are found by their position.
                offset = sum(part.size_bytes for part in parts[:first])
            parts = parts[first:]
        if self._present.get(path) != parts:
            download_file(self.bucket, index.cluster, parts, path, self._present.setdefault(path, []), offset)
