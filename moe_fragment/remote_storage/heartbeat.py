"""Tells a fleet that is still using the bucket from one that was killed.

Both leave an index that says `training`. An uploader therefore rewrites a small object every few seconds, and a fleet
that is about to start watches that object until it has been still for the length of a lease.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import NoReturn

from pydantic import BaseModel, ValidationError

from moe_fragment.catalog.ownership import ForeignRunError
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.observe.layout import METRICS_FILE
from moe_fragment.prose import join_names
from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError, OutageError, RemoteStorageError
from moe_fragment.remote_storage.index import ClusterIndex
from moe_fragment.units import format_duration

INTERVAL_S = 4.0
LEASE_S = 15.0
_INDEX_LEASE_S = 45.0
"""The lease of a release that writes no heartbeats. It rewrites its index every 30 s."""
_POLL_S = 1.0


class Heartbeat(BaseModel, frozen=True):
    """A sign of life of one attempt of a cluster."""

    attempt: int
    time: float
    progress: int
    """A number that grows with every training step."""


def send_heartbeats(bucket: Bucket, directory: Path, attempt: int) -> NoReturn:
    """Write the heartbeats of the cluster whose run directory is `directory`, until the process exits."""
    while True:
        with contextlib.suppress(OutageError, RemoteStorageError, OSError):
            write_heartbeat(bucket, directory.name, attempt, (directory / METRICS_FILE).stat().st_size)
        time.sleep(INTERVAL_S)


def write_heartbeat(bucket: Bucket, cluster: str, attempt: int, progress: int) -> None:
    """Write one heartbeat."""
    heartbeat = Heartbeat(attempt=attempt, time=time.time(), progress=progress)
    bucket.write(_name(cluster), heartbeat.model_dump_json().encode())


def wait_until_unused(
    bucket: Bucket, clusters: Collection[str], limit_s: float, report: Callable[[str], None]
) -> None:
    """Wait until no process uploads as any of `clusters`. A last upload is awaited for at most `limit_s`.

    Raises:
        ForeignRunError: one of these clusters is training in another fleet.
        FleetError: one of them is alive after `limit_s`, but neither trains nor finishes.
    """
    started_s = time.monotonic()
    watched = {cluster: _Watch(bucket, cluster) for cluster in clusters}
    has_reported = False
    while watched := {cluster: watch for cluster, watch in watched.items() if watch.is_alive()}:
        names = join_names(watched)
        if any(watch.is_training for watch in watched.values()):
            raise ForeignRunError(
                f"{bucket.address} is in use by another fleet, which is training; nothing was changed. Stop that "
                "fleet first, or set another `name` or train.remote_storage"
            )
        if time.monotonic() - started_s > max(limit_s, _INDEX_LEASE_S):
            if all(watch.is_finishing for watch in watched.values()):
                return
            raise FleetError(
                f"another process of cluster {names} is still using {bucket.address} after "
                f"{format_duration(limit_s)} (fabric.join_timeout); stop it, or set another `name`"
            )
        if not has_reported:
            report(
                f"waiting until the previous process of cluster {names} has stopped using {bucket.address}"
            )
            has_reported = True
        time.sleep(_POLL_S)


class _Watch:
    """Follows the heartbeats of one cluster."""

    def __init__(self, bucket: Bucket, cluster: str) -> None:
        self._bucket = bucket
        self._cluster = cluster
        self._last: Heartbeat | None = None
        self._heard_s = 0.0
        self._advances = 0
        self.is_finishing = False

    @property
    def is_training(self) -> bool:
        """Whether steps keep coming. A cluster that has just been preempted may still report its last one."""
        return self._advances > 1 and not self.is_finishing

    def is_alive(self) -> bool:
        index = self._bucket.read_index(self._cluster)
        if index is None or index.state == "closed":
            return False
        self.is_finishing = index.state == "finishing"
        heartbeat = self._read(index)
        if self._last is None:
            self._heard_s = time.monotonic() - max(0.0, time.time() - heartbeat.time)
        elif heartbeat != self._last:
            self._heard_s = time.monotonic()
            self._advances += heartbeat.progress > self._last.progress
        self._last = heartbeat
        return time.monotonic() - self._heard_s < (LEASE_S if index.identity else _INDEX_LEASE_S)

    def _read(self, index: ClusterIndex) -> Heartbeat:
        with contextlib.suppress(DamagedObjectError, ValidationError):
            heartbeat = Heartbeat.model_validate_json(self._bucket.read(_name(self._cluster)))
            if heartbeat.attempt == index.attempt:
                return heartbeat
        progress = sum(part.size_bytes for part in index.files.get(METRICS_FILE, ()))
        return Heartbeat(attempt=index.attempt, time=index.updated_at, progress=progress)


def _name(cluster: str) -> str:
    return f"clusters/{cluster}/heartbeat"
