"""Framed messages between two gateways over one or more TCP connections, and the poll loop that drives them.

Messages of any size are sent eagerly, and the kernel buffers what the peer has not read yet. On each link, one
thread may send while another receives.
"""

from __future__ import annotations

import contextlib
import errno
import math
import select
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import pairwise

import torch

from moe_fragment.codecs.staging import allocate_bytes
from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.protocol import hang_up, is_unreachable
from moe_fragment.coordination.tls_socket import Connection, TlsSocket
from moe_fragment.fabric.listener import ConnectionId, Listener
from moe_fragment.fabric.rekeying import ConnectionSequence
from moe_fragment.fabric.wire import CLOSE, FRAME_BYTES, Frame
from moe_fragment.prose import join_names

_MAX_REASON_BYTES = 1000
_STRIPE_BYTES = 1 << 18
"""The bytes per parallel TCP connection: a message is split over up to `1 + size // _STRIPE_BYTES` connections."""
_CHECK_INTERVAL_S = 1.0
"""The interval at which a blocked transfer checks that its peers are reachable."""
_NO_BODY = torch.empty(0, dtype=torch.uint8)
Validator = Callable[[Frame], None]
"""A callback that raises if a received frame header is not the expected one."""


class LinkError(ConnectionError):
    """Raised when a link breaks or times out.

    Attributes:
        lost: whether the peer reported that the current step has failed.
        silent: the name of the cluster whose host is unreachable, if that is the cause.
    """

    def __init__(self, message: str, *, lost: bool = False, silent: str = "") -> None:
        super().__init__(message)
        self.lost, self.silent = lost, silent


class _Stream:
    """One non-blocking connection of a link, with its send queue and the unfilled part of its receive buffer."""

    def __init__(self, connection: Connection) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.outgoing: deque[memoryview] = deque()
        self.unfilled = memoryview(b"")
        self._draining = threading.Lock()
        """Held while bytes leave `outgoing`, because one thread may close the link while another sends."""

    @property
    def sender(self) -> Connection:
        """The connection that sends the next byte."""
        return self.connection

    @property
    def receiver(self) -> Connection:
        """The connection that receives the next byte."""
        return self.connection

    def _send(self) -> int:
        return self.connection.sendmsg(self.outgoing)

    def _receive(self) -> int:
        return self.connection.recv_into(self.unfilled)

    def write(self) -> bool:
        """Send without blocking, and return whether the queue is empty. Raise OSError if the connection broke."""
        try:
            with self._draining:
                while self.outgoing:
                    sent = self._send()
                    while self.outgoing and sent >= len(self.outgoing[0]):
                        sent -= len(self.outgoing.popleft())
                    if sent:
                        self.outgoing[0] = self.outgoing[0][sent:]
        except BlockingIOError:
            return False
        return True

    def discard(self) -> None:
        """Empty the send queue."""
        with self._draining:
            self.outgoing.clear()

    def read(self) -> bool:
        """Receive without blocking, and return whether the buffer is full. Raise OSError if the connection ended."""
        try:
            while len(self.unfilled):
                count = self._receive()
                if not count:
                    raise BrokenPipeError(errno.EPIPE, "closed")
                self.unfilled = self.unfilled[count:]
        except BlockingIOError:
            return False
        return True

    def hang_up(self) -> None:
        hang_up(self.connection)

    def close(self) -> None:
        self.hang_up()
        self.connection.close()


class _RekeyedStream(_Stream):
    """A TLS stream whose two directions move to new connections independently. The first connection stays open."""

    def __init__(
        self, first: TlsSocket, listener: Listener, first_id: ConnectionId, timeout_s: float
    ) -> None:
        super().__init__(first)
        self._senders = ConnectionSequence(listener, first, first_id, sends=True, timeout_s=timeout_s)
        self._receivers = ConnectionSequence(listener, first, first_id, sends=False, timeout_s=timeout_s)

    @property
    def sender(self) -> Connection:
        return self._senders.current

    @property
    def receiver(self) -> Connection:
        return self._receivers.current

    def _send(self) -> int:
        count = self._senders.current.send(self.outgoing[0][: self._senders.left_bytes])
        self._senders.advance(count)
        return count

    def _receive(self) -> int:
        count = self._receivers.current.recv_into(self.unfilled[: self._receivers.left_bytes])
        self._receivers.advance(count)
        return count

    def hang_up(self) -> None:
        self._senders.hang_up()
        self._receivers.hang_up()
        super().hang_up()

    def close(self) -> None:
        super().close()
        self._senders.close()
        self._receivers.close()


class Link:
    """One end of a message channel to the gateway of cluster `name`, over authenticated connections.

    Large messages are striped over `connection` and the `extra` connections, which both ends must list in the same
    order. The link fails if the peer's host is unreachable for `heartbeat_timeout_s`.
    """

    def __init__(
        self,
        connection: Connection,
        name: str,
        heartbeat_timeout_s: float = math.inf,
        extra: Sequence[Connection] = (),
    ) -> None:
        self.name = name
        self._heartbeat_s = heartbeat_timeout_s
        self._streams = [_Stream(sock) for sock in (connection, *extra)]
        self._first = self._streams[0]
        self._head = bytearray(FRAME_BYTES)
        self._first.unfilled = memoryview(self._head)
        self._frame: Frame | None = None
        self._body = _NO_BODY
        self._reason = ""
        self.head_at_s = self.complete_at_s = 0.0
        """The monotonic times at which the latest message's header and last byte were received."""

    def enable_rekeying(self, listener: Listener, ids: Sequence[ConnectionId], timeout_s: float) -> None:
        """Renew the keys of the TLS connections, which `listener` has established under `ids`.

        Both ends must call this before the first message. The link fails if a renewal takes more than `timeout_s`.
        """
        for index, first_id in enumerate(ids):
            connection = self._streams[index].connection
            if isinstance(connection, TlsSocket):
                self._streams[index] = _RekeyedStream(connection, listener, first_id, timeout_s)
        self._first = self._streams[0]
        self._first.unfilled = memoryview(self._head)

    def took_s(self, frame: Frame) -> float:
        """Return the seconds from the first byte of the latest received message to its delivery.

        `frame` is that message's header. When a slow network is emulated, the result includes the artificial delay.
        """
        return max(self.complete_at_s, frame.deliver_at_s) - self.head_at_s

    def poll_events(self, *, sends: bool, receives: bool) -> Iterator[tuple[int, int]]:
        """Yield (file descriptor, poll event mask) for each connection. The mask is 0 if nothing is pending."""
        for stream in self._streams:
            sender = stream.sender
            receiver = stream.receiver
            send_events = select.POLLOUT * (sends and bool(stream.outgoing))
            receive_events = select.POLLIN * (receives and bool(stream.unfilled))
            if sender is receiver:
                yield sender.fileno(), send_events | receive_events
            else:
                yield sender.fileno(), send_events
                yield receiver.fileno(), receive_events

    @property
    def is_open(self) -> bool:
        """Whether neither side is known to have closed the link. Checking does not consume received data."""
        poll = select.poll()
        for connection in self._current_connections():
            poll.register(connection, select.POLLRDHUP)
        return not poll.poll(0)

    def _current_connections(self) -> set[Connection]:
        return {connection for stream in self._streams for connection in (stream.sender, stream.receiver)}

    def check_reachable(self) -> None:
        """Raise LinkError if the peer's host has stopped acknowledging TCP packets."""
        if any(is_unreachable(connection, self._heartbeat_s) for connection in self._current_connections()):
            reason = f"cluster {self.name} cannot be reached: its host does not answer"
            raise LinkError(reason, silent=self.name)

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        """Queue a message for `write`. `body`, a contiguous 1-D uint8 CPU tensor, must not change until it is sent."""
        self._first.outgoing.append(memoryview(frame.encode()))
        for stream, part in zip(self._streams, self._stripe(body), strict=False):
            stream.outgoing.append(part)

    def connections(self, size: int) -> int:
        """Return the number of connections over which a message of `size` bytes is striped."""
        return min(len(self._streams), 1 + size // _STRIPE_BYTES)

    def _stripe(self, body: torch.Tensor) -> list[memoryview]:
        """Split a message body into one slice per connection. Both ends derive the same split from its size."""
        if not body.numel():
            return []
        data: memoryview = body.numpy().data
        number = self.connections(len(data))
        ends = [len(data) * at // number for at in range(number + 1)]
        return [data[begin:end] for begin, end in pairwise(ends)]

    def write(self, *, may_read: bool = True) -> bool:
        """Send without blocking, and return whether everything was sent. Raise LinkError if the link is broken.

        Set `may_read` to False if another thread is receiving. If it is True, a failed send also reads the peer's
        reason for closing the link.
        """
        try:
            return all([stream.write() for stream in self._streams])  # noqa: C419 - must not short-circuit
        except OSError as error:
            for stream in self._streams:
                stream.discard()
            if may_read:
                self.read(accept_any_frame)  # raises with the peer's close reason, if it sent one
            raise self._broken(error) from None

    def read(self, validate: Validator, buffer: torch.Tensor = _NO_BODY) -> tuple[Frame, torch.Tensor] | None:
        """Receive without blocking, and return the message once it is complete. Raise LinkError on a broken link.

        The body is received into the start of `buffer` if it fits, and otherwise into new memory.
        """
        try:
            if self._frame is None:
                if not self._first.read():
                    return None
                frame = Frame.decode(self._head)
                if frame.kind == CLOSE:
                    raise self._close_error(frame)
                validate(frame)
                self._frame, self.head_at_s = frame, time.monotonic()
                self._body = buffer[: frame.size] if frame.size <= len(buffer) else self._allocate(frame.size)
                for stream, part in zip(self._streams, self._stripe(self._body), strict=False):
                    stream.unfilled = part
            if not all([stream.read() for stream in self._streams]):  # noqa: C419 - must not short-circuit
                return None
        except LinkError:
            raise
        except OSError as error:
            raise self._broken(error) from None
        message = self._frame, self._body
        self._frame, self._body, self._first.unfilled = None, _NO_BODY, memoryview(self._head)
        for stream in self._streams[1:]:  # even an empty view would keep the body in memory
            stream.unfilled = memoryview(b"")
        return message

    def _allocate(self, size: int) -> torch.Tensor:
        try:
            return allocate_bytes(size)
        except MemoryError:
            raise ValueError(
                f"cluster {self.name} announces a message of {size:,} bytes, which does not fit in this host's memory"
            ) from None

    def _close_error(self, frame: Frame) -> LinkError:
        """Read the peer's reason for closing the link, and return it as a `LinkError`.

        The reason is a short string, so a single `recv` is enough.
        """
        try:
            text = self._first.receiver.recv(min(frame.size, _MAX_REASON_BYTES))
            reason = text.decode(errors="replace")
        except OSError:
            reason = f"cluster {self.name} closed the link"
        return LinkError(reason, lost=bool(frame.sequence))

    def _broken(self, error: OSError) -> LinkError:
        if self._reason:
            return LinkError(f"cluster {self.name} is gone: {self._reason}")
        if error.errno in (errno.EPIPE, errno.ECONNRESET):
            return LinkError(f"cluster {self.name} closed the link")
        if error.errno == errno.EBADMSG:
            return LinkError(f"the link to cluster {self.name} failed: {error.strerror}")
        return LinkError(f"cluster {self.name} cannot be reached: {error.strerror}")

    def hang_up(self, reason: str) -> None:
        """Shut down the link, so that any thread using it fails with `reason`. Thread-safe."""
        self._reason = self._reason or reason
        for stream in self._streams:
            stream.hang_up()

    def close(self, reason: str = "", *, lost: bool = False) -> None:
        """Close the link.

        A non-empty `reason` is first sent to the peer. If `lost` is True, that message also tells the peer that the
        current training step has failed.
        """
        if reason and not self._first.outgoing:
            text = reason.encode()[:_MAX_REASON_BYTES]
            self._first.outgoing.append(memoryview(Frame(0, int(lost), CLOSE, len(text)).encode() + text))
            with contextlib.suppress(OSError):
                self._first.write()
        for stream in self._streams:
            stream.close()


def accept_any_frame(*_: object) -> None:
    """Accept any frame header without validation."""


def move(
    sending: Collection[Link],
    receiving: Collection[Link],
    timeout_s: float,
    validate: Callable[[Link, Frame], None] = accept_any_frame,
    *,
    may_read: bool = True,
    activity: Activity | None = None,
    buffers: Mapping[Link, torch.Tensor] | None = None,
) -> dict[Link, tuple[Frame, torch.Tensor]]:
    """Flush the `sending` links while receiving one message from each `receiving` link. A link may be in both.

    Args:
        timeout_s: the maximum time without progress. A transfer may take any time while bytes flow.
        validate: raises if a received frame header is not the expected one.
        may_read: False if another thread is receiving on the `sending` links.
        activity: a progress tracker shared with the heartbeat thread. The timeout also restarts when a peer's
            heartbeat reports progress.
        buffers: memory for the incoming messages; see `Link.read`.

    Raises:
        LinkError: a link broke or timed out.
        ValueError: the received bytes are not a valid frame.
    """
    activity = activity or Activity()
    buffers = buffers or {}
    received: dict[Link, tuple[Frame, torch.Tensor]] = {}
    unsent = {link for link in sending if not link.write(may_read=may_read)}
    awaited = {*receiving}
    poll = select.poll()
    waiting: dict[int, Link] = {}
    watched: dict[Link, list[int]] = {}

    def watch(link: Link) -> None:
        for fd in watched.get(link, ()):  # rekeying may have replaced its connections
            poll.unregister(fd)
            del waiting[fd]
        watched[link] = []
        for fd, events in link.poll_events(sends=link in unsent, receives=link in awaited):
            if events:
                poll.register(fd, events)
                waiting[fd] = link
                watched[link].append(fd)

    for link in unsent | awaited:
        watch(link)
    moved_at_s = checked_at_s = time.monotonic()
    while unsent or awaited:
        left_s = activity.remaining_s(moved_at_s, timeout_s)
        ready = poll.poll(max(0.0, min(left_s, _CHECK_INTERVAL_S)) * 1e3)
        # Traffic on one link must not hide that another is broken.
        if time.monotonic() - checked_at_s >= _CHECK_INTERVAL_S:
            checked_at_s = time.monotonic()
            for link in (unsent | awaited) - {waiting[fd] for fd, _ in ready}:
                link.check_reachable()
        if not ready and activity.remaining_s(moved_at_s, timeout_s) <= 0:
            names = join_names(sorted({link.name for link in awaited or unsent}))
            raise LinkError(f"cluster {names} {'sent' if awaited else 'read'} nothing for {timeout_s:g} s")
        for link in dict.fromkeys(waiting[fd] for fd, _ in ready):
            if link in unsent and link.write(may_read=may_read):
                unsent.discard(link)
            if link in awaited:
                message = link.read(partial(validate, link), buffers.get(link, _NO_BODY))
                if message is not None:
                    received[link], link.complete_at_s = message, time.monotonic()
                    awaited.discard(link)
            if link in unsent or link in awaited:
                activity.record_transfer()
            moved_at_s = time.monotonic()
            watch(link)
    return received
