"""Keeps the result of a finished run from changing by accident.

A cluster finishes a run by marking its last upload as final. A cluster that the fleet has dropped, or a start that has
not seen the mark, may still have checkpoints of its own:

1. The finished run outranks them, whatever their step. Only an extension or a rollback replaces it.
2. A start that has not seen the mark uploads nothing, and a fleet that a later start has overtaken sets no mark. Each
   checks again after it has written its index, so at least one of two that race sees the other.
"""

from __future__ import annotations

from collections.abc import Collection

from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Listing, Piece


def find_final_checkpoint(catalog: Catalog) -> Piece | None:
    """Return the last checkpoint with which the run was finished, in the history of the latest start in the bucket."""
    finals = [piece for piece in catalog.pieces if piece.is_final]
    if not finals or (latest := _latest_upload(catalog)) is None:
        return None
    assert latest.identity is not None
    current = [piece for piece in finals if latest.identity.includes(piece.identity, piece.step)]
    # A cluster that was dropped in the last step has saved that step without knowing of its own absence.
    return max(
        current,
        key=lambda piece: (piece.step, piece.identity.number, piece.is_synced, len(piece.absent)),
        default=None,
    )


def is_superseded(piece: Piece, final: Piece | None, latest: Identity) -> bool:
    """Return whether the run was finished with the checkpoint `final` on another branch than that of `piece`.

    `latest` is the latest start.
    """
    if final is None or piece.identity.rollbacks > final.identity.rollbacks:
        return False
    is_left_behind = latest.descends_from(piece.identity) and not latest.includes(piece.identity, piece.step)
    if is_left_behind and piece.step > final.step:  # not an extension, but a late upload of an earlier start
        return True
    if piece.identity.start == final.identity.start:
        was_dropped = piece.cluster in final.absent and piece.cluster not in piece.absent
        return was_dropped and piece.step >= final.step
    if piece.step >= final.step and piece.identity.includes(final.identity, final.step):
        return False
    return piece.step > final.step or not final.identity.includes(piece.identity, piece.step)


def finished_starts(catalog: Catalog) -> list[str]:
    """Return the IDs of the starts that the catalog shows to have finished the run."""
    pieces = (*catalog.pieces, *catalog.damaged)
    return sorted({piece.identity.start.id for piece in pieces if piece.is_final})


def find_unseen_finish(catalog: Catalog, identity: Identity, seen: Collection[str]) -> int | None:
    """Return the step at which the run was finished without the knowledge of the start `identity`, if it was.

    `catalog` lists the bucket as the start has found it, and `seen` is what `finished_starts` returned for its plan.
    """
    final = find_final_checkpoint(catalog)
    if final is None or final.identity.start.id in seen or identity.rollbacks > final.identity.rollbacks:
        return None
    return None if identity.includes(final.identity, final.step) else final.step


def find_rival(catalog: Catalog, cluster: str, identity: Identity, step: int) -> str:
    """Return a cluster that keeps `cluster` from finishing the start `identity` at `step`, or an empty string.

    `catalog` lists the bucket with the final checkpoint of `cluster`.
    """
    latest = _latest_upload(catalog)
    if latest is not None and latest.identity is not None and not latest.identity.includes(identity, step):
        return latest.cluster
    finals = [piece for piece in catalog.pieces if piece.is_final and piece.identity.start == identity.start]
    absent = {name for piece in finals if piece.cluster == cluster for name in piece.absent}
    return next(
        (piece.cluster for piece in finals if piece.cluster in absent and cluster in piece.absent), ""
    )


def _latest_upload(catalog: Catalog) -> Listing | None:
    uploads = [listing for listing in catalog.listings if listing.in_bucket and listing.identity is not None]
    return max(uploads, key=lambda listing: _order(listing.identity or Identity()), default=None)


def _order(identity: Identity) -> tuple[int, int, str]:
    return identity.rollbacks, identity.number, identity.start.id
