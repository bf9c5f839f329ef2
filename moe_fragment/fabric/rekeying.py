"""Keeps the TLS keys of a link within the usage limit of AES-GCM (RFC 8446, section 5.5).

Python's `ssl` cannot send a KeyUpdate. Each direction of a connection therefore moves to a successor, a new connection
with new keys, after every `REKEY_BYTES`. Both ends count the same bytes, so they switch without any message:

1. Halfway, the end that opened the first connection dials the successor in the background. This also works behind NAT.
2. At the last byte, which may be inside a message, each end continues on the successor. This cannot deadlock: socket
   buffers hold far less than half of `REKEY_BYTES`, so both ends have passed step 1.
3. A connection is closed one switch later, when the peer has read all of it.
"""

from __future__ import annotations

import errno
import threading
import time

from moe_fragment.coordination.protocol import hang_up
from moe_fragment.coordination.tls_socket import KEY_LIMIT_BYTES, Connection, TlsSocket
from moe_fragment.fabric.dialer import RETRY_S, Dialer
from moe_fragment.fabric.listener import ConnectionId, Listener, successor_id

REKEY_BYTES = KEY_LIMIT_BYTES // 4
"""64 GiB. The margin covers the overhead of records, even if all messages have a single byte."""


class ConnectionSequence:
    """The connections that carry one direction of `first` in turn. The caller keeps `first` open, and closes it.

    Args:
        first_id: the id under which `listener` established `first`.
        sends: whether this end sends in this direction.
        timeout_s: the longest wait for a successor.
    """

    def __init__(
        self, listener: Listener, first: TlsSocket, first_id: ConnectionId, *, sends: bool, timeout_s: float
    ) -> None:
        self.current: Connection = first
        self.left_bytes = REKEY_BYTES
        """How many more bytes `current` may carry."""
        self._listener = listener
        self._first_id = first_id
        self._address = first.server_address
        self._timeout_s = timeout_s
        is_client = self._address is not None
        self._next_number = int(sends == is_client)  # odd towards the server, and even towards the client
        self._dialer: Dialer | None = None
        self._successors: list[Connection] = []
        self._lock = threading.Lock()
        self._has_ended = False

    def advance(self, size_bytes: int) -> None:
        """Count bytes that `current` has carried, and replace it when due. Raise OSError if that fails."""
        self.left_bytes -= size_bytes
        if self.left_bytes > REKEY_BYTES // 2:
            return
        is_due = self.left_bytes == 0
        if self._dialer is None or (is_due and self._dialer.has_failed):
            self._dial()
        if is_due:
            self._switch(self._await_successor())

    @property
    def _next_id(self) -> ConnectionId:
        return successor_id(self._first_id, self._next_number)

    def _dial(self) -> None:
        if self._address is None:
            return
        with self._lock:
            if not self._has_ended:
                self._dialer = self._listener.dial_successor(self._next_id, self._address)

    def _await_successor(self) -> Connection:
        deadline_s = time.monotonic() + self._timeout_s
        dialer = self._dialer
        while (successor := self._listener.take_successor(self._next_id, RETRY_S)) is None:
            is_refused = dialer is not None and dialer.has_failed
            if self._has_ended or is_refused or time.monotonic() > deadline_s:
                self.hang_up()
                cause = dialer.error if dialer is not None and dialer.error else "timed out"
                raise OSError(errno.ENOTCONN, f"cannot open a connection with new TLS keys ({cause})")
        return successor

    def _switch(self, successor: Connection) -> None:
        successor.setblocking(False)
        with self._lock:
            self._successors.append(successor)
            if len(self._successors) > 2:
                self._successors.pop(0).close()
            if self._has_ended:
                hang_up(successor)
            self.current = successor
            self.left_bytes = REKEY_BYTES
            self._next_number += 2
            self._dialer = None

    def hang_up(self) -> None:
        """Make all further transfers fail, and wake a thread that waits for one. Thread-safe."""
        with self._lock:
            self._has_ended = True
            hang_up(self.current)
            if self._dialer is not None:
                self._dialer.cancel()

    def close(self) -> None:
        """Close the successors."""
        self.hang_up()
        for connection in self._successors:
            connection.close()
