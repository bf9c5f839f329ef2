"""Keeps the result of a finished run from changing by accident.

A cluster finishes a run by marking its index in the bucket. A cluster that the fleet has dropped, or a start that has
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
    """Return a checkpoint with which the latest start in the bucket has finished the run, if it has."""
    finals = [piece for listing in _latest_uploads(catalog) for piece in _final_pieces(listing)]
    # A cluster that was dropped in the last step has saved that step without knowing of its own absence.
    return max(finals, key=lambda piece: (piece.is_synced, len(piece.absent)), default=None)


def is_superseded(piece: Piece, final: Piece | None) -> bool:
    """Return whether the run was finished with the checkpoint `final` on another branch than that of `piece`."""
    if final is None or piece.identity.rollbacks > final.identity.rollbacks:
        return False
    if piece.identity.start == final.identity.start:
        was_dropped = piece.cluster in final.absent and piece.cluster not in piece.absent
        return was_dropped and piece.step >= final.step
    if piece.step >= final.step and piece.identity.includes(final.identity, final.step):
        return False
    return piece.step > final.step or not final.identity.includes(piece.identity, piece.step)


def finished_starts(catalog: Catalog) -> list[str]:
    """Return the IDs of the starts that the catalog shows to have finished the run."""
    identities = (listing.identity for listing in catalog.listings if listing.final_step is not None)
    return sorted({identity.start.id for identity in identities if identity is not None})


def find_unseen_finish(catalog: Catalog, identity: Identity, seen: Collection[str]) -> int | None:
    """Return the step at which the run was finished without the knowledge of the start `identity`, if it was.

    `catalog` lists the bucket as the start has found it, and `seen` is what `finished_starts` returned for its plan.
    """
    for listing in _latest_uploads(catalog):
        finisher = listing.identity
        if finisher is None or listing.final_step is None or finisher.start.id in seen:
            continue
        if identity.rollbacks <= finisher.rollbacks and not identity.includes(finisher, listing.final_step):
            return listing.final_step
    return None


def find_rival(catalog: Catalog, own: Listing) -> str:
    """Return a cluster that keeps the finished listing `own` from being the run's result, or an empty string."""
    assert own.identity is not None
    assert own.final_step is not None
    absent = {name for piece in _final_pieces(own) for name in piece.absent}
    for listing in _latest_uploads(catalog):
        assert listing.identity is not None
        if _order(listing.identity) > _order(own.identity):
            if not listing.identity.includes(own.identity, own.final_step):
                return listing.cluster
        elif listing.cluster in absent and any(
            own.cluster in piece.absent for piece in _final_pieces(listing)
        ):
            return listing.cluster
    return ""


def _latest_uploads(catalog: Catalog) -> list[Listing]:
    uploads = [
        (_order(listing.identity), listing)
        for listing in catalog.listings
        if listing.in_bucket and listing.identity is not None
    ]
    latest = max((order for order, _ in uploads), default=None)
    return [listing for order, listing in uploads if order == latest]


def _final_pieces(listing: Listing) -> list[Piece]:
    return [
        piece
        for piece in listing.pieces
        if piece.step == listing.final_step and not (piece.damage or piece.is_set_aside)
    ]


def _order(identity: Identity) -> tuple[int, int, str]:
    return identity.rollbacks, identity.number, identity.start.id
