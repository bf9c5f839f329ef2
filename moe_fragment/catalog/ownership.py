"""Checks that everything in a catalog belongs to one run and one base model."""

from __future__ import annotations

from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece
from moe_fragment.run_directory import CheckpointError


class ForeignRunError(CheckpointError):
    """A run directory or bucket folder belongs to another run or base model."""


def check_ownership(catalog: Catalog, base: str = "") -> str:
    """Return the ID of the run, or an empty string if it has none yet.

    `base` is the fingerprint of the base model that the caller is about to use, if any. A directory without trained
    checkpoints belongs to no run, because it has nothing to lose.

    Raises:
        ForeignRunError: the catalog has more than one run, or a checkpoint of another base model.
    """
    owners: dict[str, Listing] = {}
    unidentified = []
    for listing in catalog.listings:
        pieces = _trained(listing)
        runs = {piece.identity.run for piece in pieces} - {""}
        if listing.identity is not None and (pieces or listing.in_bucket):
            runs.add(listing.identity.run)
        for run in sorted(runs):
            owners.setdefault(run, listing)
        if pieces and not runs:
            unidentified.append(listing)
        _check_writers(listing)
    if len(owners) > 1:
        raise _different_runs(*list(owners.values())[:2])
    if owners and unidentified and not any(identity.is_upgraded for identity in catalog.identities):
        raise _different_runs(next(iter(owners.values())), unidentified[0])
    if unidentified:
        _check_clusters(catalog, unidentified)
        _check_bucket(catalog, unidentified)
    _check_base(catalog, base)
    return next(iter(owners), "")


def check_newcomer(catalog: Catalog, fleet: Identity, base: str) -> None:
    """Raise `ForeignRunError` unless a cluster with the base model `base` may join a running fleet.

    `catalog` has the listings of all clusters. The fleet itself may not have saved anything yet.
    """
    run = check_ownership(catalog, fleet.base)
    is_trained = any(map(_trained, catalog.listings))
    if run not in ("", fleet.run) or (is_trained and not run and not fleet.is_upgraded):
        raise ForeignRunError(
            "the joining cluster's checkpoints belong to another run than the fleet that is training; set another "
            "`out`, or move its run directory away"
        )
    if base != fleet.base:
        raise ForeignRunError(
            f"the joining cluster has a base model with different weights (fingerprint {base}, expected "
            f"{fleet.base}); restore the original weights"
        )


def _trained(listing: Listing) -> list[Piece]:
    return [piece for piece in listing.pieces if piece.step and piece.clusters]


def _check_writers(listing: Listing) -> None:
    for piece in listing.pieces:
        if piece.kind is Kind.DISK and piece.cluster != listing.cluster:
            raise ForeignRunError(
                f"{piece.path}: was written by cluster {piece.cluster}, not {listing.cluster}; move the "
                f"checkpoint to the run directory of {piece.cluster}"
            )


def _check_clusters(catalog: Catalog, unidentified: list[Listing]) -> None:
    """Refuse checkpoints without an ID on a cluster that the run has never had."""
    stored = [(listing, piece) for listing in catalog.listings for piece in _trained(listing)]
    source, newest = max(stored, key=lambda item: (item[1].topology_changes, item[1].step))
    for listing in unidentified:
        if listing.cluster not in (*newest.clusters, *newest.former):
            raise _different_runs(source, listing)


def _check_bucket(catalog: Catalog, unidentified: list[Listing]) -> None:
    """Without an ID, a directory and the bucket belong together only if they have exchanged files."""
    uploads = [listing for listing in catalog.listings if listing.in_bucket and _trained(listing)]
    disks = [listing for listing in catalog.listings if not listing.in_bucket and _trained(listing)]
    if not uploads or not disks or any(listing.has_used_bucket for listing in disks):
        return
    uploaded = {piece.digest for listing in uploads for piece in _trained(listing)}
    if any(piece.digest in uploaded for listing in disks for piece in _trained(listing)):
        return
    if any(all(listing in unidentified for listing in side) for side in (uploads, disks)):
        raise _different_runs(disks[0], uploads[0])


def _check_base(catalog: Catalog, base: str) -> None:
    # Recipes and scripts compute fingerprints by different methods, which cannot be compared.
    expected = {base.partition(":")[0]: base}
    for listing in catalog.listings:
        for piece in _trained(listing):
            saved = piece.identity.base
            other = expected.setdefault(saved.partition(":")[0], saved)
            if saved != other:
                raise ForeignRunError(
                    f"{listing.location}: step {piece.step} was trained on a base model with different weights "
                    f"(fingerprint {saved}, expected {other}); restore the original weights, or set another `name` "
                    "to start a new run"
                )


def _different_runs(first: Listing, second: Listing) -> ForeignRunError:
    first, second = sorted((first, second), key=lambda listing: listing.in_bucket)
    if first.in_bucket:
        advice = "Set another `name` or train.remote_storage"
    elif second.in_bucket:
        advice = (
            "To continue the run on the disk, set another train.remote_storage. To continue the run in the bucket, "
            "set another `out`"
        )
    else:
        advice = (
            "Move the other run's files away, or set another `name`. A cluster that is new to a run must start with "
            "an empty run directory"
        )
    return ForeignRunError(
        f"{first.location} (cluster {first.cluster}) and {second.location} (cluster {second.cluster}) belong to "
        f"different runs, and neither was changed. {advice}"
    )
