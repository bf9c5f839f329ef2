"""A process's endpoint in an object store: it polls one inbox folder and routes the objects to their connections.

Polling is fast after recent traffic and slows down when idle. The poll interval is about one fifth of the idle time,
up to about `MAX_POLL_S`. Heartbeats do not count as traffic.
"""

from __future__ import annotations

import math
import queue
import re
import secrets
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from moe_fragment.coordination.object_store.client import StoreClient
from moe_fragment.coordination.object_store.stream import Stream
from moe_fragment.settings.object_store import IDLE_FRACTION, MAX_POLL_S, MIN_POLL_S

FOLDER = "to"
"""The folder that holds one inbox per process."""
_PLACEHOLDER = "placeholder"
"""An object that keeps an inbox from becoming empty. SeaweedFS deletes empty folders, and can lose a concurrent write
to them: https://github.com/seaweedfs/seaweedfs/issues/10779.
"""
_POLLS_PER_TIMEOUT = 10
"""The minimum number of inbox polls per heartbeat timeout."""
_HEARTBEAT_BYTES = 8
"""Messages up to this size are treated as heartbeats, which are a length prefix followed by `{}`."""
_THREADS = 16
_PART = re.compile(r"(([0-9a-f]{16})-[0-9a-f]{8})\.([0-9]{8})")
"""Matches an object's name: the connection id, which starts with the initiator's address, and a sequence number."""


class StoreEndpoint:
    """Opens and accepts socket-like connections whose data travels through an object store.

    The endpoint polls the store for incoming data. `heartbeat_s` is the heartbeat timeout in seconds. The poll interval
    stays well below this timeout, so that heartbeats are seen in time.
    """

    def __init__(self, client: StoreClient, heartbeat_s: float) -> None:
        self.address = secrets.token_hex(8)
        """The random id that other processes use to connect to this endpoint."""
        self._client = client
        self._folder = f"{FOLDER}/{self.address}"
        self._heartbeat_s = heartbeat_s
        self._placeholder_written_s = -math.inf
        self._max_poll_s = min(MAX_POLL_S, heartbeat_s / _POLLS_PER_TIMEOUT)
        self._threads = ThreadPoolExecutor(_THREADS, thread_name_prefix="store")
        self._lock = threading.Lock()
        self._streams: dict[str, Stream] = {}
        self._finished: set[str] = set()
        """The ids of closed connections. Objects that still arrive for them are deleted."""
        self._arrived: queue.SimpleQueue[socket.socket | None] = queue.SimpleQueue()
        self._wakeup = threading.Event()
        self._last_traffic_s = time.monotonic()
        self._closed = False
        self._poller = threading.Thread(target=self._poll, name="store", daemon=True)
        self._poller.start()

    def connect(self, address: str) -> socket.socket:
        """Open a connection to the endpoint at `address`, without checking that it is alive."""
        return self._open(f"{self.address}-{secrets.token_hex(4)}", address).socket

    def accept(self) -> socket.socket:
        """Wait for the next incoming connection. Raise OSError once the endpoint is closed."""
        connection = self._arrived.get()
        if connection is None:
            self._arrived.put(None)
            raise OSError("the object-store endpoint is closed")
        return connection

    def _open(self, name: str, peer: str) -> Stream:
        with self._lock:
            if self._closed:
                raise ConnectionError(
                    "this process is already shutting down, so it opens no new connections; no action is needed"
                )
            stream = Stream(
                self._client,
                f"{FOLDER}/{peer}/{name}.",
                f"{self._folder}/{name}.",
                self._threads,
                self._on_traffic,
            )
            self._streams[name] = stream
        return stream

    def _on_traffic(self, size: int) -> None:
        """Speed up polling after `size` bytes were sent or received, unless they were only a heartbeat."""
        if size > _HEARTBEAT_BYTES:
            self._last_traffic_s = time.monotonic()
            self._wakeup.set()

    def _poll(self) -> None:
        while not self._closed:
            try:
                names = self._client.names(self._folder)
                self._ensure_placeholder(names)
                self._route(names)
            except ConnectionError:  # this process is leaving the fleet
                return
            quiet_s = time.monotonic() - self._last_traffic_s
            self._wakeup.wait(min(max(IDLE_FRACTION * quiet_s - MIN_POLL_S, 0.0), self._max_poll_s))
            self._wakeup.clear()
            time.sleep(MIN_POLL_S)

    def _ensure_placeholder(self, names: list[str]) -> None:
        """Write the placeholder before the messages in `names` are deleted, unless the inbox has it.

        The leader may have cleared the inbox since the last write. Listings may lag by up to the heartbeat timeout.
        """
        is_recent = time.monotonic() - self._placeholder_written_s < self._heartbeat_s
        if names and _PLACEHOLDER not in names and not is_recent:
            self._client.write(f"{self._folder}/{_PLACEHOLDER}", b"")
            self._placeholder_written_s = time.monotonic()

    def _route(self, names: list[str]) -> None:
        """Notify each connection of the data that has arrived for it in the object store.

        `names` lists the objects in this process's inbox folder. Each name identifies a connection. The first object of
        a new incoming connection makes that connection available to `accept`.
        """
        self._reap_streams()
        parts: dict[str, dict[int, str]] = {}
        for name in names:
            if match := _PART.fullmatch(name):
                parts.setdefault(match[1], {})[int(match[3])] = name
        for connection, numbers in parts.items():
            stream = self._streams.get(connection)
            opener = connection.partition("-")[0]
            if (
                stream is None
                and connection not in self._finished
                and opener != self.address
                and 0 in numbers
            ):
                stream = self._open(connection, opener)
                self._arrived.put(stream.socket)
            if stream is not None:
                stream.notify_listed(numbers)
            elif connection in self._finished:
                self._client.remove([f"{self._folder}/{name}" for name in numbers.values()])

    def _reap_streams(self) -> None:
        with self._lock:
            for name in [name for name, stream in self._streams.items() if stream.is_finished]:
                self._streams.pop(name).close()
                self._finished.add(name)

    def close(self, timeout_s: float) -> None:
        """Stop accepting connections, and wait up to `timeout_s` for outgoing data to be written to the store."""
        deadline = time.monotonic() + timeout_s
        with self._lock:
            self._closed = True
            streams = list(self._streams.values())
        self._arrived.put(None)
        self._wakeup.set()
        for stream in streams:
            stream.finish()
        for stream in streams:
            stream.join(deadline)
        self._poller.join(max(0.0, deadline - time.monotonic()))
        self._threads.shutdown(wait=False, cancel_futures=True)
        self._reap_streams()
        if not self._streams:
            self._client.clear(self._folder)
