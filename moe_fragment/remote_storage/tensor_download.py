"""Downloads only some tensors of a checkpoint, such as its weights without the optimizer state.

The files are created at their full size with holes, and only the parts with wanted tensors are filled in. A checkpoint
reader verifies the ranges that it reads, so it never returns the zeros of a hole.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path

from moe_fragment.remote_storage.bucket import Bucket, DamagedObjectError
from moe_fragment.remote_storage.checkpoint_download import download_files, download_parts
from moe_fragment.remote_storage.index import StoredCheckpoint
from moe_fragment.run_directory import MANIFEST, read_manifest


class TensorDownload:
    """The tensors of `checkpoint` whose keys are `wanted`. The constructor downloads the manifest and the headers."""

    def __init__(
        self,
        bucket: Bucket,
        cluster: str,
        checkpoint: StoredCheckpoint,
        directory: Path,
        wanted: Callable[[str], bool],
    ) -> None:
        self._bucket = bucket
        self._cluster = cluster
        self._checkpoint = checkpoint
        self._directory = directory
        sum(download_files(bucket, cluster, checkpoint, directory, [MANIFEST]))
        self._header_bytes = 0
        self._parts: dict[str, list[int]] = {}
        for file in read_manifest(directory)[0]["files"]:
            name = file["name"]
            if name not in checkpoint.files:
                continue
            with (directory / name).open("wb") as target:
                target.truncate(checkpoint.files[name])
            # A file without block checksums can only be verified as a whole.
            self._parts[name] = (
                self._find_parts(name, wanted) if "blocks" in file else [*checkpoint.parts(name)]
            )
        self.size_bytes = self._header_bytes + sum(
            checkpoint.part_size(name, number) for name, numbers in self._parts.items() for number in numbers
        )

    def run(self) -> Iterator[int]:
        """Download the tensors, and yield the number of bytes after each part."""
        yield self._header_bytes
        for name, numbers in self._parts.items():
            yield from self._download(name, numbers)

    def _download(self, name: str, numbers: list[int]) -> Iterator[int]:
        return download_parts(
            self._bucket, self._cluster, self._checkpoint, self._directory / name, name, numbers
        )

    def _find_parts(self, name: str, wanted: Callable[[str], bool]) -> list[int]:
        """Download the header of a safetensors file, and return the further parts that hold wanted tensors."""
        checkpoint = self._checkpoint

        def covering(start: int, end: int) -> range:
            return checkpoint.parts(name)[
                start // checkpoint.part_bytes : (end - 1) // checkpoint.part_bytes + 1
            ]

        self._header_bytes += sum(self._download(name, [0]))
        with (self._directory / name).open("rb", buffering=0) as file:
            start = min(8 + int.from_bytes(file.read(8), "little"), checkpoint.files[name])
            header = covering(0, start)
            self._header_bytes += sum(self._download(name, [*header[1:]]))
            try:
                numbers = {
                    number
                    for key, tensor in json.loads(file.read(start - 8)).items()
                    if wanted(key)
                    for number in covering(*(start + offset for offset in tensor["data_offsets"]))
                }
            except ValueError, KeyError, TypeError, AttributeError:
                raise DamagedObjectError(f"{name} of cluster {self._cluster} has an invalid header") from None
        return sorted(numbers.difference(header))
