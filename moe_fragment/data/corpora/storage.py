"""Lists and reads the files of a corpus: on this host, in a bucket, or on the Hugging Face Hub.

Every read is one request for a byte range. Hundreds of files can thus be open without a descriptor or a connection
each, and a failed request is simply repeated.
"""

from __future__ import annotations

import glob
import io
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import IO, Any, NamedTuple

from fsspec.core import url_to_fs

from moe_fragment.coordination.object_store.drivers import missing_driver_message
from moe_fragment.coordination.object_store.errors import is_outage
from moe_fragment.coordination.object_store.s3_files import register_s3
from moe_fragment.data.retries import Backoff, is_permanent, reload_credentials, single_attempt_options
from moe_fragment.data.text_source import error_reason, without_credentials

_LOCAL_BUFFER_BYTES = 1 << 16
_REMOTE_BUFFER_BYTES = 1 << 19
_STEP_BYTES = 1 << 15


class StorageError(Exception):
    """A file cannot be listed or read. Not an `OSError`, which parsers would take for damaged content."""


class StoredFile(NamedTuple):
    """A file of a corpus."""

    name: str
    """The path below the corpus's root, which is the same at all sites."""
    url: str
    size_bytes: int
    version: str = ""
    """Changes when the file is replaced. It may differ between sites."""

    @property
    def label(self) -> str:
        """The location to show in messages."""
        return without_credentials(self.url)


class ByteCounter:
    """Counts the bytes that all threads have read."""

    def __init__(self) -> None:
        self.total = 0
        self._lock = threading.Lock()

    def add(self, count: int) -> None:
        """Add `count` bytes."""
        with self._lock:
            self.total += count


bytes_read = ByteCounter()
_file_systems: dict[str, Any] = {}
"""By server. fsspec's own cache would create a client for every thread."""


_abandoned: ContextVar[threading.Event | None] = ContextVar("abandoned", default=None)


@contextmanager
def retrying_until(abandoned: threading.Event) -> Iterator[None]:
    """Stop repeating this thread's failed requests once `abandoned` is set."""
    token = _abandoned.set(abandoned)
    try:
        yield
    finally:
        _abandoned.reset(token)


def is_url(location: str) -> bool:
    """Return whether a location is read over the network."""
    return "://" in location and not location.startswith("file://")


def list_files(location: str) -> list[StoredFile]:
    """List a file, or the files of a folder or glob, in name order. Hidden files are left out.

    Raises:
        StorageError: the location cannot be listed. An outage is first retried for ten minutes.
    """
    if is_url(location):
        root, entries = _retry(lambda: _list_remote(location), location, "listed", is_listing=True)
    else:
        try:
            root, entries = _list_local(os.path.expanduser(location.removeprefix("file://")))
        except OSError as error:
            raise StorageError(f"{error.filename} cannot be read ({error.strerror or error})") from None
    files = [entry._replace(name=entry.name.removeprefix(root).lstrip("/")) for entry in entries]
    return sorted(
        file for file in files if not re.search(r"(^|/)(\.|__MACOSX)", file.name) or len(files) == 1
    )


def _glob_root(pattern: str) -> str:
    """Return the folder that precedes a pattern's first wildcard, or that holds its file."""
    return re.split(r"[*?\[]", pattern, maxsplit=1)[0].rpartition("/")[0]


def _list_local(pattern: str) -> tuple[str, list[StoredFile]]:
    if os.path.isdir(pattern):
        return pattern, [*_walk(pattern, set())]
    if os.path.lexists(pattern):
        return os.path.dirname(pattern), [_local_file(pattern)]
    if os.path.exists(f"{pattern}.idx"):  # Megatron names a dataset by the prefix of its files.
        return _list_local(f"{pattern}.bin")
    matches = glob.glob(pattern, recursive=True)
    files = [_local_file(path) for path in matches if not os.path.isdir(path)]
    files = files or [file for path in matches for file in _walk(path, set())]
    folders = [os.path.dirname(file.name) for file in files]
    return os.path.commonpath(folders) if folders else "", [*dict.fromkeys(files)]


def _walk(folder: str, ancestors: set[str]) -> Iterator[StoredFile]:
    if (real := os.path.realpath(folder)) in ancestors:  # a link to a parent folder
        return
    with os.scandir(folder) as listing:
        entries = [entry for entry in listing if not entry.name.startswith(".")]
    for entry in entries:
        if entry.is_dir():
            yield from _walk(entry.path, ancestors | {real})
        else:
            yield _local_file(entry.path)


def _local_file(path: str) -> StoredFile:
    status = os.stat(path)
    return StoredFile(
        path, os.path.abspath(path), status.st_size, f"{status.st_mtime_ns} {status.st_ctime_ns}"
    )


def _list_remote(location: str) -> tuple[str, list[StoredFile]]:
    files, path = _file_system(location)
    protocol = location.partition("://")[0]
    if protocol in ("http", "https"):  # a query is not a wildcard
        name = location.partition("?")[0].rpartition("/")[2]
        return "", [StoredFile(name, location, _known_size(files.info(path), location))]
    path = path.rstrip("/")
    root = path
    if glob.has_magic(path):
        root = _glob_root(path)
        found = files.glob(path, detail=True)
    elif not files.exists(path) and files.exists(f"{path}.idx"):
        return _list_remote(f"{location}.bin")
    elif (info := files.info(path))["type"] == "directory":
        root = info["name"].rstrip("/")
        found = files.find(path, detail=True)
    else:
        root = info["name"].rpartition("/")[0]
        found = {info["name"]: info}
    return root, [
        StoredFile(name, f"{protocol}://{name}", _known_size(info, name), _remote_version(info))
        for name, info in found.items()
        if info["type"] == "file" and not name.endswith("/")
    ]


def _known_size(info: dict[str, Any], name: str) -> int:
    if info.get("size") is None:
        raise ValueError(f"the server does not give the size of {without_credentials(name)}")
    return int(info["size"])


def _remote_version(info: dict[str, Any]) -> str:
    return str(next(filter(None, map(info.get, ("ETag", "etag", "blob_id", "last_modified"))), ""))


def _file_system(url: str) -> tuple[Any, str]:
    """Return the file system of a URL, and the path in it. `read_range` then uses this file system too."""
    register_s3()
    try:
        files, path = url_to_fs(url, **single_attempt_options(url))
    except ImportError as error:
        raise ImportError(missing_driver_message(url, error)) from None
    _file_systems[_server(url)] = files
    return files, path


def _server(url: str) -> str:
    return "/".join(url.split("/")[:3])


def _retry[T](operation: Callable[[], T], url: str, verb: str, *, is_listing: bool = False) -> T:
    backoff = Backoff(_abandoned.get())
    is_reloaded = False
    while True:
        try:
            return operation()
        except Exception as error:  # File systems share no base class for their errors.
            problem = f"{without_credentials(url)} cannot be {verb} ({error_reason(error)})"
            is_missing = isinstance(error, FileNotFoundError) and not url.startswith("http")
            is_refused = is_listing and not is_outage(error)
            if (
                is_missing
                or is_refused
                or is_permanent(error, url, is_reloaded=is_reloaded)
                or backoff.is_exhausted
            ):
                raise StorageError(problem) from error
            backoff.wait(problem)
            is_reloaded = is_url(url) and not is_outage(error)
            if is_reloaded:
                reload_credentials(url)
                _file_systems.pop(_server(url), None)


def read_range(file: StoredFile, start: int, stop: int) -> bytes:
    """Return the bytes of a file from `start` up to `stop` or to its end.

    Raises:
        StorageError: the file is unreadable, or shorter than when it was listed. Transient errors are retried first.
    """
    size = min(stop, file.size_bytes) - start
    if size <= 0:
        return b""

    def read() -> bytes:
        if is_url(file.url):
            files = _file_systems.get(_server(file.url)) or _file_system(file.url)[0]
            return bytes(files.cat_file(file.url, start, start + size))
        with open(file.url, "rb", buffering=0) as stream:
            return os.pread(stream.fileno(), size, start)

    data = _retry(read, file.url, "read")
    bytes_read.add(len(data))
    if len(data) != size:
        cause = "its server ignores range requests" if len(data) > size else "it has become shorter"
        raise StorageError(f"{file.label} cannot be read, because {cause}")
    return data


def open_file(file: StoredFile, *, stop: int | None = None) -> IO[bytes]:
    """Open a file for buffered reading. Beyond the offset `stop`, it is fetched in smaller steps."""
    size = _REMOTE_BUFFER_BYTES if is_url(file.url) else _LOCAL_BUFFER_BYTES
    return io.BufferedReader(RangeReader(file, stop), size)


class RangeReader(io.RawIOBase):
    """An unbuffered file whose reads are range requests."""

    def __init__(self, file: StoredFile, stop: int | None = None) -> None:
        self._file = file
        self._stop = stop
        self._offset = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET) -> int:
        self._offset = offset + (0, self._offset, self._file.size_bytes)[whence]
        return self._offset

    def readinto(self, buffer: Any) -> int:
        stop = self._offset + len(buffer)
        if self._stop is not None:
            stop = min(stop, max(self._stop, self._offset) + _STEP_BYTES)
        data = read_range(self._file, self._offset, stop)
        memoryview(buffer).cast("B")[: len(data)] = data
        self._offset += len(data)
        return len(data)
