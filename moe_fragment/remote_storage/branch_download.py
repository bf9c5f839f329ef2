"""Downloads a cluster's checkpoint of one run into the run directory of a branch of that run."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from moe_fragment.observe.layout import REMOTE_STORAGE
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.checkpoint_download import download_files
from moe_fragment.remote_storage.events import report_event
from moe_fragment.remote_storage.index import ClusterIndex, StoredCheckpoint
from moe_fragment.remote_storage.record import SyncRecord
from moe_fragment.remote_storage.run_files import download_file
from moe_fragment.run_directory import DOWNLOADS, MANIFEST, UPLOADED_MANIFEST, final_path, saved_steps
from moe_fragment.units import format_size

_FAILED_OVER = "adopted.json"


@dataclass(frozen=True)
class BranchDownload:
    """The upload `entry` of the original run, which belongs into the branch's cluster `directory`."""

    bucket: Bucket
    index: ClusterIndex
    entry: StoredCheckpoint
    directory: Path

    @staticmethod
    def find(address: str, step: int, directory: Path, patience_s: float) -> BranchDownload | None:
        """Return the cluster's newest upload up to `step`, unless its disk or the branch's own bucket has as much.

        A cluster that was absent from `step` has its experts in an earlier upload.
        """
        record = SyncRecord.read(directory)
        newest = max(saved_steps(directory), default=0)
        if newest >= step or (record is not None and (record.safe_step or 0) >= step):
            return None
        bucket = Bucket(address, patience_s)
        index = bucket.read_index(directory.name) if bucket.check_layout() else None
        if index is None:
            return None
        entries = [entry for entry in index.checkpoints if newest < entry.step <= step and not entry.damage]
        return BranchDownload(bucket, index, entries[-1], directory) if entries else None

    def fetch_settings(self) -> None:
        """Download the manifest and the list of failed-over clusters, which are needed to join the fleet."""
        cluster = self.index.cluster
        sum(download_files(self.bucket, cluster, self.entry, self.directory / UPLOADED_MANIFEST, [MANIFEST]))
        if _FAILED_OVER in self.index.files:
            partial = self.directory / DOWNLOADS / _FAILED_OVER
            download_file(self.bucket, cluster, self.index.files[_FAILED_OVER], partial, [])
            partial.replace(self.directory / _FAILED_OVER)

    def fetch_checkpoint(self) -> None:
        """Download the checkpoint. An interrupted download continues with the files that are missing."""
        entry = self.entry
        message = (
            f"downloading step {entry.step} from {self.bucket.address} ({format_size(entry.size_bytes)})"
        )
        report_event(self.directory, REMOTE_STORAGE, message, entry.step)
        partial = self.directory / DOWNLOADS / entry.id
        sum(download_files(self.bucket, self.index.cluster, entry, partial, entry.files))
        target = final_path(self.directory, entry.step)
        target.parent.mkdir(exist_ok=True)
        partial.rename(target)
