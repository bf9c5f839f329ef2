"""One process's connections through a store: all that others write to it arrives in one folder, which it looks into.

How often it looks follows from what it waits for: soon after something was said or heard, and the longer nothing comes
the more seldom, so that waits are a fifth longer than they have to be, and `_SELDOM_S` at most. Signs of life hurry
nobody.
"""

from __future__ import annotations

import queue
import re
import secrets
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from moe_fragment.coordination.object_store.client import Depot
from moe_fragment.coordination.object_store.stream import Stream

FOLDER = "to"
"""Has a folder for each process."""
_SOONEST_S, _SELDOM_S = 0.1, 5.0
_LOOKS = 10
"""How often it looks at least within a heartbeat time-out."""
_SHARE = 0.2
_SIGN_OF_LIFE_BYTES = 8
"""Largest size of a message that says nothing: `{}` after its length."""
_THREADS = 16
_PART = re.compile(r"(([0-9a-f]{16})-[0-9a-f]{8})\.([0-9]{8})")
"""Name of an object: the connection, which begins with who has opened it, and a number."""


class Office:
    """Opens connections, and takes those that others open.

    Args:
        depot: of the fleet.
        heartbeat_s: silence after which a process is gone.
    """

    def __init__(self, depot: Depot, heartbeat_s: float) -> None:
        self.address = secrets.token_hex(8)
        """Under which other processes reach this one."""
        self._depot = depot
        self._folder = f"{FOLDER}/{self.address}"
        self._seldom_s = min(_SELDOM_S, heartbeat_s / _LOOKS)
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="store")
        self._lock = threading.Lock()
        self._streams: dict[str, Stream] = {}
        self._over: set[str] = set()
        """Connections that have ended; what still comes for them is removed."""
        self._arrived: queue.SimpleQueue[socket.socket | None] = queue.SimpleQueue()
        self._stirred = threading.Event()
        self._lively_s = time.monotonic()
        self._closed = False
        self._looks = threading.Thread(target=self._look, name="store", daemon=True)
        self._looks.start()

    def call(self, address: str) -> socket.socket:
        """A connection to another process, which may never answer."""
        return self._open(f"{self.address}-{secrets.token_hex(4)}", address).socket

    def accept(self) -> socket.socket:
        """The next connection that another process opens.

        Raises:
            OSError: none will come, as the office is closed.
        """
        connection = self._arrived.get()
        if connection is None:
            self._arrived.put(None)
            raise OSError("closed")
        return connection

    def _open(self, name: str, peer: str) -> Stream:
        with self._lock:
            if self._closed:
                raise ConnectionError("the process leaves the fleet")
            stream = Stream(
                self._depot, f"{FOLDER}/{peer}/{name}.", f"{self._folder}/{name}.", self._threads, self._hurry
            )
            self._streams[name] = stream
        return stream

    def _hurry(self, size: int) -> None:
        """So much was said or heard, after which more is to be expected."""
        if size > _SIGN_OF_LIFE_BYTES:
            self._lively_s = time.monotonic()
            self._stirred.set()

    # -- what arrives ------------------------------------------------------------------------------------------

    def _look(self) -> None:
        while not self._closed:
            try:
                self._sort(self._depot.names(self._folder))
            except ConnectionError:  # the process leaves the fleet
                return
            quiet_s = time.monotonic() - self._lively_s
            self._stirred.wait(min(max(_SHARE * quiet_s - _SOONEST_S, 0.0), self._seldom_s))
            self._stirred.clear()
            time.sleep(_SOONEST_S)

    def _sort(self, names: list[str]) -> None:
        """Show each connection what has come for it."""
        self._forget()
        parts: dict[str, dict[int, str]] = {}
        for name in names:
            if found := _PART.fullmatch(name):
                parts.setdefault(found[1], {})[int(found[3])] = name
        for connection, numbers in parts.items():
            stream = self._streams.get(connection)
            opener = connection.partition("-")[0]
            if stream is None and connection not in self._over and opener != self.address and 0 in numbers:
                stream = self._open(connection, opener)
                self._arrived.put(stream.socket)
            if stream is not None:
                stream.show(numbers)
            elif connection in self._over:
                self._depot.remove([f"{self._folder}/{name}" for name in numbers.values()])

    def _forget(self) -> None:
        with self._lock:
            for name in [name for name, stream in self._streams.items() if stream.is_over]:
                self._streams.pop(name).close()
                self._over.add(name)

    def close(self, timeout_s: float) -> None:
        """Take nothing more; returns when all that was said is in the store, or when that takes longer."""
        deadline = time.monotonic() + timeout_s
        with self._lock:
            self._closed = True
            streams = list(self._streams.values())
        self._arrived.put(None)
        self._stirred.set()
        for stream in streams:
            stream.finish()
        for stream in streams:
            stream.join(deadline)
        self._looks.join(max(0.0, deadline - time.monotonic()))
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._forget()
        if not self._streams:
            self._depot.clear(self._folder)
