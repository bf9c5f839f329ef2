"""Uploads and downloads the files of a run directory other than checkpoints: logs, settings and the tokenizer.

Logs grow to gigabytes, so only appended bytes are uploaded. A new part absorbs the preceding parts that are no larger
than itself, as in a binary counter. That keeps the number of parts low, and each byte is uploaded only a few times.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

import xxhash

from moe_fragment.observe.layout import METRICS_FILE, SCHEMA_FILE
from moe_fragment.remote_storage import index
from moe_fragment.remote_storage.bucket import Bucket, log_part
from moe_fragment.remote_storage.index import LogPart
from moe_fragment.remote_storage.parallel import in_parallel

LAUNCHER_LOG = "launcher.log"
_WORD = r"[A-Za-z0-9][A-Za-z0-9_.-]*"
_APPENDED = re.compile(
    r"(metrics|evaluations|events|samples)\.jsonl|(traffic|load|wan|chosen)(-\d+)?\.bin|launcher(-\d+)?\.log"
    rf"|events\.out\.tfevents\.{_WORD}"
)
_REWRITTEN = re.compile(
    r"(recipe|topology)\.yaml|(schema|placement|data|adopted|early_stop|generation_config)\.json"
    rf"|total_steps|wandb_id|(tokenizer|streams)/{_WORD}"
)


def is_run_file(name: str) -> bool:
    """Return whether remote storage holds the file `name` of a cluster's run directory.

    It omits the files that control a running cluster, backups of other clusters, and whatever a script writes there.
    """
    return bool(_APPENDED.fullmatch(name) or _REWRITTEN.fullmatch(name))


def writing_order(name: str) -> tuple[bool, bool]:
    """Return a sort key under which a reader never finds a step without its records, or a schema without its log."""
    return name == SCHEMA_FILE, name == METRICS_FILE


class RunFileUploader:
    """Uploads the changes to the files in a cluster's run directory."""

    def __init__(self, bucket: Bucket, cluster: str, directory: Path) -> None:
        self._bucket, self._cluster, self._directory = bucket, cluster, directory
        self._uploaded: dict[str, tuple[int, int, int]] = {}
        """The signature that each file had when it was last uploaded."""

    def upload(self, files: dict[str, list[LogPart]]) -> None:
        """Upload what `files`, the table of a cluster's index, lacks. Update the table after each file."""
        paths = (
            path for pattern in ("*", "tokenizer/*", "streams/*") for path in self._directory.glob(pattern)
        )
        names = filter(is_run_file, (path.relative_to(self._directory).as_posix() for path in paths))
        # In reverse, because the records of every step in the metrics must be in the files that are read later.
        for name in sorted(names, key=writing_order, reverse=True):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                self._upload(name, files)

    def _upload(self, name: str, files: dict[str, list[LogPart]]) -> None:
        with (self._directory / name).open("rb") as file:
            signature, previous = _signature(file), self._uploaded.get(name)
            if signature == previous:
                return
            inode, size, _ = signature
            parts, is_log = files.get(name, []), bool(_APPENDED.fullmatch(name))
            has_grown = is_log and previous is not None and previous[0] == inode and previous[1] <= size
            kept = _matching(file, parts, trusted=max(0, len(parts) - 1) if has_grown else 0)
            start = sum(part.size_bytes for part in kept)
            while kept and kept[-1].size_bytes <= min(size - start, index.PART_BYTES - (size - start)):
                start -= kept.pop().size_bytes

            def upload_part(offset: int) -> LogPart:
                content = os.pread(file.fileno(), min(index.PART_BYTES, size - offset), offset)
                part = LogPart(id=secrets.token_hex(8), size_bytes=len(content), digest=_digest(content))
                self._bucket.write(log_part(self._cluster, part), content)
                return part

            kept += in_parallel(upload_part, range(start, size, index.PART_BYTES))
            if is_log or _signature(file) == signature:  # otherwise, it was being rewritten
                files[name], self._uploaded[name] = kept, signature


def download_file(
    bucket: Bucket,
    cluster: str,
    parts: Sequence[LogPart],
    path: Path,
    present: list[LogPart],
    offset: int = 0,
) -> None:
    """Make the file at `path` consist of `parts`, after a hole of `offset` bytes.

    `present` lists the parts that the file has. It is kept up to date, also if a part is damaged. A log that has grown
    is never shortened meanwhile, so that it can be followed.
    """
    common = next((i for i, pair in enumerate(zip(present, parts, strict=False)) if pair[0] != pair[1]), None)
    del present[len(parts) if common is None else common :]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    with path.open("r+b") as file:
        file.seek(offset + sum(part.size_bytes for part in present))
        missing = parts[len(present) :]
        contents = in_parallel(lambda part: bucket.read(log_part(cluster, part), part.size_bytes), missing)
        for part, content in zip(missing, contents, strict=True):
            file.write(content)
            present.append(part)
        file.truncate()


def _matching(file: BinaryIO, parts: Sequence[LogPart], *, trusted: int) -> list[LogPart]:
    """Return the leading parts that `file` still has. The first `trusted` parts are not compared."""
    offset = 0
    for number, part in enumerate(parts):
        if number >= trusted and _digest(os.pread(file.fileno(), part.size_bytes, offset)) != part.digest:
            return [*parts[:number]]
        offset += part.size_bytes
    return [*parts]


def _signature(file: BinaryIO) -> tuple[int, int, int]:
    status = os.fstat(file.fileno())
    return status.st_ino, status.st_size, status.st_mtime_ns


def _digest(content: bytes) -> str:
    return xxhash.xxh3_64_hexdigest(content)
