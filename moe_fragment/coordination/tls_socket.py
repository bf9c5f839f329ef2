"""A TLS connection with the interface and the errors of a plain socket.

`ssl.SSLSocket` cannot be used directly: one thread may not send while another receives, and its `shutdown` turns
encryption off before it shuts the socket down.
"""

from __future__ import annotations

import contextlib
import errno
import math
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Iterable
from typing import Any, Self, cast

TLS = "MOE_FRAGMENT_TLS"
"""The environment variable that holds `off`, or a directory of certificates."""
TLS_MISMATCH = f"all hosts need this version of moe_fragment, and {TLS}=off on all of them or on none"
TLS_REQUIRED = b"moe_fragment requires TLS"
"""A server's reply to a client that does not use TLS."""

type Buffer = bytes | bytearray | memoryview

KEY_LIMIT_BYTES = 1 << 38
"""The most that a connection sends: 2^24 full records, where RFC 8446, section 5.5 allows an AES-GCM key 2^24.5."""

_RECORD_BYTES = 1 << 14
_RECORD_OVERHEAD_BYTES = 32
"""A record's content type and authentication tag use up to two more AES blocks."""
_CALL_BYTES = 1 << 20
"""About the most that one call encrypts or decrypts, which bounds how long the other thread waits for the lock."""
_NOT_TLS = ("WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNSUPPORTED_PROTOCOL", "TLSV1_ALERT_PROTOCOL_VERSION")
_DISCONNECTED = (ssl.SSLEOFError, ssl.SSLZeroReturnError, ssl.SSLSyscallError)
_EXPIRED, _NOT_YET_VALID = 10, 9  # OpenSSL's X509_V_ERR codes


class AuthenticationError(ConnectionError):
    """Raised when a peer uses a different protocol version, or lacks the fleet's secret or a valid certificate."""


class TlsSocket:
    """Takes over the TCP socket `connection`. The handshake runs as part of the first send or receive.

    One thread may send while another receives. Two rules differ from a plain socket:

    * After `BlockingIOError`, the next send must start with the same bytes.
    * `poll` does not see the rest of a partly read record. Read with the sizes that were sent, or 16 KiB at least.

    The connection ends before it has sent `KEY_LIMIT_BYTES`. Links between gateways move to a new connection long
    before that, and the coordinator's clients reconnect.

    `untrusted` is the error message for a certificate that the other end does not trust.
    """

    def __init__(
        self, connection: socket.socket, context: ssl.SSLContext, *, connecting: bool, untrusted: str
    ) -> None:
        self.family, self._timeout_s = connection.family, connection.gettimeout()
        self.server_address: tuple[str, int] | None = connection.getpeername()[:2] if connecting else None
        """The host and port that this end has connected to, or None if it has accepted the connection."""
        self._key_usage_bytes = 0
        # Otherwise the first message after the handshake would wait for a delayed ACK.
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.setblocking(False)
        self._tls = context.wrap_socket(connection, not connecting, do_handshake_on_connect=False)
        self._connecting, self._untrusted = connecting, untrusted
        self._lock = threading.Lock()
        self._has_received = False
        self._failure: OSError | None = None
        self.fileno, self.getsockname, self.getpeername = (
            self._tls.fileno,
            self._tls.getsockname,
            self._tls.getpeername,
        )
        self.getsockopt, self.setsockopt = self._tls.getsockopt, self._tls.setsockopt

    def settimeout(self, timeout_s: float | None) -> None:
        self._timeout_s = timeout_s

    def setblocking(self, blocks: bool) -> None:
        self._timeout_s = None if blocks else 0.0

    def send(self, data: Buffer) -> int:
        part = memoryview(data)[:_CALL_BYTES]
        if not part:
            return 0
        if self._key_usage_bytes + _key_usage_bytes(len(part)) > KEY_LIMIT_BYTES:
            self.shutdown(socket.SHUT_RDWR)
            raise ConnectionAbortedError(errno.ECONNABORTED, "the TLS key has reached its usage limit")
        count = self._call(self._write_corked if len(part) > _RECORD_BYTES else self._tls.write, part)
        self._key_usage_bytes += _key_usage_bytes(count)
        return count

    def _write_corked(self, data: memoryview) -> int:
        """Write several records. OpenSSL sends each by itself, and `TCP_NODELAY` would keep their packets apart."""
        self.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)
        try:
            return self._tls.write(data)
        finally:
            self.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)

    def sendmsg(self, buffers: Iterable[Buffer]) -> int:
        """Send from the first buffer only, so that no record spans two of them."""
        return self.send(next(iter(buffers)))

    def sendall(self, data: Buffer) -> None:
        view = memoryview(data)
        while view:
            view = view[self.send(view) :]

    def recv_into(self, buffer: bytearray | memoryview, *, waits: bool = True) -> int:
        count = self._call(self._tls.read, min(len(buffer), _RECORD_BYTES), buffer, waits=waits)
        self._has_received = True
        if count == _RECORD_BYTES and count < len(buffer):
            count += self._call(self._read_arrived_records, memoryview(buffer)[count:])
        return count

    def _read_arrived_records(self, buffer: memoryview) -> int:
        """Read without waiting. OpenSSL returns one record per call, so a large message needs a tight loop."""
        limit = min(len(buffer), _CALL_BYTES)
        count = 0
        with contextlib.suppress(ssl.SSLWantReadError):
            while count < limit and (size := cast("int", self._tls.read(_RECORD_BYTES, buffer[count:]))):
                count += size
        return count

    def recv(self, size: int, flags: int = 0) -> bytes:
        buffer = bytearray(min(size, _RECORD_BYTES))
        return bytes(buffer[: self.recv_into(buffer, waits=not flags & socket.MSG_DONTWAIT)]) if size else b""

    def shutdown(self, how: int) -> None:
        socket.socket.shutdown(self._tls, how)

    def close(self) -> None:
        with self._lock:
            self._failure = OSError(errno.EBADF, "the connection is closed")
            self._tls.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(self, operation: Callable[..., Any], *arguments: Any, waits: bool = True) -> int:
        """Run a non-blocking TLS operation, and wait for the socket without the lock as the timeout allows."""
        deadline_s = None
        while True:
            with self._lock:
                if self._failure is not None:
                    raise type(self._failure)(*self._failure.args)
                try:
                    return _run_isolated(operation, *arguments)
                except ssl.SSLWantReadError:
                    event = select.POLLIN
                except ssl.SSLWantWriteError:
                    event = select.POLLOUT
                except (ssl.SSLError, ConnectionError) as error:
                    if isinstance(error, ssl.SSLError) and not isinstance(error, _DISCONNECTED):
                        self._failure = self._explain(error)
                        continue
                    if not self._has_received and (refusal := self._read_alert()) is not None:
                        self._failure = refusal
                        continue
                    if operation == self._tls.read and isinstance(error, BrokenPipeError):
                        return 0  # OpenSSL could not send its alert about the end of the stream
                    raise BrokenPipeError(errno.EPIPE, "the peer closed the connection") from None
                if self._timeout_s == 0 or not waits:
                    raise BlockingIOError(errno.EAGAIN, "the operation would block")
                poll = select.poll()
                poll.register(self._tls, event)
            if self._timeout_s is None:
                poll.poll()
                continue
            deadline_s = deadline_s or time.monotonic() + self._timeout_s
            left_s = deadline_s - time.monotonic()
            if left_s <= 0 or not poll.poll(left_s * 1e3):
                raise TimeoutError("timed out")

    def _read_alert(self) -> OSError | None:
        """Return why the server has closed a new connection. A TLS 1.3 client already sends before it can know."""
        try:
            _run_isolated(self._tls.read, 1, bytearray(1))
        except ssl.SSLWantReadError, ssl.SSLWantWriteError, ConnectionError:
            pass
        except ssl.SSLError as error:
            return None if isinstance(error, _DISCONNECTED) else self._explain(error)
        return None

    def _explain(self, error: ssl.SSLError) -> OSError:
        """Translate a fatal TLS error. An `AuthenticationError` means that a retry would fail too."""
        reason = error.reason or "TLS error"
        if isinstance(error, ssl.SSLCertVerificationError):
            if error.verify_code == _EXPIRED:
                return AuthenticationError("the peer's TLS certificate has expired; renew it on that host")
            if error.verify_code == _NOT_YET_VALID:
                return AuthenticationError("the peer's TLS certificate is not valid yet; check both clocks")
            return AuthenticationError(f"{self._untrusted} ({error.verify_message})")
        detail = reason.lower().replace("_", " ")
        if not self._has_received:
            if reason.endswith("CERTIFICATE_EXPIRED"):
                return AuthenticationError("the peer reports that this host's TLS certificate has expired")
            if "CERTIFICATE" in reason or reason.endswith(("UNKNOWN_CA", "ALERT_DECRYPT_ERROR")):
                return AuthenticationError(f"{self._untrusted} ({detail})")
            if reason in _NOT_TLS:
                if not self._connecting:
                    with contextlib.suppress(OSError):  # padded, because the client awaits a whole greeting
                        socket.socket.send(self._tls, TLS_REQUIRED.ljust(64))
                return AuthenticationError(f"the peer does not use TLS 1.3; {TLS_MISMATCH}")
        return ConnectionAbortedError(errno.EBADMSG, f"data was modified in transit (TLS: {detail})")


def _run_isolated(operation: Callable[..., Any], *arguments: Any) -> int:
    """Run a TLS operation, and keep its failure from affecting other connections.

    Python leaves a failed system call in OpenSSL's per-thread error queue. Each later operation of the thread that
    would block then raises that error, on any connection. See https://github.com/python/cpython/issues/148594.
    """
    try:
        return int(operation(*arguments))
    except OSError as error:
        if not isinstance(error, ssl.SSLError):
            # The module has no function that clears the queue, but it does so when it rejects a list of ciphers.
            with contextlib.suppress(ssl.SSLError):
                ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none")
        raise


def _key_usage_bytes(size_bytes: int) -> int:
    return size_bytes + math.ceil(size_bytes / _RECORD_BYTES) * _RECORD_OVERHEAD_BYTES


type Connection = socket.socket | TlsSocket
