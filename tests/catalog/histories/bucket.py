"""A bucket in memory, with a simulated clock."""

from __future__ import annotations

from moe_fragment.catalog.pieces import Catalog, Piece
from moe_fragment.remote_storage.heartbeat import Heartbeat
from moe_fragment.remote_storage.index import ClusterIndex, StoredCheckpoint
from moe_fragment.remote_storage.listing import BucketLister


class Clock:
    """Stands in for the `time` module. A sleep lasts at least one heartbeat."""

    def __init__(self) -> None:
        self._now_s = 0.0

    def time(self) -> float:
        return self._now_s

    monotonic = time

    def sleep(self, duration_s: float) -> None:
        self._now_s += max(duration_s, 5.0)


class CachingLister(BucketLister):
    """Describes each upload once, for speed."""

    def __init__(self, bucket: MemoryBucket) -> None:
        super().__init__(bucket)
        self._pieces: dict[tuple[str, str], Piece] = {}

    def piece(self, index: ClusterIndex, entry: StoredCheckpoint) -> Piece:
        key = (entry.id, entry.damage)
        if key not in self._pieces:
            self._pieces[key] = super().piece(index, entry)
        return self._pieces[key]


class MemoryBucket:
    """The part of `Bucket` that holds indexes and heartbeats."""

    address = "memory://run"
    run = "run"

    def __init__(self) -> None:
        self.clock = Clock()
        self.lister = CachingLister(self)
        self.is_reachable = True
        self.live_attempts: set[int] = set()
        self._indexes: dict[str, dict[int, ClusterIndex]] = {}
        self._catalog: Catalog | None = None

    def catalog(self) -> Catalog:
        if self._catalog is None:
            self._catalog = self.lister.catalog(self.read_indexes())
        return self._catalog

    def check_layout(self) -> bool:
        return bool(self.read_indexes())

    def write_layout(self) -> None:
        pass

    def attempts(self, cluster: str) -> list[int]:
        return list(self._indexes.get(cluster, ()))

    def read_index(self, cluster: str, *, before: int | None = None) -> ClusterIndex | None:
        attempts = [attempt for attempt in self.attempts(cluster) if before is None or attempt < before]
        return self._indexes[cluster][max(attempts)] if attempts else None

    def read_indexes(self) -> dict[str, ClusterIndex]:
        return {cluster: indexes[max(indexes)] for cluster, indexes in self._indexes.items()}

    def write_index(self, index: ClusterIndex, *, is_sealed: bool = False) -> None:
        lists = {"checkpoints": [*index.checkpoints], "set_aside": [*index.set_aside]}
        self._indexes.setdefault(index.cluster, {})[index.attempt] = index.model_copy(update=lists)
        self._catalog = None

    def read(self, name: str) -> bytes:
        """Return a heartbeat, which advances for as long as its attempt is alive."""
        index = self.read_index(name.split("/")[1])
        time_s = self.clock.time() if index.attempt in self.live_attempts else index.updated_at
        return Heartbeat(attempt=index.attempt, time=time_s, progress=int(time_s)).model_dump_json().encode()
