"""Incrementally copy the files of a cluster's run directory to another machine while they are being written.

The receiver reports the size of each file and a digest of its last bytes. If that matches a prefix of the sender's
file, only the rest is sent; otherwise the whole file is. This handles both growing logs and interrupted transfers.
Files that mark other files as complete, such as manifests, are sent last.
"""

from __future__ import annotations

import hashlib
import json
import re
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path, PurePosixPath
from typing import IO

from moe_fragment.observe.layout import METRICS_FILE, SCHEMA_FILE
from moe_fragment.run_directory import MANIFEST, make_directory
from moe_fragment.schema import ConfigError

_CHUNK_BYTES = 1 << 20
_TAIL_BYTES = 1 << 12
_HEAD_BYTES = 1 << 12
_TOKEN = ".launch"
_CONTROL_FILES = ("notice", "again")
"""Files through which a cluster and its local launcher communicate. They are not copied."""
_RUN_LOG = re.compile(r"schema\.json|(metrics|evaluations|events|samples)\.jsonl|\w+(-\d+)?\.bin")
Inventory = Mapping[str, tuple[int, str]]
"""Maps each file's relative path to its size and a digest of its last bytes."""


class FileSyncError(ValueError):
    """The stream contained an invalid chunk header."""


@dataclass(frozen=True)
class Chunk:
    """The header that precedes a piece of a file in a transfer.

    `size` bytes of data follow the header. The receiver writes them at offset `at` and truncates the file after them.
    """

    file: str
    """Path relative to the cluster's run directory."""
    at: int
    size: int

    def encode(self) -> bytes:
        """Serialize the header as the JSON line that precedes the data."""
        return json.dumps(asdict(self)).encode() + b"\n"

    @staticmethod
    def decode(line: bytes) -> Chunk:
        """Parse a header line. Raise `FileSyncError` if it is malformed or its path leaves the directory."""
        try:
            chunk = Chunk(**json.loads(line))
            path = PurePosixPath(chunk.file)
            valid = 0 <= chunk.size <= _CHUNK_BYTES and chunk.at >= 0 and "\0" not in chunk.file
        except ValueError, TypeError, RecursionError:
            raise FileSyncError(
                f"expected a file chunk header (JSON) from the remote host, got {line[:80]!r}"
            ) from None
        if not valid or path.is_absolute() or ".." in path.parts or not path.name:
            raise FileSyncError(
                f"expected a file chunk header from the remote host, got {line[:80]!r}. The size or offset is "
                "invalid, or the path is not a file inside the run directory."
            )
        return chunk


def log_files(directory: Path) -> list[Path]:
    """List the files needed to monitor a run: the logs and other top-level files of a cluster's directory."""
    return _in_order(
        path for path in directory.glob("[!.]*") if path.name not in _CONTROL_FILES and path.is_file()
    )


def run_log_files(directory: Path) -> list[Path]:
    """List the files of the run log. The schema comes last, because a log without it counts as missing."""
    return sorted((path for path in directory.glob("*") if _RUN_LOG.fullmatch(path.name)), key=_writing_order)


def _writing_order(path: Path) -> tuple[bool, Path]:
    return path.name == SCHEMA_FILE, path


def all_files(directory: Path) -> list[Path]:
    """List all non-hidden files below a directory. Files that mark others as complete, such as manifests, come last."""
    return _in_order(path for path in directory.rglob("[!.]*") if path.is_file())


def write_token(directory: Path) -> str:
    """Write a random ID into `directory` and return it. A remote host that finds the ID there shares the directory."""
    make_directory(directory)
    token = uuid.uuid4().hex
    try:
        (directory / _TOKEN).write_text(token, encoding="utf-8")
    except OSError as error:
        raise ConfigError(f"{directory}: this run directory cannot be written ({error.strerror})") from None
    return token


def has_token(directory: Path, token: str) -> bool:
    """Return whether the marker file in `directory` contains `token`.

    The launcher writes this random ID with `write_token`. A remote host that finds the same ID shares the directory
    with the launcher.
    """
    try:
        return (directory / _TOKEN).read_text(encoding="utf-8") == token
    except OSError, UnicodeError:
        return False


def result_files(directory: Path, checkpoints: Iterable[Path]) -> list[Path]:
    """List the files that `export` and `report` need: the logs, the tokenizer and `checkpoints`."""
    folders = (directory / "tokenizer", *checkpoints)
    inside = [path for folder in folders for path in folder.rglob("[!.]*") if path.is_file()]
    return _in_order([*log_files(directory), *inside])


def _in_order(paths: Iterable[Path]) -> list[Path]:
    last = (MANIFEST, METRICS_FILE)
    return sorted(paths, key=lambda path: (path.name in last, path))


def inventory(directory: Path, files: Callable[[Path], list[Path]]) -> dict[str, tuple[int, str]]:
    """Return each file's size and a hash of its last bytes, so that a sender can skip data that is already here."""
    entries = {}
    for path in files(directory):
        size = path.stat().st_size
        with path.open("rb") as file:
            entries[str(path.relative_to(directory))] = size, _digest(file, size)
    return entries


class Sender:
    """Tracks which data the receiver has and yields the missing chunks.

    `files` lists the files to send from `directory`, which need not exist yet.
    """

    def __init__(self, directory: Path, files: Callable[[Path], list[Path]], received: Inventory) -> None:
        self._directory, self._files, self._received = directory, files, {**received}
        self._seen: dict[str, tuple[int, int]] = {}
        """Size and modification time of each file when it was last sent."""

    def missing_bytes(self) -> int:
        """Estimate the number of bytes that remain to be sent."""
        sizes = {
            str(path.relative_to(self._directory)): path.stat().st_size
            for path in self._files(self._directory)
        }
        return sum(max(0, size - self._received.get(name, (0, ""))[0]) for name, size in sizes.items())

    def new_chunks(self) -> Iterator[tuple[Chunk, bytes]]:
        """Yield the header and data of each chunk that the receiver does not have yet."""
        sizes = {}
        for path in reversed(self._files(self._directory)):  # stat completion markers first
            try:
                stat = path.stat()
            except FileNotFoundError:  # an old checkpoint was deleted
                continue
            sizes[path] = stat.st_size, stat.st_mtime_ns
        for path, seen in reversed(sizes.items()):
            name = str(path.relative_to(self._directory))
            if self._seen.get(name) == seen:
                continue
            try:
                with path.open("rb") as file:
                    yield from self._send(name, file, seen[0])
            except FileNotFoundError:
                continue
            self._seen[name] = seen

    def _send(self, name: str, file: IO[bytes], size: int) -> Iterator[tuple[Chunk, bytes]]:
        at, digest = self._received.get(name, (0, ""))
        if at > size or (at and digest != _digest(file, at)):
            at = 0
        is_first = at == 0
        while at < size or is_first:
            file.seek(at)
            data = file.read(min(_CHUNK_BYTES, size - at))
            yield Chunk(name, at, len(data)), data
            at, is_first = at + len(data), False
            if not data:
                break
        self._received[name] = at, _digest(file, at)


def _digest(file: IO[bytes], end: int) -> str:
    """Hash the last `_TAIL_BYTES` of the file before offset `end`."""
    start = max(0, end - _TAIL_BYTES)
    file.seek(start)
    return hashlib.blake2b(file.read(end - start), digest_size=16).hexdigest()


def receive(stream: IO[bytes]) -> tuple[Chunk, bytes] | None:
    """Read the next chunk's header and data, or return None at the end of the stream."""
    line = stream.readline(_HEAD_BYTES)
    if not line:
        return None
    chunk = Chunk.decode(line)
    data = stream.read(chunk.size)
    return (chunk, data) if len(data) == chunk.size else None


def write(directory: Path, chunk: Chunk, data: bytes) -> None:
    """Write a chunk into its file and truncate the file after it."""
    path = directory / chunk.file
    path.parent.mkdir(parents=True, exist_ok=True)
    if chunk.at == 0:  # replace atomically, so that readers never see half of a small file
        partial = path.with_name(f".{path.name}.partial")
        partial.write_bytes(data)
        partial.replace(path)
        return
    with path.open("r+b") as file:
        file.seek(chunk.at)
        file.write(data)
        file.truncate()
