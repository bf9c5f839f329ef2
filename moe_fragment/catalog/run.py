"""Lists a whole run directory, with one subdirectory per cluster, for the commands that read a run."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterable
from pathlib import Path

from pydantic import TypeAdapter

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.pieces import Catalog, Listing
from moe_fragment.run_directory import has_lock_file

LISTING = TypeAdapter(Listing)
_PUBLISHED = "checkpoints.json"
_PUBLISHING = threading.Lock()
"""Checkpoints and backups are stored by different threads."""


def list_run(directories: Iterable[Path], *, with_remote: bool = False) -> Catalog:
    """Return the catalog of some clusters' run directories.

    A launcher has only the logs of a remote cluster. `with_remote` includes the checkpoints that such a cluster has
    reported along with its logs. They cannot be read here. The report of a retired cluster no longer counts.
    """
    directories = [*directories]
    copies = [directory for directory in directories if with_remote and not has_lock_file(directory)]
    published = {directory: listing for directory in copies if (listing := _read_published(directory))}
    retired = _retired_clusters(published.values())
    listings = []
    for directory in directories:
        if directory in published and published[directory].cluster not in retired:
            listings.append(published[directory])
        elif has_lock_file(directory) or (directory / "checkpoints").is_dir():
            listings.append(list_directory(directory))
    return Catalog(tuple(listings), frozenset(listing.cluster for listing in listings))


def publish_listing(directory: Path) -> None:
    """Write the listing of a cluster's run directory beside its logs. A full disk is ignored."""
    partial = directory / f".{_PUBLISHED}.partial"
    with _PUBLISHING, contextlib.suppress(OSError):
        partial.write_bytes(LISTING.dump_json(list_directory(directory)))
        partial.replace(directory / _PUBLISHED)


def _retired_clusters(listings: Iterable[Listing]) -> set[str]:
    pieces = (piece for listing in listings for piece in listing.pieces)
    newest = max(pieces, key=lambda piece: (piece.identity.number, piece.topology_changes), default=None)
    return set() if newest is None else {*newest.former} - {*newest.clusters}


def _read_published(directory: Path) -> Listing | None:
    try:
        return LISTING.validate_json((directory / _PUBLISHED).read_bytes())
    except OSError, ValueError:
        return None
