"""Finds each cluster's newest expert backup, and the clusters that lack one."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from moe_fragment.catalog.pieces import Catalog, Kind, Piece


def describe_backups(
    catalog: Catalog,
    clusters: Sequence[str],
    last_steps: Mapping[str, int],
    absent: Collection[str],
    now: float,
    *,
    has_separate_disks: bool,
) -> dict[str, Any]:
    """Return the key `backups` of `fleet_status`. `last_steps` has the last step that each cluster has trained.

    Of two copies of a backup, one on a present cluster is chosen.
    A cluster without a backup is listed if it needs one, unless the backup may be in a directory that is not here.
    """
    present = set(clusters) - set(absent)
    pieces = sorted(_current(catalog, Kind.BACKUP), key=lambda piece: (piece.step, piece.host in present))
    backups = {piece.cluster: piece for piece in pieces}
    is_complete = all(map(catalog.is_known, present))
    sole_holders = _sole_holders(catalog, clusters) if is_complete and (backups or has_separate_disks) else ()

    def describe(piece: Piece) -> dict[str, Any]:
        last_step = last_steps.get(piece.cluster)
        return {
            "step": piece.step,
            "holder": piece.host,
            "holder_absent": piece.host not in present,
            "age_s": max(0.0, now - piece.saved_at),
            "steps_behind": None if last_step is None else max(0, last_step - piece.step),
        }

    return {
        name: describe(backups[name]) if name in backups else None
        for name in clusters
        if name in backups or name in sole_holders
    }


def _current(catalog: Catalog, kind: Kind) -> list[Piece]:
    return [
        piece
        for piece in catalog.pieces
        if piece.kind is kind and catalog.latest.includes(piece.identity, piece.step)
    ]


def _sole_holders(catalog: Catalog, clusters: Collection[str]) -> list[str]:
    """Return the clusters whose newest checkpoint has trained parts that no other cluster's has."""
    pieces = sorted(_current(catalog, Kind.DISK), key=lambda piece: piece.step)
    held = {piece.cluster: piece.parts for piece in pieces if piece.cluster in clusters}
    seen = 0
    replicated = 0
    for parts in held.values():
        replicated |= seen & parts
        seen |= parts
    return [name for name, parts in held.items() if parts & ~replicated]
