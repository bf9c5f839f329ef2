"""A run's folder in remote storage: its layout, and the protection of its objects.

    layout.json                                 the layout version, and whether the objects are encrypted
    clusters/CLUSTER/index/ATTEMPT-a, -b        two copies of the cluster's index
    clusters/CLUSTER/index/ATTEMPT-sealed       its last version, if an earlier write may still be under way
    clusters/CLUSTER/heartbeat                  a sign of life of the cluster's uploader
    clusters/CLUSTER/trace/                     a request for a profiler trace, and the answer
    clusters/CLUSTER/checkpoints/ID/FILE.PART   the parts of a checkpoint's files
    clusters/CLUSTER/logs/ID                    the parts of the other files
    inputs/CLUSTER/                             the files that `jobs --submit` sends to Kubernetes pods

Every object but the first is encrypted and bound to its name. A part's name holds the ID of its upload, its file and
its position, and the index holds the sizes. Parts can thus not be dropped, reordered or substituted unnoticed. Without
a secret, a checksum replaces the encryption, which detects damage but not forgery.
"""

from __future__ import annotations

import json
import logging
import os
import re
import secrets
import time
from collections.abc import Callable, Iterable

import xxhash
from pydantic import ValidationError

from moe_fragment.coordination.encryption import ObjectCipher
from moe_fragment.coordination.object_store import StoreError, open_store
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import SECRET, SECRET_FILE, AuthenticationError, user_secret
from moe_fragment.remote_storage.address import LAYOUT_FILE
from moe_fragment.remote_storage.index import ClusterIndex, LogPart, StoredCheckpoint
from moe_fragment.remote_storage.saved_secret import secret_path
from moe_fragment.schema import NAME, ConfigError

log = logging.getLogger(__name__)

VERSION = 2
"""Version of the layout. It is independent of the versions of the checkpoint and log formats."""
_READABLE_VERSIONS = (1, VERSION)
"""Version 1 encrypts all objects with one key. A folder that was upgraded from it holds objects of both kinds."""
PATIENCE_S = 15.0
"""By default, a request is retried for this long before the store counts as unreachable."""
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.2, 10.0
_CHECKSUM_BYTES = 16
_SEALED = "sealed"
_INDEX = re.compile(rf"(\d{{20}})-([ab]|{_SEALED})")
_VARIABLES = f"{SECRET} or {SECRET_FILE}"


class RemoteStorageError(ConfigError):
    """Remote storage cannot be used until somebody intervenes, for example because access is denied."""


class DamagedObjectError(RemoteStorageError):
    """An object is missing, was modified, or was encrypted with another secret."""


class OutageError(FleetError):
    """The store does not answer. A later request may succeed."""


class Bucket:
    """Thread-safe access to the run at `address`, with `secret` or else the one in the environment, if any.

    All methods raise `OutageError` once a request has failed for `patience_s` seconds, and `RemoteStorageError` if the
    store refuses it.
    """

    def __init__(self, address: str, patience_s: float | None = None, *, secret: str = "") -> None:
        self.address = address.rstrip("/")
        self.run = self.address.rpartition("/")[2]
        self.patience_s = PATIENCE_S if patience_s is None else patience_s
        secret = secret or user_secret()
        self._cipher = ObjectCipher(secret, "remote storage") if secret else None
        self._store = self._request(lambda: open_store(self.address))

    @property
    def is_encrypted(self) -> bool:
        """Whether this process encrypts and authenticates objects."""
        return self._cipher is not None

    def check_access(self, cluster: str) -> None:
        """Try every operation that `cluster` needs, and leave nothing behind."""
        folder, operation = f"probe-{cluster}-{secrets.token_hex(8)}", "list"
        try:
            self.names(folder)
            operation = "write"
            self.write(f"{folder}/probe", b"")
            operation = "read"
            self.read(f"{folder}/probe")
            operation = "delete"
            self.clear(folder)
        except RemoteStorageError as error:
            raise RemoteStorageError(
                f"cannot {operation} objects: {error}; a run needs permission to list, read, write and delete them"
            ) from None

    def check_layout(self) -> bool:
        """Return whether a run is stored here. Raise `RemoteStorageError` if this process cannot read its layout."""
        return self._read_layout_version() is not None

    def _read_layout_version(self) -> int | None:
        data = self._request(lambda: self._store.read(LAYOUT_FILE))
        if data is None:
            return None
        try:
            layout = json.loads(data)
            version = layout["version"]
            is_encrypted = layout["encrypted"] if version in _READABLE_VERSIONS else None
        except ValueError, KeyError, TypeError, RecursionError:
            raise RemoteStorageError(
                f"{self.address}/{LAYOUT_FILE} is damaged; delete it, and the next start of the run rewrites it"
            ) from None
        if version not in _READABLE_VERSIONS:
            raise RemoteStorageError(
                f"{self.address} has layout version {version!r}, but this package reads versions up to {VERSION}; "
                "use the moe_fragment release that wrote it"
            )
        saved = secret_path(self.address)
        hint = (
            f". `jobs --submit` has saved a secret for this address in {saved}"
            if os.path.exists(saved)
            else ""
        )
        if is_encrypted and not self.is_encrypted:
            raise RemoteStorageError(
                f"{self.address} is encrypted; provide the run's secret in {_VARIABLES}{hint}"
            )
        if self.is_encrypted and not is_encrypted:
            raise RemoteStorageError(
                f"{self.address} is not encrypted, so the secret cannot show who wrote it. If the run had no secret, "
                f"unset {SECRET} and {SECRET_FILE} to read it, or set train.remote_storage to a new location{hint}"
            )
        return int(version)

    def write_layout(self) -> None:
        """Mark this folder as a run of the current layout version. Call this before writing the run's objects.

        An earlier release then reports the version, instead of taking the new objects for damaged ones.
        """
        version = self._read_layout_version()
        if version == VERSION:
            return
        if version is not None:
            self.read_indexes()  # raises if the secret is wrong, which must change nothing
        data = json.dumps({"version": VERSION, "encrypted": self.is_encrypted}).encode()
        self._request(lambda: self._store.write(LAYOUT_FILE, data))

    def runs_below(self) -> list[str]:
        """Return the names of the runs that are stored directly below this address."""
        return [name for name in self.names("") if _is_name(name) and self._has_layout(name)]

    def _has_layout(self, folder: str) -> bool:
        try:
            return LAYOUT_FILE in self.names(folder)
        except RemoteStorageError:  # a file, or somebody else's folder
            return False

    def attempts(self, cluster: str) -> list[int]:
        """Return the attempts of `cluster` that have an index, oldest first."""
        return sorted(self._list_indexes(cluster))

    def _list_indexes(self, cluster: str) -> dict[int, bool]:
        """Return whether each index is sealed, by attempt."""
        names = self.names(f"clusters/{cluster}/index")
        matches = filter(None, map(_INDEX.fullmatch, names))
        return {int(match[1]): f"{match[1]}-{_SEALED}" in names for match in matches}

    def read_index(self, cluster: str, *, before: int | None = None) -> ClusterIndex | None:
        """Return the index of the cluster's latest attempt, or of the latest one `before` an attempt, or None."""
        listed = None
        while True:
            indexes = self._list_indexes(cluster)
            attempts = [number for number in sorted(indexes) if before is None or number < before]
            if not attempts:
                return None
            try:
                return self._read_index(cluster, attempts[-1], is_sealed=indexes[attempts[-1]])
            except DamagedObjectError:
                if attempts == listed:  # otherwise, a new attempt may just have deleted this index
                    raise
                listed = attempts

    def _read_index(self, cluster: str, attempt: int, *, is_sealed: bool) -> ClusterIndex:
        first, second = _index_names(cluster, attempt, is_sealed=is_sealed)[:2]
        try:
            name, data = first, self.read(first)
        except DamagedObjectError as error:
            name, data = second, self.read(second)
            log.warning("%s; its second copy is used", error)
        try:
            index = ClusterIndex.model_validate_json(data)
        except ValidationError as error:
            raise RemoteStorageError(
                f"{self.address}/{name} is not a valid index: {error.errors()[0]['msg']}"
            ) from None
        if (index.run, index.cluster) != (self.run, cluster):
            raise RemoteStorageError(
                f"{self.address}/{name} belongs to cluster {index.cluster} of run {index.run}; keep a run's folder "
                "name when you move it"
            )
        return index

    def read_indexes(self) -> dict[str, ClusterIndex]:
        """Return the index of every cluster that has one, by name."""
        indexes = map(self.read_index, filter(_is_name, self.names("clusters")))
        return {index.cluster: index for index in indexes if index is not None}

    def write_index(self, index: ClusterIndex, *, is_sealed: bool = False) -> None:
        """Publish `index`. It is written twice, because one damaged object must not hide all checkpoints.

        With `is_sealed`, readers prefer this version to any that is written without it, even later.
        """
        data = index.model_dump_json().encode()
        for name in _index_names(index.cluster, index.attempt, is_sealed=is_sealed):
            self.write(name, data)

    def remove_index(self, cluster: str, attempt: int) -> None:
        """Delete the index of an attempt."""
        self.remove(reversed(_index_names(cluster, attempt, is_sealed=True)))

    def read(self, name: str, size_bytes: int | None = None) -> bytes:
        """Return the verified content of an object, which must have `size_bytes` if that is given."""
        data = self._request(lambda: self._store.read(name))
        if data is None:
            raise DamagedObjectError(f"{self.address}/{name} is missing")
        if self._cipher is None:
            content = data[_CHECKSUM_BYTES:]
            if data[:_CHECKSUM_BYTES] != _checksum(name, content):
                raise DamagedObjectError(f"{self.address}/{name} was modified: checksum mismatch")
        else:
            try:
                content = self._cipher.decrypt(name, data)
            except AuthenticationError:
                raise DamagedObjectError(
                    f"{self.address}/{name} was modified, or was encrypted with another secret than the one in "
                    f"{_VARIABLES}"
                ) from None
        if size_bytes not in (None, len(content)):
            raise DamagedObjectError(f"{self.address}/{name} has {len(content)} bytes, expected {size_bytes}")
        return content

    def write(self, name: str, content: bytes) -> None:
        """Write an object atomically."""
        cipher = self._cipher
        data = _checksum(name, content) + content if cipher is None else cipher.encrypt(name, content)
        self._request(lambda: self._store.write(name, data))

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the entries in `folder`."""
        return sorted(self._request(lambda: self._store.names(folder)))

    def remove(self, names: Iterable[str]) -> None:
        """Delete objects, ignoring any that do not exist."""
        listed = [*names]
        self._request(lambda: self._store.remove(listed))

    def clear(self, folder: str) -> None:
        """Delete `folder` and everything in it."""
        self._request(lambda: self._store.clear(folder))

    def _request[T](self, request: Callable[[], T]) -> T:
        deadline_s, wait_s = time.monotonic() + self.patience_s, _FIRST_WAIT_S
        while True:
            try:
                return request()
            except StoreError as error:
                raise RemoteStorageError(str(error)) from None
            except (PermissionError, NotADirectoryError, IsADirectoryError, FileExistsError) as error:
                raise RemoteStorageError(f"{self.address}: {error.strerror or error}") from None
            except OSError as error:
                if time.monotonic() + wait_s > deadline_s:
                    raise OutageError(f"{self.address} is unavailable ({error.strerror or error})") from None
            time.sleep(wait_s)
            wait_s = min(2 * wait_s, _LONGEST_WAIT_S)


def checkpoints_folder(cluster: str) -> str:
    """Return the folder that has one subfolder for each upload of a checkpoint."""
    return f"clusters/{cluster}/checkpoints"


def checkpoint_part(cluster: str, checkpoint: StoredCheckpoint, file: str, number: int) -> str:
    """Return the object name of a part of a checkpoint's file."""
    return f"{checkpoints_folder(cluster)}/{checkpoint.id}/{file}.{number:06d}"


def logs_folder(cluster: str) -> str:
    """Return the folder with the parts of all files other than checkpoints."""
    return f"clusters/{cluster}/logs"


def log_part(cluster: str, part: LogPart) -> str:
    """Return the object name of a part of a file other than a checkpoint."""
    return f"{logs_folder(cluster)}/{part.id}"


def _index_names(cluster: str, attempt: int, *, is_sealed: bool) -> list[str]:
    copies = [_SEALED, "a", "b"] if is_sealed else ["a", "b"]
    return [f"clusters/{cluster}/index/{attempt:020d}-{copy}" for copy in copies]


def _is_name(name: str) -> bool:
    return re.fullmatch(NAME, name) is not None


def _checksum(name: str, content: bytes) -> bytes:
    return xxhash.xxh3_128_digest(content, seed=xxhash.xxh3_64_intdigest(name.encode()))
