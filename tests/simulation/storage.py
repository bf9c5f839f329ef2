"""The run's checkpoints in the bucket. The product's catalog decides what is restored, and who may finish."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from moe_fragment.catalog import finish
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece
from moe_fragment.catalog.restore import plan_restore
from tests.simulation.audit import Example, Model
from tests.simulation.network import Host
from tests.simulation.scheduler import Task

_KEPT_CHECKPOINTS = 3


@dataclass(frozen=True)
class Snapshot:
    """A cluster's training state."""

    step: int
    model: Model
    """The global weights."""
    local_examples: tuple[Example, ...]
    """What the cluster's own weights contain beyond them."""
    data_state: bytes


class Bucket:
    """Holds one index per attempt of a cluster, of which readers use the latest."""

    def __init__(self, on_change: Callable[[], None]) -> None:
        self.snapshots: list[Snapshot] = []
        """The content of each piece, by its path."""
        self.attempts = itertools.count(1)
        self._indexes: dict[str, dict[int, Listing]] = {}
        self._sealed: set[int] = set()
        self._on_change = on_change

    def catalog(self, without: int = 0) -> Catalog:
        """List the bucket, as if the attempt `without` had no index."""
        latest = [(indexes, max(indexes.keys() - {without}, default=0)) for indexes in self._indexes.values()]
        return Catalog(tuple(indexes[attempt] for indexes, attempt in latest if attempt))

    def latest_attempt(self, cluster: str) -> int:
        return max(self._indexes.get(cluster, ()), default=0)

    def write_index(self, attempt: int, listing: Listing, *, is_sealed: bool) -> None:
        if attempt not in self._sealed:
            self._indexes.setdefault(listing.cluster, {})[attempt] = listing
            self._on_change()
        if is_sealed:
            self._sealed.add(attempt)

    def remove_index(self, attempt: int, cluster: str) -> None:
        self._indexes.get(cluster, {}).pop(attempt, None)

    def export(self) -> Model | None:
        state = plan_restore(self.catalog()).state
        return None if state is None else self.snapshots[int(state.trunk.path)].model

    def is_finished(self, settings: str) -> bool:
        catalog = self.catalog()
        return finish.find_final_checkpoint(catalog) is not None and catalog.latest.settings == settings


class Uploader:
    """Uploads the checkpoints of one attempt in the background, in the order of the requests of the real uploader."""

    def __init__(
        self, bucket: Bucket, host: Host, cluster: str, identity: Identity, seen: Collection[str]
    ) -> None:
        self._bucket = bucket
        self._host = host
        self._seen = seen
        self._attempt = next(bucket.attempts)
        self._listing = Listing(cluster=cluster, location="bucket", in_bucket=True, identity=identity)
        self._queue: list[Piece] = []
        self._final_step: int | None = None
        self._is_closing = False
        self._has_ended = False
        self._has_succeeded = False
        host.spawn(self._run())

    def save(self, snapshot: Snapshot, **contents: Any) -> None:
        listing = self._listing
        path = str(len(self._bucket.snapshots))
        self._bucket.snapshots.append(snapshot)
        fields = {"cluster": listing.cluster, "step": snapshot.step, "identity": listing.identity, **contents}
        self._queue.append(Piece(kind=Kind.BUCKET, path=path, **fields))
        self._host.notify()

    def close(self, final_step: int | None, timeout_s: float) -> Task[bool]:
        """Return whether the last upload has succeeded."""
        self._final_step = final_step
        self._is_closing = True
        self._host.notify()
        yield (lambda: self._has_ended), timeout_s
        return self._has_succeeded

    def _run(self) -> Task[None]:
        self._has_succeeded = (yield from self._claim()) and (yield from self._upload())
        self._has_ended = True
        self._host.notify()

    def _claim(self) -> Task[bool]:
        listing = self._listing
        identity = listing.identity
        for is_claimed in (False, True):
            catalog = yield from self._read()
            if catalog is None or finish.find_unseen_finish(catalog, identity, self._seen) is not None:
                self._bucket.remove_index(self._attempt, listing.cluster)
                return False
            inherited = [piece for piece in catalog.pieces if piece.cluster == listing.cluster]
            pieces = (
                replace(piece, is_set_aside=not identity.includes(piece.identity, piece.step))
                for piece in inherited
            )
            self._listing = replace(listing, pieces=tuple(pieces))
            if not is_claimed:
                yield from self._write()
        return True

    def _upload(self) -> Task[bool]:
        while not self._is_closing:
            yield (lambda: self._queue or self._is_closing), 1e9
            if not self._is_closing:
                self._add_newest()
                yield from self._write()
        self._add_newest()
        pieces = (
            replace(piece, is_final=True)
            if piece.step == self._final_step and not piece.is_set_aside
            else piece
            for piece in self._listing.pieces
        )
        self._listing = replace(self._listing, pieces=tuple(pieces))
        if (yield from self._has_rival()):
            return False
        yield from self._write(is_sealed=True)
        return not (yield from self._has_rival())

    def _add_newest(self) -> None:
        if self._queue:
            pieces = (*self._listing.pieces, self._queue[-1])
            self._queue = []
            self._listing = replace(self._listing, pieces=pieces[-_KEPT_CHECKPOINTS:])

    def _has_rival(self) -> Task[bool]:
        if self._final_step is None:
            return False
        catalog = yield from self._read()
        if catalog is None:
            return True
        others = [listing for listing in catalog.listings if listing.cluster != self._listing.cluster]
        own = self._listing
        return bool(finish.find_rival(Catalog((*others, own)), own.cluster, own.identity, self._final_step))

    def _read(self) -> Task[Catalog | None]:
        """List the other attempts' indexes, or return None if a later attempt of this cluster has one."""

        def read() -> Catalog | None:
            is_superseded = self._bucket.latest_attempt(self._listing.cluster) > self._attempt
            return None if is_superseded else self._bucket.catalog(without=self._attempt)

        return self._host.call_store(read, is_write=False)

    def _write(self, *, is_sealed: bool = False) -> Task[None]:
        write = partial(self._bucket.write_index, self._attempt, self._listing, is_sealed=is_sealed)
        return self._host.call_store(write, is_write=True)
