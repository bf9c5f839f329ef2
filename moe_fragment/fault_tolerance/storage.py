"""One cluster's access to the run's storage: its run directory, those of absent clusters beside it, and the bucket.

This module lists and reads. What to read is decided by the `catalog` package.
"""

from __future__ import annotations

import logging
import shutil
import time
from collections.abc import Collection, Iterator
from pathlib import Path

from moe_fragment.catalog.disk import list_directory
from moe_fragment.catalog.identity import Identity
from moe_fragment.catalog.parts import Parts
from moe_fragment.catalog.pieces import Catalog, Kind, Listing, Piece
from moe_fragment.catalog.states import Source, cover, find_copies
from moe_fragment.checkpoint.canonical_state import WEIGHT
from moe_fragment.checkpoint.format import Checkpoint
from moe_fragment.checkpoint.rank_file import CHECKSUMS
from moe_fragment.checkpoint.retention import fsync_path
from moe_fragment.observe.layout import REMOTE_STORAGE
from moe_fragment.remote_storage.bucket import Bucket, OutageError, RemoteStorageError
from moe_fragment.remote_storage.checkpoint_download import download_files
from moe_fragment.remote_storage.events import report_event
from moe_fragment.remote_storage.heartbeat import wait_until_unused
from moe_fragment.remote_storage.listing import BucketLister, find_upload
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.remote_storage.restore import can_start_offline, list_own_directory
from moe_fragment.remote_storage.tensor_download import TensorDownload
from moe_fragment.run_directory import DOWNLOADS, CheckpointError
from moe_fragment.units import format_size

log = logging.getLogger(__name__)

_REPORT_S = 30.0


class Storage:
    """Lists and downloads pieces for the cluster whose run directory is `directory`. No method is collective.

    Args:
        address: the run's folder in remote storage, if it has one.
        patience_s: how long a start waits for the store, and for an earlier process that still uses it.
    """

    def __init__(self, directory: Path, address: str | None = None, patience_s: float = 0.0) -> None:
        self.directory = directory
        self._address = address
        self._patience_s = patience_s

    def list_disks(self, present: Collection[str]) -> list[Listing]:
        """List this cluster's run directory, and those beside it of clusters that are not `present`."""
        others = [
            list_directory(path, host=self.directory.name)
            for path in sorted(self.directory.parent.glob("*/"))
            if path.name not in present and (path / "checkpoints").is_dir()
        ]
        return [list_own_directory(self.directory, self._address), *others]

    def list_bucket(self) -> list[Listing] | None:
        """List the bucket for a start. Return None if there is none, or if the cluster may start without it."""
        if self._address is None:
            return None
        is_optional = can_start_offline(self._address, self.directory)
        try:
            return _list(Bucket(self._address, None if is_optional else self._patience_s))
        except OutageError as error:
            if not is_optional:
                raise
            log.warning("%s; only the checkpoints on the disks are considered", error)
            return None

    def wait_for_previous_uploads(self, peers: Collection[str] | None) -> bool:
        """Wait until no earlier process uploads as this cluster. Return whether the bucket answers.

        A fleet that starts passes the other connected clusters as `peers`, and the absent ones are awaited too. A
        cluster that joins a running fleet passes None, and awaits only the last upload of its predecessor.

        Raises:
            ForeignRunError: another fleet is training with this bucket.
        """
        if self._address is None:
            return False
        is_optional = can_start_offline(self._address, self.directory)
        try:
            bucket = Bucket(self._address, None if is_optional else self._patience_s)
            record = SyncRecord.read(self.directory, self._address)
            clusters = []
            for name, index in bucket.read_indexes().items():
                is_own = name == self.directory.name
                if is_own and record is not None and record.own_attempt == index.attempt:
                    continue
                if (is_own and index.state == "finishing") if peers is None else name not in peers:
                    clusters.append(name)
            wait_until_unused(bucket, clusters, self._patience_s, lambda message: self._report(message, 0))
        except OutageError:
            if not is_optional:
                raise
            return False
        return True

    def path_of(self, piece: Piece) -> Path:
        """Return the directory from which a piece is read. A piece in the bucket is there after `download`."""
        return self.directory / DOWNLOADS / piece.path if piece.kind is Kind.BUCKET else Path(piece.path)

    def download(self, piece: Piece) -> Iterator[int]:
        """Download a piece, and yield the size of each part. An interrupted download continues.

        Raises:
            DamagedObjectError: the piece is damaged, or has been deleted.
        """
        assert self._address is not None
        bucket = Bucket(self._address, self._patience_s)
        entry = find_upload(bucket, piece)
        sizes = download_files(bucket, piece.cluster, entry, self.path_of(piece), entry.files)
        yield from self._with_progress(piece, sizes, entry.size_bytes)
        fsync_path(self.path_of(piece))

    def discard_downloads(self) -> None:
        """Delete whatever was downloaded and has not become this cluster's checkpoint."""
        shutil.rmtree(self.directory / DOWNLOADS, ignore_errors=True)

    def find_experts(
        self, parts: Parts, identity: Identity, step: int, present: Collection[str], *, download: bool
    ) -> tuple[list[tuple[Piece, Path]], Parts]:
        """Find the newest intact copies of absent clusters' `parts` while the fleet trains at `step`.

        Training waits meanwhile, so the bucket is used only for parts that this file system lacks. With `download`,
        the expert weights of such pieces are downloaded.

        Returns:
            The pieces with their directories, newest first, and the parts that none of them holds.

        Raises:
            OutageError: with `download`, the bucket is needed and does not answer.
        """
        catalog = Catalog(tuple(self.list_disks(present)))
        is_bucket_unread = self._address is not None
        paths: dict[str, Path] = {}
        while True:
            copies = find_copies(catalog, identity, step)
            for piece in copies:
                parts &= piece.model
            sources, missing = cover(parts, copies)
            # This cluster's own checkpoints hold such parts only from before they moved, which may be long ago.
            is_outdated = any(source.piece.cluster in present for source in sources)
            if (missing or is_outdated) and is_bucket_unread:
                is_bucket_unread = False
                catalog = Catalog(
                    (
                        *catalog.listings,
                        *(self._list_for_download() if download else self._try_listing_bucket()),
                    )
                )
            elif damage := self._fetch_experts(sources, paths, download=download):
                catalog = catalog.with_damage(damage)
            else:
                return [(source.piece, paths[source.piece.key]) for source in sources], missing

    def discard_experts(self, cluster: str) -> None:
        """Delete the expert weights that were downloaded during the absence of `cluster`."""
        shutil.rmtree(self.directory / DOWNLOADS / f"experts-{cluster}", ignore_errors=True)

    def _list_for_download(self) -> list[Listing]:
        assert self._address is not None
        try:
            return _list(Bucket(self._address))
        except RemoteStorageError as error:  # credentials, for example, can be renewed
            raise OutageError(str(error)) from None

    def _try_listing_bucket(self) -> list[Listing]:
        assert self._address is not None
        try:
            return _list(Bucket(self._address, patience_s=0.0))
        except (OutageError, RemoteStorageError) as error:
            log.warning("cannot look for the experts of absent clusters: %s", error)
            return []

    def _fetch_experts(
        self, sources: list[Source], paths: dict[str, Path], *, download: bool
    ) -> dict[str, str]:
        """Verify or download the sources that `paths` lacks, and add them. Return the first failure by its key."""
        for piece in (source.piece for source in sources if source.piece.key not in paths):
            path = Path(piece.path)
            try:
                if piece.kind is not Kind.BUCKET:
                    Checkpoint(path).verify()
                elif download:
                    path = self._download_experts(piece)
            except (CheckpointError, RemoteStorageError, OSError) as error:
                log.warning("%s", error)
                return {piece.key: str(error)}
            paths[piece.key] = path
        return {}

    def _download_experts(self, piece: Piece) -> Path:
        assert self._address is not None
        folder = self.directory / DOWNLOADS / f"experts-{piece.cluster}" / piece.path
        if not folder.exists():
            for earlier in folder.parent.glob("*"):
                if earlier.name < folder.name:  # the names begin with the step
                    shutil.rmtree(earlier, ignore_errors=True)
            bucket = Bucket(self._address)
            partial = folder.with_name(f".{folder.name}")
            try:
                entry = find_upload(bucket, piece)
                download = TensorDownload(bucket, piece.cluster, entry, partial, _is_expert_weight)
                sum(self._with_progress(piece, download.run(), download.size_bytes))
                partial.rename(folder)
            finally:  # a download that has filled the disk must not prevent the next save
                shutil.rmtree(partial, ignore_errors=True)
        return folder

    def _with_progress(self, piece: Piece, sizes: Iterator[int], total_bytes: int) -> Iterator[int]:
        owner = "" if piece.cluster == self.directory.name else f" of cluster {piece.cluster}"
        subject = f"downloading step {piece.step}{owner}"
        self._report(f"{subject} from {self._address} ({format_size(total_bytes)})", piece.step)
        started_s = time.monotonic()
        due_s = started_s + _REPORT_S
        done_bytes = 0
        for size_bytes in sizes:
            done_bytes += size_bytes
            if (now_s := time.monotonic()) >= due_s:
                due_s = now_s + max(_REPORT_S, (now_s - started_s) / 10)
                self._report(
                    f"{subject}: {format_size(done_bytes)} of {format_size(total_bytes)}", piece.step
                )
            yield size_bytes

    def _report(self, message: str, step: int) -> None:
        report_event(self.directory, REMOTE_STORAGE, message, step)


def _list(bucket: Bucket) -> list[Listing]:
    return [*BucketLister(bucket).catalog(bucket.read_indexes()).listings]


def _is_expert_weight(key: str) -> bool:
    kind = key.partition("|")[0]
    return kind == CHECKSUMS or (kind == WEIGHT and "#" in key)
