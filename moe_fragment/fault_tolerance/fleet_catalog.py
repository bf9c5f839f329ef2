"""Gives all ranks of a fleet the same catalog, and opens the pieces of a plan.

No decision is made between collectives: the clusters exchange listings, each computes the same plan, and they exchange
the damage that they have found. Errors travel as values, so that no cluster is left waiting.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece
from moe_fragment.catalog.restore import Plan
from moe_fragment.fabric import Fabric, FleetError
from moe_fragment.fault_tolerance.start_agreement import gather_or_raise
from moe_fragment.fault_tolerance.storage import Storage
from moe_fragment.remote_storage.bucket import DamagedObjectError, RemoteStorageError
from moe_fragment.run_directory import DamagedError, has_lock_file
from moe_fragment.schema import ConfigError

_LISTINGS = TypeAdapter(list[Listing])
_SLICE_S = 30.0
"""A download proceeds in slices of this length, so that no time-out limits its total duration."""
Check = Callable[[Plan, Piece, Path], None]
"""Verifies this rank's share of a piece, and raises `DamagedError` if it is corrupt."""


class FleetCatalog:
    """The catalog of a fleet. Only a cluster's first rank uses `storage`. Methods are collective over the fleet."""

    def __init__(self, fabric: Fabric, storage: Storage, timeout_s: float) -> None:
        self._fabric = fabric
        self._storage = storage
        self._timeout_s = timeout_s
        self._downloaded: set[str] = set()
        self.catalog = Catalog(())
        self.damage: dict[str, str] = {}
        """What this cluster or the fleet has found to be wrong with pieces, by their keys."""

    def gather(self, key: str, list_bucket: Callable[[], Sequence[Listing] | None]) -> None:
        """Combine the listings of all connected clusters. Any number of them may contribute the bucket's."""
        fabric = self._fabric
        present = [fabric.names[cluster] for cluster in fabric.present]

        def list_all() -> dict[str, Any]:
            disks = self._storage.list_disks(present)
            # A directory that no cluster has locked is a launcher's copy, which lacks the newest checkpoints.
            known = [listing.cluster for listing in disks if has_lock_file(Path(listing.location))]
            listings = _LISTINGS.dump_python([*disks, *(list_bucket() or ())], mode="json")
            return {"listings": listings, "known": known, "damage": self.damage}

        listings: dict[tuple[str, str], Listing] = {}
        known = {*present}
        reports = gather_or_raise(fabric, key, self.on_first_rank, list_all)
        for name, report in zip(present, reports, strict=True):
            known.update(report["known"])
            self.damage |= report["damage"]
            for listing in _LISTINGS.validate_python(report["listings"]):
                location = ("" if listing.in_bucket else name, listing.cluster)
                if location not in listings or listing.cluster == name:
                    listings[location] = listing
        self.catalog = Catalog(tuple(listings.values()), frozenset(known)).with_damage(self.damage)

    def settle(self, make_plan: Callable[[Catalog], Plan], check: Check) -> Plan:
        """Plan, download and verify, until a plan has no damaged piece."""
        while True:
            plan = make_plan(self.catalog)
            key = f"verification after {len(self.damage)} failures"
            reports = gather_or_raise(self._fabric, key, self._open_all, plan, check)
            if not any(reports):
                return plan
            for damage in reports:
                self.damage |= damage
            self.catalog = self.catalog.with_damage(self.damage)

    def download(self, piece: Piece) -> str:
        """Download a piece if it is in the bucket, and return its damage, if any. Collective over the cluster only."""
        if piece.kind is not Kind.BUCKET or piece.key in self._downloaded:
            return ""
        sizes = self._storage.download(piece)
        while (damage := self.on_first_rank(lambda: _download_slice(sizes))) is None:
            pass
        if not damage:
            self._downloaded.add(piece.key)
        return damage

    def on_first_rank[T](self, function: Callable[[], T]) -> T:
        """Call `function` on the first rank, and return or raise on all. Collective over the cluster only."""
        results: list[T] = []
        error: Exception | None = None
        with self._fabric.busy(self._timeout_s):
            try:
                results = [function()] if self._fabric.local_rank == 0 else []
            except (FleetError, RemoteStorageError, OSError) as caught:
                error = FleetError(str(caught))
            except ConfigError as caught:
                error = ConfigError(str(caught))
            results, error = self._fabric.cluster_broadcast((results, error))
        if error is not None:
            raise error
        return results[0]

    def _open_all(self, plan: Plan, check: Check) -> dict[str, str]:
        """Download and verify the pieces that this cluster reads. Return the first damage by the piece's key."""
        for piece in pieces_read_by(plan, self._fabric.names[self._fabric.cluster]):
            if damage := self.download(piece) or self._verify(plan, piece, check):
                return {piece.key: damage}
        return {}

    def _verify(self, plan: Plan, piece: Piece, check: Check) -> str:
        damage = []

        def run() -> None:
            try:
                check(plan, piece, self._storage.path_of(piece))
            except DamagedError as error:
                damage.append(error.damage)

        with self._fabric.busy(self._timeout_s, loading=True):
            self._fabric.run_on_all_ranks(run)
        return next((found for rank in self._fabric.cluster_gather(damage) for found in rank), "")


def reader_of(plan: Plan, piece: Piece, receiver: str) -> str:
    """Return the cluster that reads `piece` for `receiver`. An upload's owner passes it on if it needs it anyway."""
    if piece.kind is not Kind.BUCKET:
        return piece.host
    owner = plan.assignments.get(piece.cluster)
    is_downloaded = owner is not None and any(piece is other for other in owner.pieces)
    return piece.cluster if is_downloaded else receiver


def pieces_read_by(plan: Plan, cluster: str) -> list[Piece]:
    """Return the pieces that `cluster` reads, for itself or for other clusters."""
    pieces = {
        piece.key: piece
        for receiver, assignment in plan.assignments.items()
        for piece in assignment.pieces
        if reader_of(plan, piece, receiver) == cluster
    }
    return [*pieces.values()]


def _download_slice(sizes: Iterator[int]) -> str | None:
    """Continue a download for a while. Return None if it is unfinished, and else its damage or an empty string."""
    deadline_s = time.monotonic() + _SLICE_S
    try:
        return None if any(time.monotonic() > deadline_s for _ in sizes) else ""
    except DamagedObjectError as error:
        return str(error)
    except (FleetError, RemoteStorageError, OSError) as error:
        raise FleetError(f"cannot download a checkpoint from train.remote_storage: {error}") from None
