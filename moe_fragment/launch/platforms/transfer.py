"""Send a cluster's input files through the run's bucket, because Kubernetes has no uploads.

Pods run `python -m moe_fragment.launch.platforms.transfer ADDRESS CLUSTER` before `join`. Files are split into parts,
which are encrypted like checkpoints and transferred in parallel.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

import xxhash
from tqdm import tqdm

from moe_fragment.launch.restart_policy import BAD_INPUT
from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError, OutageError, RemoteStorageError
from moe_fragment.remote_storage.parallel import in_parallel

PART_BYTES = 16 * 2**20
_INDEX = "index"
_DOWNLOAD_PATIENCE_S = 300.0


class _Part(NamedTuple):
    file: str
    offset: int
    size_bytes: int
    digest: str


def upload_inputs(bucket: Bucket, cluster: str, files: Mapping[str, Path]) -> None:
    """Replace the cluster's inputs with `files`, keyed by their path in a pod. Unchanged parts are not sent again."""
    folder = f"inputs/{cluster}"
    try:
        bucket.read(f"{folder}/{_INDEX}")
    except DamagedObjectError:  # this is the first upload with this secret
        bucket.clear(folder)
        bucket.write(f"{folder}/{_INDEX}", b"[]")
    stored = set(bucket.names(folder))
    sizes = {name: path.stat().st_size for name, path in files.items()}

    def upload(start: tuple[str, int]) -> _Part:
        name, offset = start
        with files[name].open("rb") as file:
            file.seek(offset)
            content = file.read(PART_BYTES)
        digest = xxhash.xxh3_128_hexdigest(content)
        if digest not in stored:
            bucket.write(f"{folder}/{digest}", content)
        return _Part(name, offset, len(content), digest)

    starts = ((name, offset) for name, size in sizes.items() for offset in range(0, size or 1, PART_BYTES))
    parts = []
    title = f"uploading files for {cluster}"
    with tqdm(desc=title, total=sum(sizes.values()), unit="B", unit_scale=True, disable=None) as progress:
        for part in in_parallel(upload, starts):
            parts.append(part)
            progress.update(part.size_bytes)
    bucket.write(f"{folder}/{_INDEX}", json.dumps(parts).encode())
    unused = stored - {_INDEX, *(part.digest for part in parts)}
    bucket.remove(f"{folder}/{name}" for name in unused)


def download_inputs(bucket: Bucket, cluster: str, directory: Path) -> None:
    """Write the cluster's inputs below `directory`."""
    folder = f"inputs/{cluster}"
    parts = [_Part(*entry) for entry in json.loads(bucket.read(f"{folder}/{_INDEX}"))]
    contents = in_parallel(lambda part: bucket.read(f"{folder}/{part.digest}", part.size_bytes), parts)
    total_bytes = sum(part.size_bytes for part in parts)
    with tqdm(
        desc="downloading files", total=total_bytes, unit="B", unit_scale=True, mininterval=10
    ) as progress:
        for part, content in zip(parts, contents, strict=True):
            path = directory / part.file
            if part.offset == 0:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.unlink(missing_ok=True)  # the image may have a read-only copy
            with path.open("ab") as file:
                file.write(content)
            progress.update(part.size_bytes)


def main(address: str, cluster: str) -> int:
    """Download the cluster's inputs into the current directory, and return the pod's exit code."""
    try:
        download_inputs(Bucket(address, _DOWNLOAD_PATIENCE_S), cluster, Path())
    except (OutageError, RemoteStorageError, OSError) as error:
        sys.stderr.write(f"moe-fragment: the files of cluster {cluster} cannot be downloaded: {error}\n")
        return 1 if isinstance(error, OutageError) else BAD_INPUT
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
