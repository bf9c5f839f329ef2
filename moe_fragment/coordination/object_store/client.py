"""A fleet's folder in a store: asks until the store answers, and knows the fleet's own objects.

Each object has a keyed hash of its name and content (HMAC-SHA-256). So nobody who can write to the store but does not
know the fleet's secret can say anything, nor pass off an object as another.
"""

from __future__ import annotations

import hashlib
import hmac
import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import TypeVar

from moe_fragment.coordination.object_store.store import StoreError, open_store
from moe_fragment.coordination.secret import SECRET, SECRET_FILE, StrangerError

log = logging.getLogger(__name__)

_HASH_BYTES = 32
_FIRST_WAIT_S, _LONGEST_WAIT_S = 0.2, 5.0
"""Before the store is asked once more."""
_LASTING = (PermissionError, NotADirectoryError, FileNotFoundError)
"""What does not pass if it is the first that the store says."""
T = TypeVar("T")


class ClosedError(ConnectionError):
    """Nobody wants the answer any more."""


class Depot:
    """Every method but `close` waits until the store answers; any thread may call it.

    Args:
        address: of the fleet's folder; see `open_store`.
        secret: of the fleet.

    Raises:
        StoreError: the store is not there, or refuses.
    """

    def __init__(self, address: str, secret: str) -> None:
        self.address = address.rstrip("/")
        self._store = open_store(self.address)
        self._key = hashlib.sha256(secret.encode()).digest()
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._silent_since_s: float | None = None
        """Since when the store has not answered; None while it does."""
        self._lost_s = 0.0
        self._is_known = False
        """Whether the store has answered before: what fails then may pass."""

    def now(self) -> float:
        """Seconds in which the store has answered: while it does not, nobody can be heard, and nobody is late."""
        with self._lock:
            now_s = time.monotonic()
            return (now_s if self._silent_since_s is None else self._silent_since_s) - self._lost_s

    def names(self, folder: str) -> list[str]:
        """What is in a folder, in order."""
        return sorted(self._ask(lambda: self._store.names(folder)))

    def read(self, name: str) -> bytes | None:
        """The content of an object; None if it is not there, or not yet.

        Raises:
            StrangerError: somebody with another secret has written it.
        """
        data = self._ask(lambda: self._store.read(name))
        if data is None:
            return None
        if not hmac.compare_digest(data[:_HASH_BYTES], self._sign(name, memoryview(data)[_HASH_BYTES:])):
            raise StrangerError(
                f"{self.address}/{name} was written with another secret ({SECRET} or {SECRET_FILE})"
            )
        return data[_HASH_BYTES:]

    def write(self, name: str, content: bytes | bytearray) -> None:
        """Write an object."""
        data = self._sign(name, content) + content
        self._ask(lambda: self._store.write(name, data))

    def create(self, name: str, content: bytes) -> bool:
        """Write an object if nobody else has; `content` is like nobody else's."""
        data = self._sign(name, content) + content
        # Of a request whose answer got lost the next one finds the own object.
        return self._ask(lambda: self._store.create(name, data)) or (
            self._ask(lambda: self._store.read(name)) == data
        )

    def remove(self, names: Sequence[str]) -> None:
        """Remove objects."""
        if names:
            self._ask(lambda: self._store.remove(names))

    def clear(self, folder: str) -> None:
        """Remove a folder."""
        self._ask(lambda: self._store.clear(folder))

    def close(self) -> None:
        """End all waits for the store, with `ClosedError`."""
        self._closed.set()

    def _sign(self, name: str, content: bytes | bytearray | memoryview) -> bytes:
        signature = hmac.new(self._key, f"{name}\n".encode(), "sha256")
        signature.update(content)
        return signature.digest()

    def _ask(self, act: Callable[[], T]) -> T:
        wait_s = _FIRST_WAIT_S
        while True:
            began_s = time.monotonic()
            try:
                found = act()
            except (OSError, StoreError) as error:
                if not self._is_known and isinstance(error, StoreError):
                    raise
                if not self._is_known and isinstance(error, _LASTING):
                    raise StoreError(f"{self.address} cannot be used: {_said(error)}") from None
                self._fails(began_s, error)
                if self._closed.wait(wait_s):
                    raise ClosedError(f"{self.address} does not answer: {_said(error)}") from None
                wait_s = min(2 * wait_s, _LONGEST_WAIT_S)
            else:
                self._answers()
                return found

    def _fails(self, began_s: float, error: Exception) -> None:
        with self._lock:
            if self._silent_since_s is not None:
                return
            self._silent_since_s = began_s
        log.warning("%s does not answer, and is asked again: %s", self.address, _said(error))

    def _answers(self) -> None:
        """Whoever is answered ends the time that was lost, for all."""
        self._is_known = True
        with self._lock:
            if self._silent_since_s is not None:
                self._lost_s += time.monotonic() - self._silent_since_s
                self._silent_since_s = None


def _said(error: Exception) -> str:
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
