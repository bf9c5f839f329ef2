"""Messages between a gateway and the coordinator: JSON objects, each after its length."""

from __future__ import annotations

import contextlib
import json
import select
import socket
import struct
import threading
import time
from typing import Any

Message = dict[str, Any]

HEAD = struct.Struct("!I")
LARGEST_BYTES = 256 * 2**20
"""Of a message: the names of all parameters of the largest models are a tenth of it."""

_LONGEST_PROBE_S = 7200
_TCP_INFO = struct.Struct("=8B13I")
"""The beginning of Linux' `struct tcp_info`, from the state to the milliseconds since the last acknowledgement."""
_RETRANSMITS = 2


class FleetError(RuntimeError):
    """The fleet cannot start or go on; the message names the cluster and what to do."""


def pack(message: Message) -> bytes:
    """What goes over the wire."""
    body = json.dumps(message).encode()
    return HEAD.pack(len(body)) + body


def unpack_size(head: bytes) -> int:
    """Length of the body that follows.

    Raises:
        ConnectionError: nobody of us says so much.
    """
    (size,) = HEAD.unpack(head)
    if size > LARGEST_BYTES:
        raise ConnectionError(f"a message of {size} bytes was announced")
    return int(size)


class Line:
    """A blocking connection for messages, on which several threads may send and one receives."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)
        self._connection = connection
        self._sending = threading.Lock()
        self._heard = bytearray()

    def send(self, message: Message) -> None:
        """Say it.

        Raises:
            OSError: the connection is gone.
        """
        with self._sending:
            self._connection.sendall(pack(message))

    def receive(self, timeout_s: float) -> Message | None:
        """The next message; None if none is complete within so long.

        Raises:
            OSError: the connection is gone.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            if len(self._heard) >= HEAD.size:
                end = HEAD.size + unpack_size(bytes(self._heard[: HEAD.size]))
                if len(self._heard) >= end:
                    message: Message = json.loads(self._heard[HEAD.size : end])
                    del self._heard[:end]
                    return message
            if not readable(self._connection, deadline - time.monotonic()):
                return None
            part = self._connection.recv(1 << 20)
            if not part:
                raise ConnectionError("the connection was closed")
            self._heard += part

    def hang_up(self) -> None:
        """End it, also for a thread that waits in `receive`, which then closes it."""
        hang_up(self._connection)

    def close(self) -> None:
        """Release it; nobody may be waiting on it."""
        self._connection.close()


def readable(connection: socket.socket, timeout_s: float) -> bool:
    """Whether something arrives within so long; an end of the connection is something."""
    poll = select.poll()
    poll.register(connection, select.POLLIN)
    return bool(poll.poll(max(0.0, timeout_s) * 1e3))


def hang_up(connection: socket.socket) -> None:
    """End a connection for both sides, whichever threads are at it. They notice at once, and one of them closes it."""
    with contextlib.suppress(OSError):  # it has ended already
        connection.shutdown(socket.SHUT_RDWR)


def watch_link(connection: socket.socket, timeout_s: float) -> None:
    """Have the system end an idle connection when the other host does not answer for so long.

    Its processes may be busy. Small messages go out at once. On a connection with data under way see `is_cut`. One
    through a store is this process's own, and says nothing about the other host.
    """
    if connection.family == socket.AF_UNIX:
        return
    probe_s = min(max(1, int(timeout_s / 3)), _LONGEST_PROBE_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (("TCP_KEEPIDLE", probe_s), ("TCP_KEEPINTVL", probe_s), ("TCP_KEEPCNT", 3)):
        if hasattr(socket, name):  # Linux has all of them
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def is_cut(connection: socket.socket, timeout_s: float) -> bool:
    """Whether the other host has not acknowledged what was sent, several times over, for so long.

    Where this host has no way to it any more nothing was sent, but it has been asked whether it takes more. A process
    there that does not read is no reason: its system answers all the same. TCP_USER_TIMEOUT would not make that
    difference.
    """
    if connection.family == socket.AF_UNIX or not hasattr(socket, "TCP_INFO"):
        return False
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    _, _, retransmits, probes, *_, last_ack_ms = _TCP_INFO.unpack(info)
    return bool(max(retransmits, probes) >= _RETRANSMITS and last_ack_ms > timeout_s * 1e3)
