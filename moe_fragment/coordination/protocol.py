"""The protocol between gateways and the coordinator: length-prefixed JSON objects over a socket."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import struct
import threading
import time
from typing import Any

from moe_fragment.coordination.tls_socket import Connection

Message = dict[str, Any]

HEAD = struct.Struct("!I")
MAX_MESSAGE_BYTES = 256 * 2**20
"""The maximum message size: about ten times what a list of all parameter names takes for the largest models."""

_LONGEST_PROBE_S = 7200
_TCP_INFO = struct.Struct("=8B13I")
"""The start of Linux's `struct tcp_info`, from `tcpi_state` to `tcpi_last_ack_recv`."""
_RETRANSMITS = 2


class FleetError(RuntimeError):
    """Raised when the fleet cannot start or continue training."""


def pack(message: Message) -> bytes:
    """Serialize a message as length-prefixed JSON."""
    body = json.dumps(message).encode()
    return HEAD.pack(len(body)) + body


def unpack_size(head: bytes) -> int:
    """Decode a message's length prefix. Raise ConnectionError if it exceeds the size limit."""
    (size,) = HEAD.unpack(head)
    if size > MAX_MESSAGE_BYTES:
        raise ConnectionError(
            f"the peer announced a message of {size} bytes; the limit is {MAX_MESSAGE_BYTES}"
        )
    return int(size)


def unpack(body: bytes | bytearray) -> Message:
    """Decode a message without its length prefix. Raise ConnectionError if it is not a JSON object."""
    try:
        message = json.loads(body)
    except ValueError, RecursionError:
        message = None
    if not isinstance(message, dict):
        raise ConnectionError("the peer sent a message that is not a JSON object")
    return message


class MessageSocket:
    """A blocking socket for JSON messages. Several threads may send, but only one may receive."""

    def __init__(self, connection: Connection) -> None:
        connection.settimeout(None)
        self._connection = connection
        self._send_lock = threading.Lock()
        self._buffer = bytearray()

    def send(self, message: Message) -> None:
        """Send a message. Raise OSError if the connection is broken."""
        with self._send_lock:
            self._connection.sendall(pack(message))

    def receive(self, timeout_s: float) -> Message | None:
        """Return the next message, or None after `timeout_s`. Raise OSError if the connection is broken."""
        deadline = time.monotonic() + timeout_s
        while True:
            if len(self._buffer) >= HEAD.size:
                end = HEAD.size + unpack_size(bytes(self._buffer[: HEAD.size]))
                if len(self._buffer) >= end:
                    message = unpack(self._buffer[HEAD.size : end])
                    del self._buffer[:end]
                    return message
            if not readable(self._connection, deadline - time.monotonic()):
                return None
            try:  # a readable socket may hold only part of a TLS record
                part = self._connection.recv(1 << 20, socket.MSG_DONTWAIT)
            except BlockingIOError:
                continue
            if not part:
                raise ConnectionError("the connection was closed")
            self._buffer += part

    def hang_up(self) -> None:
        """Shut down the connection. This wakes a thread blocked in `receive`, which should then call `close`."""
        hang_up(self._connection)

    def close(self) -> None:
        """Release the socket. No thread may be blocked on it."""
        self._connection.close()


def readable(connection: Connection, timeout_s: float) -> bool:
    """Return whether the socket has data or reaches end-of-file within `timeout_s`."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(max(0.0, timeout_s) * 1e3))


def hang_up(connection: Connection) -> None:
    """Shut down a socket in both directions, waking all threads blocked on it. It must still be closed afterwards."""
    with contextlib.suppress(OSError):  # already disconnected
        connection.shutdown(socket.SHUT_RDWR)


def enable_keepalive(connection: Connection, timeout_s: float) -> None:
    """Enable TCP keepalives and TCP_NODELAY on a socket.

    An idle connection is then dropped once the peer's host has been down for about `timeout_s`. A busy peer process is
    safe, because its kernel answers the keepalives. For connections with data in flight, use `is_unreachable`.

    Unix sockets, which relay traffic through an object store, are left unchanged.
    """
    if connection.family == socket.AF_UNIX:
        return
    probe_s = min(max(1, int(timeout_s / 3)), _LONGEST_PROBE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", probe_s), ("TCP_KEEPINTVL", probe_s), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):  # Linux has all of them
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def is_unreachable(connection: Connection, timeout_s: float) -> bool:
    """Return whether the peer's host has stopped responding on a TCP connection.

    This means that the kernel has retried several times and has received no ACK for `timeout_s`. Both retransmissions
    and TCP probes count as retries, because without a network route no data is sent at all.

    Unlike TCP_USER_TIMEOUT, this check tolerates a peer process that is alive but not reading.
    """
    if connection.family == socket.AF_UNIX or not hasattr(socket, "TCP_INFO"):
        return False
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    _, _, retransmits, probes, *_, last_ack_ms = _TCP_INFO.unpack(info)
    return bool(max(retransmits, probes) >= _RETRANSMITS and last_ack_ms > timeout_s * 1e3)
