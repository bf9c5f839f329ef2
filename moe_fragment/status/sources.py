"""Finds out which clusters are running and what they have saved, from a run directory or from remote storage."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from moe_fragment.catalog.early_stop import EARLY_STOP_FILE
from moe_fragment.catalog.pieces import Catalog
from moe_fragment.catalog.run import list_run
from moe_fragment.observe.follow import is_waiting
from moe_fragment.observe.layout import SCHEMA_FILE, RunLogError
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.mirror import Mirror, open_run
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.remote_storage.uploader import SILENT_S
from moe_fragment.run_directory import has_lock_file, lock_holder, lock_status
from moe_fragment.status.cluster import TAIL_BYTES, ClusterTail

RUNNING = ("waiting", "training", "uploading", "starting")
"""The states of a cluster that has processes. The first that any cluster is in is the fleet's state."""
_SILENT_S, _SILENT_STEPS = 60.0, 10
"""A copied log counts as stopped once it has not grown for this many seconds and this many steps."""
_FILES = (
    "schema.json",
    "recipe.yaml",
    "topology.yaml",
    "placement.json",
    "data.json",
    "total_steps",
    EARLY_STOP_FILE,
)


class Source(Protocol):
    """Where a run is."""

    name: str
    location: str
    directories: list[Path]
    """The clusters' directories, or local copies of them."""
    knows_processes: bool
    """Whether `state` knows that a cluster runs, instead of inferring that from the age of its log."""

    def state(self, log: ClusterTail, now: float) -> str:
        """Return `starting`, `training`, `uploading` or `stopped`."""

    def catalog(self, logs: Mapping[str, ClusterTail], clusters: Sequence[str]) -> Catalog:
        """Return the catalog of the run, given the logs that are here and the names of all its clusters."""

    def remote_storage(self) -> dict[str, Any] | None:
        """Return the `address` of remote storage, whether it is `encrypted`, and the `checkpoint` last seen there."""


class DirectorySource:
    """A run directory or one cluster's directory, and any `others` of the same run."""

    def __init__(self, path: Path, *others: Path) -> None:
        if not path.is_dir():
            raise RunLogError(f"{path}: no such run directory")
        is_cluster = (path / SCHEMA_FILE).exists()
        self._run = path.resolve().parent if is_cluster else path.resolve()
        self.name, self.location = self._run.name, str(path)
        self.directories = [directory for each in (path, *others) for directory in _cluster_directories(each)]
        self.knows_processes = any(map(has_lock_file, (self._run, *self.directories)))

    def state(self, log: ClusterTail, now: float) -> str:
        record, has_launcher = SyncRecord.read(log.directory), lock_holder(self._run) is not None
        if has_lock_file(log.directory):
            is_running = lock_holder(log.directory) is not None
        elif has_lock_file(self._run) and not has_launcher:
            is_running = False
        else:  # the cluster runs elsewhere, and this is a copy of its logs
            is_recent = now - log.active_at < max(_SILENT_S, _SILENT_STEPS * (log.step_s or 0.0))
            is_running = (is_recent or (has_launcher and is_waiting(log.directory))) and not log.has_stopped
        if is_running:
            return "uploading" if record is not None and record.is_finishing else "training"
        # While other clusters train, the caller reports this one as absent.
        return "starting" if has_launcher and lock_status(self._run) != "ending" else "stopped"

    def catalog(self, logs: Mapping[str, ClusterTail], clusters: Sequence[str]) -> Catalog:
        catalog = list_run(self.directories, with_remote=True)
        logged = [log.logged_listing(clusters) for name, log in logs.items() if not catalog.is_known(name)]
        listings = (*catalog.listings, *logged)
        return Catalog(listings, frozenset(listing.cluster for listing in listings))

    def remote_storage(self) -> dict[str, Any] | None:
        records = [record for record in map(SyncRecord.read, self.directories) if record is not None]
        if not records:
            return None
        # The cluster that finishes an upload last is the first to know that the step is safe.
        record = max(records, key=lambda record: record.safe_at or 0.0)
        checkpoint = None if record.safe_step is None else (record.safe_step, record.safe_at)
        return {"address": record.address, "encrypted": record.encrypted, "checkpoint": checkpoint}


class RemoteSource:
    """A run in remote storage. Only the ends of its logs are downloaded."""

    knows_processes = True

    def __init__(self, address: str) -> None:
        bucket = open_run(address)
        mirror = Mirror(bucket, _is_read, tail_bytes=TAIL_BYTES)
        mirror.update()
        self.name, self.location, self._is_encrypted = bucket.run, bucket.address, bucket.is_encrypted
        self.directories = [mirror.directory / name for name in mirror.indexes]
        self._indexes = mirror.indexes
        self._catalog = BucketLister(bucket).catalog(mirror.indexes)

    def state(self, log: ClusterTail, now: float) -> str:
        index = self._indexes[log.directory.name]
        if index.state == "closed" or now - index.updated_at > SILENT_S:
            return "stopped"
        if index.state == "finishing":
            return "uploading"
        latest = self._catalog.latest
        is_over = any(other.final_step and other.identity == latest for other in self._indexes.values())
        return "stopped" if is_over else "training"

    def catalog(self, logs: Mapping[str, ClusterTail], clusters: Sequence[str]) -> Catalog:
        return self._catalog

    def remote_storage(self) -> dict[str, Any] | None:
        return {"address": self.location, "encrypted": self._is_encrypted}


def _cluster_directories(path: Path) -> list[Path]:
    return [path.resolve()] if (path / SCHEMA_FILE).exists() else sorted(path.glob("*/"))


def _is_read(name: str) -> bool:
    """Return whether `status` needs a file of a cluster's directory."""
    return name in _FILES or name.endswith(".jsonl") or name.startswith(("load.", "wan.", "wan-"))
