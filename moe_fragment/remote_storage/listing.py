"""Lists the bucket's checkpoints for the catalog."""

from __future__ import annotations

import tempfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from moe_fragment.catalog.manifests import describe_manifest
from moe_fragment.catalog.pieces import Catalog, Contents, Kind, Listing, Piece
from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError
from moe_fragment.remote_storage.checkpoint_download import download_files
from moe_fragment.remote_storage.index import ClusterIndex, StoredCheckpoint
from moe_fragment.run_directory import MANIFEST, DamagedError, read_manifest


class BucketLister:
    """Turns indexes into listings. If an index does not summarize a checkpoint, its manifest is downloaded once."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self._contents: dict[str, Contents] = {}

    def catalog(self, indexes: Mapping[str, ClusterIndex]) -> Catalog:
        """Return the catalog of what survives the loss of all disks."""
        return Catalog(tuple(map(self._listing, indexes.values())))

    def _listing(self, index: ClusterIndex) -> Listing:
        pieces = [self.piece(index, entry) for entry in index.checkpoints]
        pieces += [replace(self.piece(index, entry), is_set_aside=True) for entry in index.set_aside]
        return Listing(
            cluster=index.cluster,
            location=self._bucket.address,
            in_bucket=True,
            pieces=tuple(pieces),
            identity=index.identity,
            lost_step=index.lost_step,
        )

    def piece(self, index: ClusterIndex, entry: StoredCheckpoint) -> Piece:
        """Describe one checkpoint of `index`."""
        damage = entry.damage
        try:
            contents = entry.contents or self._contents.get(entry.id) or self._download(index, entry)
        except (DamagedObjectError, DamagedError) as error:
            contents = Contents(cluster=index.cluster, step=entry.step)
            damage = str(error)
        return Piece(
            **vars(contents),
            kind=Kind.BUCKET,
            path=entry.id,
            digest=entry.digest,
            saved_at=entry.saved_at,
            is_final=entry.is_final or (entry.step == index.final_step and entry in index.checkpoints),
            damage=damage,
        )

    def _download(self, index: ClusterIndex, entry: StoredCheckpoint) -> Contents:
        with tempfile.TemporaryDirectory(prefix="moe-fragment-") as folder:
            sum(download_files(self._bucket, index.cluster, entry, Path(folder), [MANIFEST]))
            fields, _ = read_manifest(Path(folder))
        self._contents[entry.id] = describe_manifest(fields, f"{self._bucket.address}: {entry.id}")
        return self._contents[entry.id]


def find_upload(bucket: Bucket, piece: Piece) -> StoredCheckpoint:
    """Return the index entry of a piece in the bucket. Raise `DamagedObjectError` if it has been deleted."""
    index = bucket.read_index(piece.cluster)
    for entry in index.stored if index else ():
        if entry.id == piece.path:
            return entry
    raise DamagedObjectError(
        f"{bucket.address}: step {piece.step} of cluster {piece.cluster} has been deleted"
    )
