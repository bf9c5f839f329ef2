"""Run directories with small checkpoints and logs, and uploaders that tests drive by hand."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from moe_fragment.catalog.manifests import IDENTITY
from moe_fragment.catalog.pieces import Contents
from moe_fragment.catalog.restore import plan_restore
from moe_fragment.observe import RunWriter
from moe_fragment.placement import Placement
from moe_fragment.remote_storage.bucket import Bucket
from moe_fragment.remote_storage.index import ClusterIndex, StoredCheckpoint
from moe_fragment.remote_storage.listing import BucketLister
from moe_fragment.remote_storage.uploader import Uploader, UploadJob
from moe_fragment.run_directory import MANIFEST, final_path, partial_path, write_manifest
from tests.catalog.builders import FIRST, piece
from tests.patience import scale_timeout

PASSWORD = "correct horse battery staple"
CLUSTERS = ("ada", "bob")
WEIGHTS = "rank-00000.safetensors"


def save(
    directory: Path, step: int, clusters: Sequence[str] = ("ada",), size_bytes: int = 3000, **fields: Any
) -> bytes:
    """Save a checkpoint with one file, and return that file's content."""
    content = random.Random(f"{directory.name} {step}").randbytes(size_bytes)
    partial = partial_path(directory, step)
    partial.mkdir(parents=True)
    (partial / WEIGHTS).write_bytes(content)
    files = [{"name": WEIGHTS, "bytes": size_bytes}]
    placement = Placement(
        clusters=tuple(clusters),
        num_experts=len(clusters),
        layers={0: [[index] for index in range(len(clusters))]},
    )
    defaults = {
        "step": step,
        "cluster": directory.name,
        "files": files,
        "placement": placement.to_dict(),
        "sizes": {f"layers.0.experts#{clusters.index(directory.name)}": 1},
        "data": "",
        "sync": {},
        "identity": IDENTITY.dump_python(FIRST, mode="json"),
    }
    write_manifest(partial, defaults | fields)
    partial.rename(final_path(directory, step))
    return content


def open_writer(directory: Path, resume_step: int | None = None) -> RunWriter:
    """Open the log of one of `CLUSTERS`."""
    shape: dict[str, Any] = {"clusters": CLUSTERS, "layers": 1, "experts": 2, "emulated": False}
    return RunWriter(directory, cluster=directory.name, resume_step=resume_step, **shape)


def log_step(writer: RunWriter, step: int, absent: Sequence[str] = (), **scalars: float) -> None:
    """Log a step, by default with 100 tokens and a loss of 2."""
    writer.step(step, {"loss": 2.0, "tokens": 100, "step_s": 1.0, **scalars}, {}, [[1, 1]], [[1, 1]], absent)


def job_for(address: str, directory: Path, attempt: int = 1, **fields: Any) -> UploadJob:
    """Return the job of an attempt that has seen all earlier ones."""
    defaults = {
        "seen_attempt": attempt - 1,
        "resumed_step": 0,
        "keep": 2,
        "identity": FIRST,
        "patience_s": 3600.0,
    }
    return UploadJob(
        address=address,
        cluster=directory.name,
        directory=directory,
        attempt=attempt,
        **{**defaults, **fields},
    )


def uploader_for(address: str, directory: Path, attempt: int = 1, **fields: Any) -> Uploader:
    """Return an uploader that does not retry a request within one poll."""
    return Uploader(job_for(address, directory, attempt, **fields), Bucket(address, patience_s=0.0))


def poll_until(ready: Callable[[], object], *uploaders: Uploader) -> None:
    """Poll the uploaders at least once, and until `ready()` is true."""
    deadline_s = time.monotonic() + scale_timeout(30.0)
    while True:
        for uploader in uploaders:
            uploader.poll()
        if ready():
            return
        assert time.monotonic() < deadline_s, [uploader.problem for uploader in uploaders]
        time.sleep(0.005)


def finish(uploader: Uploader) -> None:
    """Make the last upload."""
    uploader.finish()
    poll_until(lambda: uploader.is_closed, uploader)
    uploader.close()


def stored_steps(address: str, cluster: str = "ada") -> list[int]:
    """Return the steps that readers see."""
    index = Bucket(address).read_index(cluster)
    return [checkpoint.step for checkpoint in index.checkpoints] if index else []


def safe_step(address: str) -> int:
    """Return the step from which the run would resume without its disks."""
    bucket = Bucket(address)
    state = plan_restore(BucketLister(bucket).catalog(bucket.read_indexes())).state
    return state.step if state else 0


def entry(cluster: str, step: int, participants: Sequence[str] = CLUSTERS) -> StoredCheckpoint:
    """Return the index entry of a checkpoint."""
    described = piece(cluster, step, clusters=tuple(participants))
    contents = Contents(**{name: getattr(described, name) for name in Contents.__dataclass_fields__})
    return StoredCheckpoint(
        id=f"step-{step}",
        step=step,
        digest="",
        lineage="",
        contents=contents,
        participants=[*participants],
        data="",
        saved_at=step,
        files={MANIFEST: 1},
        part_bytes=1,
    )


def index_of(cluster: str, *checkpoints: int | StoredCheckpoint, **fields: Any) -> ClusterIndex:
    """Return an index with checkpoints, which may be given as steps."""
    entries = [entry(cluster, item) if isinstance(item, int) else item for item in checkpoints]
    return ClusterIndex(run="run", cluster=cluster, attempt=1, checkpoints=entries, **fields)


def flip_byte(path: Path, position: int | None = None) -> None:
    """Change one bit of a file, by default in its middle."""
    data = bytearray(path.read_bytes())
    data[len(data) // 2 if position is None else position] ^= 1
    path.write_bytes(data)
