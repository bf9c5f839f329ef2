"""Small catalogs, in which each cluster holds one expert."""

from dataclasses import replace

from moe_fragment.catalog.assignment import Fleet
from moe_fragment.catalog.identity import Identity, Start
from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece

PARTS = {"ada": 1, "bob": 2, "cyd": 4}
TWO = ("ada", "bob")
FIRST = Identity(run="run", history=(Start("first", 0),), number=1, settings="first")


def restarted(identity, step, **fields):
    start = Start(f"{identity.start.id}-{step}", step)
    return replace(identity, history=(*identity.history, start), number=identity.number + 1, **fields)


def piece(cluster, step, absent=(), *, clusters=TWO, kind=Kind.DISK, identity=FIRST, **fields):
    defaults = {
        "host": "" if kind is Kind.BUCKET else cluster,
        "path": f"{kind}/{step}/{identity.start.id}",
        "digest": f"{cluster}/{step}/{identity.run}",
        "parts": PARTS[cluster],
        "trained": sum(PARTS[name] for name in clusters if name not in absent),
        "model": sum(PARTS[name] for name in clusters),
    }
    return Piece(
        cluster=cluster,
        step=step,
        absent=tuple(absent),
        clusters=clusters,
        kind=kind,
        identity=identity,
        **(defaults | fields),
    )


def both(*steps, **fields):
    return [piece(name, step, **fields) for step in steps for name in TWO]


def catalog_of(*pieces, known=None, **listing_fields):
    """Return a catalog. Keyword arguments give further fields of a cluster's disk."""
    listings = []
    for name in PARTS:
        on_disk = tuple(item for item in pieces if item.host == name)
        listings.append(Listing(cluster=name, location=name, pieces=on_disk, **listing_fields.get(name, {})))
        if uploaded := tuple(item for item in pieces if item.kind is Kind.BUCKET and item.cluster == name):
            listings.append(Listing(cluster=name, location="bucket", in_bucket=True, pieces=uploaded))
    return Catalog(tuple(listings), None if known is None else frozenset(known))


def fleet_of(*present, clusters=TWO, **fields):
    defaults = {"needs": {name: PARTS[name] for name in present or clusters}, "layout": ""}
    return Fleet(clusters=clusters, **(defaults | fields))
