"""An object-store client that retries failed requests and encrypts objects.

Each object is encrypted and bound to its name. Without the fleet's secret, access to the store is not enough to read or
forge a message, or to substitute one object for another.
"""

from __future__ import annotations

import logging
import math
import secrets
import threading
import time
from collections.abc import Callable, Sequence

from moe_fragment.coordination.encryption import ObjectCipher
from moe_fragment.coordination.object_store.filesystem import SharedDirectory
from moe_fragment.coordination.object_store.fsspec_store import FsspecStore
from moe_fragment.coordination.object_store.outage_clock import OutageClock
from moe_fragment.coordination.object_store.s3 import S3Store
from moe_fragment.coordination.object_store.store import Store, StoreError
from moe_fragment.coordination.secret import AuthenticationError
from moe_fragment.units import format_duration

log = logging.getLogger(__name__)

_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.2, 5.0
"""The initial and maximum backoff between retries."""
_REFUSALS = (StoreError, PermissionError, NotADirectoryError, FileNotFoundError)
"""Errors that last until somebody intervenes, for example by renewing the credentials."""
REFUSAL_TIMEOUT_S = 600.0
_REPORT_S = 30.0
"""The interval between progress messages while a request waits for `outage_timeout_s`."""


class ClosedError(ConnectionError):
    """Raised when a request is abandoned because the client was closed or has given up on the store."""


class StoreClient:
    """Thread-safe access to the fleet's folder at `address`.

    A request is retried for `outage_timeout_s` during an outage, and for `refusal_timeout_s` if the store denies it
    (because credentials expired, for example). The client then gives up: it sets `failure`, and all requests raise
    `ClosedError`. `report` receives the messages about retries.

    Raises:
        StoreError: the store does not exist, or denies the first request.
    """

    def __init__(
        self,
        address: str,
        secret: str,
        refusal_timeout_s: float = REFUSAL_TIMEOUT_S,
        *,
        outage_timeout_s: float = math.inf,
        report: Callable[[str], object] = log.warning,
    ) -> None:
        self.address = address.rstrip("/")
        self.outage_timeout_s = outage_timeout_s
        self._report = report
        self._reported_at_s = -math.inf
        self.failure = ""
        """Why the client has given up on the store; empty if it has not."""
        self._refusal_timeout_s = refusal_timeout_s
        self._is_checking = False
        self._store = open_store(self.address)
        self._cipher = ObjectCipher(secret)
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._clock = OutageClock(time.monotonic)
        self._has_succeeded = False
        """Whether any request has succeeded. After that, refused requests are retried too."""

    def check_access(self) -> None:
        """Try every operation that a fleet needs. Call this before other threads use the client.

        Raises:
            StoreError: the store refuses an operation, or lacks atomic create-if-absent.
        """
        folder = f"try-{secrets.token_hex(8)}"
        name = f"{folder}/it"
        self.names(folder)
        self._is_checking, operation = True, "write"
        try:
            is_created = self.create(name, b"one")
            operation = "read"  # `create` reads an object that already exists
            is_atomic = is_created and not self.create(name, b"other")
            operation = "delete"
            self.remove([name])
            self.clear(folder)
        except StoreError as error:
            raise StoreError(
                f"cannot {operation} objects: {error}; a fleet needs permission to list, read, write and delete "
                "objects in fabric.object_store"
            ) from None
        finally:
            self._is_checking = False
        if not is_atomic:
            raise StoreError(
                f"{self.address} does not support conditional writes (If-None-Match). The fleet needs them to elect "
                "a single coordinator. Use another object store. For Google Cloud Storage, use a gs:// URL"
            )

    def now(self) -> float:
        """Return a monotonic time in seconds that pauses during store outages, so that outages cause no timeouts."""
        with self._lock:
            return self._clock.now()

    @property
    def longest_failure_s(self) -> float:
        """For how long the oldest failing request has been retried, or 0. Deletions do not count."""
        with self._lock:
            return self._clock.longest_failure_s

    def names(self, folder: str) -> list[str]:
        """Return the sorted names of the entries in `folder`."""
        return sorted(self._retry(lambda: self._store.names(folder)))

    def read(self, name: str) -> bytes | None:
        """Return an object's content, or None if it is not visible. Raise AuthenticationError if it was modified."""
        data = self._retry(lambda: self._store.read(name))
        if data is None:
            return None
        try:
            return self._cipher.decrypt(name, data)
        except AuthenticationError as error:
            raise AuthenticationError(f"{self.address}/{error}") from None

    def write(self, name: str, content: bytes | bytearray) -> None:
        """Write an encrypted object, replacing any existing object of that name."""
        data = self._cipher.encrypt(name, content)
        self._retry(lambda: self._store.write(name, data))

    def create(self, name: str, content: bytes) -> bool:
        """Create an object if it does not exist, and return whether this call created it."""
        data = self._cipher.encrypt(name, content)
        # If the response to a successful request was lost, the retry recognizes our own object by its salt.
        return self._retry(lambda: self._store.create(name, data)) or (
            self._retry(lambda: self._store.read(name)) == data
        )

    def remove(self, names: Sequence[str]) -> None:
        """Delete the named objects, ignoring any that do not exist."""
        if names:
            self._retry(lambda: self._store.remove(names), is_deletion=True)

    def clear(self, folder: str) -> None:
        """Delete `folder` and everything in it."""
        self._retry(lambda: self._store.clear(folder), is_deletion=True)

    def close(self) -> None:
        """Stop retrying. Requests that are waiting for a retry raise `ClosedError`."""
        self._closed.set()

    def _retry[T](self, request: Callable[[], T], *, is_deletion: bool = False) -> T:
        """Return the result of `request`. A failed deletion delays no message, so it does not pause the clock."""
        try:
            return self._retry_until_done(request, is_deletion)
        finally:
            with self._lock:
                self._clock.record_end(request)

    def _retry_until_done[T](self, request: Callable[[], T], is_deletion: bool) -> T:
        wait_s = _FIRST_WAIT_S
        refused_at_s: float | None = None
        first_began_s = time.monotonic()
        while not self.failure:
            began_s = time.monotonic()
            try:
                result = request()
            except (OSError, StoreError) as error:
                if isinstance(error, _REFUSALS):
                    refused_at_s = refused_at_s or time.monotonic()
                    self._check_refusal(error, time.monotonic() - refused_at_s)
                if not is_deletion:
                    self._record_failure(request, began_s, error)
                waited_s = time.monotonic() - first_began_s
                self._check_outage(error, waited_s)
                remaining_s = max(0.0, self.outage_timeout_s - waited_s)
                if self._closed.wait(min(wait_s, remaining_s)) and not self.failure:
                    raise ClosedError(
                        f"object store {self.address} does not answer: {_describe(error)}"
                    ) from None
                wait_s = min(2 * wait_s, _LONGEST_WAIT_S)
            else:
                self._has_succeeded = True
                return result
        raise ClosedError(self.failure)

    def _check_refusal(self, error: Exception, refused_s: float) -> None:
        """Handle a request that the store has been denying for `refused_s` seconds.

        During startup, raise StoreError at once. Later, close the client once `refusal_timeout_s` is reached.
        """
        if self._is_checking or not self._has_succeeded:
            if isinstance(error, StoreError):
                raise error
            raise StoreError(f"{self.address} cannot be used: {_describe(error)}") from None
        if refused_s >= self._refusal_timeout_s:
            self.failure = (
                f"the object store has refused requests for {format_duration(self._refusal_timeout_s)} "
                f"(fabric.quorum_timeout): {_describe(error)}; restore access to {self.address} and repeat the command"
            )
            self._closed.set()

    def _check_outage(self, error: Exception, waited_s: float) -> None:
        """Report on a request that has been failing for `waited_s` seconds, and give up at `outage_timeout_s`."""
        timeout_s = self.outage_timeout_s
        if math.isinf(timeout_s) or self._closed.is_set():
            return
        if waited_s >= timeout_s:
            self.failure = (
                f"{self.address} has been unavailable for {format_duration(timeout_s)}: {_describe(error)}"
            )
            self._closed.set()
        elif time.monotonic() - self._reported_at_s >= _REPORT_S:
            self._reported_at_s = time.monotonic()
            self._report(
                f"waiting for object store {self.address} ({format_duration(waited_s)} of "
                f"{format_duration(timeout_s)}): {_describe(error)}"
            )

    def _record_failure(self, request: Callable[[], object], began_s: float, error: Exception) -> None:
        with self._lock:
            if not self._clock.record_failure(request, began_s):
                return
            self._reported_at_s = time.monotonic()
        if not self._closed.is_set():
            self._report(
                f"a request to object store {self.address} failed and will be retried: {_describe(error)}"
            )


def _describe(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error) or type(error).__name__


def open_store(address: str) -> Store:
    """Open a directory path, `s3://bucket/prefix` or fsspec URL. Raise StoreError if no installed library can."""
    if address.startswith(("s3://", "s3a://")):
        return S3Store(address.partition("://")[2])
    path = address.removeprefix("file://")
    if "://" not in path:
        return SharedDirectory(path)
    return FsspecStore(address)
