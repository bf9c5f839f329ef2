"""Lists a whole run directory, with one subdirectory per cluster, for the commands that read a run."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

from pydantic import TypeAdapter

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.pieces import Catalog, Listing
from moe_fragment.run_directory import has_lock_file

LISTING = TypeAdapter(Listing)
_PUBLISHED = "checkpoints.json"


def list_run(directories: Iterable[Path], *, with_remote: bool = False) -> Catalog:
    """Return the catalog of some clusters' run directories.

    A launcher has only the logs of a remote cluster. `with_remote` includes the checkpoints that such a cluster has
    reported along with its logs. They cannot be read here.
    """
    listings = []
    for directory in directories:
        is_original = has_lock_file(directory)
        published = _read_published(directory) if with_remote and not is_original else None
        if published is not None:
            listings.append(published)
        elif is_original or (directory / "checkpoints").is_dir():
            listings.append(list_directory(directory))
    return Catalog(tuple(listings), frozenset(listing.cluster for listing in listings))


def publish_listing(directory: Path) -> None:
    """Write the listing of a cluster's run directory beside its logs. A full disk is ignored."""
    partial = directory / f".{_PUBLISHED}.partial"
    with contextlib.suppress(OSError):
        partial.write_bytes(LISTING.dump_json(list_directory(directory)))
        partial.replace(directory / _PUBLISHED)


def _read_published(directory: Path) -> Listing | None:
    try:
        return LISTING.validate_json((directory / _PUBLISHED).read_bytes())
    except (OSError, ValueError):
        return None
