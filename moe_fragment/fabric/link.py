"""Messages between two gateways over one or more TCP connections, and the loop that moves many of them at once.

A message goes out when it is there, whatever its size, and the system holds what the other side has not taken yet. One
thread at a time sends on a link, and one receives.
"""

from __future__ import annotations

import contextlib
import errno
import math
import select
import socket
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import pairwise

import torch

from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.protocol import hang_up, is_cut
from moe_fragment.fabric.wire import FAREWELL, FRAME_BYTES, Frame

_FAREWELL_BYTES = 1000
_PART_BYTES = 1 << 18
"""What is worth a connection of its own."""
_LOOK_S = 1.0
"""How often a wait looks whether the others are still there."""
Admit = Callable[[Frame], None]
"""Raises when the frame that has arrived is not the one that is waited for."""


class LinkError(ConnectionError):
    """A link that broke, or on which nothing came in time.

    Attributes:
        lost: whether the other side has said that the step is lost.
        silent: name of the cluster whose host does not answer, if that is the reason.
    """

    def __init__(self, message: str, *, lost: bool = False, silent: str = "") -> None:
        super().__init__(message)
        self.lost, self.silent = lost, silent


class Way:
    """One connection of a link: what is to go out on it, and the memory for what is to come."""

    def __init__(self, connection: socket.socket) -> None:
        connection.setblocking(False)
        self.connection = connection
        self.outgoing: deque[memoryview] = deque()
        self.missing = memoryview(b"")

    def write(self) -> bool:
        """Send what the system takes; whether that is all.

        Raises:
            OSError: the connection is broken.
        """
        try:
            while self.outgoing:
                sent = self.connection.sendmsg(self.outgoing)
                while self.outgoing and sent >= len(self.outgoing[0]):
                    sent -= len(self.outgoing.popleft())
                if sent:
                    self.outgoing[0] = self.outgoing[0][sent:]
        except BlockingIOError:
            return False
        return True

    def read(self) -> bool:
        """Take what has arrived; whether nothing is missing.

        Raises:
            OSError: the connection is broken, or closed.
        """
        try:
            while len(self.missing):
                count = self.connection.recv_into(self.missing)
                if not count:
                    raise BrokenPipeError(errno.EPIPE, "closed")
                self.missing = self.missing[count:]
        except BlockingIOError:
            return False
        return True


class Link:
    """One end of it.

    Args:
        connection: to a gateway that has proven to be of this fleet.
        name: of its cluster.
        heartbeat_timeout_s: how long its host may not answer.
        beside: more connections to it, in the same order on both sides. Large messages are spread over all.
    """

    def __init__(
        self,
        connection: socket.socket,
        name: str,
        heartbeat_timeout_s: float = math.inf,
        beside: Sequence[socket.socket] = (),
    ) -> None:
        self.name = name
        self._heartbeat_s = heartbeat_timeout_s
        self._ways = [Way(each) for each in (connection, *beside)]
        self._first = self._ways[0]
        self._head = bytearray(FRAME_BYTES)
        self._first.missing = memoryview(self._head)
        self._frame: Frame | None = None
        self._body = torch.empty(0, dtype=torch.uint8)
        self._why = ""
        self.head_at_s = self.whole_at_s = 0.0
        """When the first and the last byte of the last message were taken."""

    def took_s(self, frame: Frame) -> float:
        """From the first byte of the last message until it was whole, and an emulated link had let it through."""
        return max(self.whole_at_s, frame.deliver_at_s) - self.head_at_s

    def waits(self, *, sends: bool, receives: bool) -> Iterator[tuple[int, int]]:
        """The descriptor of each connection, and what is to be polled for there; 0 for nothing."""
        for way in self._ways:
            events = select.POLLOUT * (sends and bool(way.outgoing))
            yield way.connection.fileno(), events | select.POLLIN * (receives and bool(way.missing))

    @property
    def is_open(self) -> bool:
        """Whether neither side has closed it, as far as this host knows; what has arrived stays to be read."""
        poll = select.poll()
        for way in self._ways:
            poll.register(way.connection, select.POLLRDHUP)
        return not poll.poll(0)

    def check(self) -> None:
        """Notice that the other host no longer answers.

        Raises:
            LinkError: it does not.
        """
        if any(is_cut(way.connection, self._heartbeat_s) for way in self._ways):
            why = f"cluster {self.name} cannot be reached: its host does not answer"
            raise LinkError(why, silent=self.name)

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        """Have a message sent by `write`; `body` (uint8 1-D, contiguous, host memory) stays as it is until then."""
        self._first.outgoing.append(memoryview(frame.encode()))
        for way, part in zip(self._ways, self._spread(body), strict=False):
            way.outgoing.append(part)

    def connections(self, size: int) -> int:
        """How many a message of so many bytes takes."""
        return min(len(self._ways), 1 + size // _PART_BYTES)

    def _spread(self, body: torch.Tensor) -> list[memoryview]:
        """What of a message takes which connection: both sides see that from its size."""
        if not body.numel():
            return []
        data: memoryview = body.numpy().data
        number = self.connections(len(data))
        ends = [len(data) * at // number for at in range(number + 1)]
        return [data[begin:end] for begin, end in pairwise(ends)]

    def write(self, *, hears: bool = True) -> bool:
        """Send what the system takes; whether that is all.

        Args:
            hears: no other thread receives, so that this one may read why a link is broken.

        Raises:
            LinkError: the link is broken.
        """
        try:
            return all([way.write() for way in self._ways])  # noqa: C419 - each sends what it can
        except OSError as error:
            for way in self._ways:
                way.outgoing.clear()
            if hears:
                self.read(_nothing)  # perhaps it has said why
            raise self._broken(error) from None

    def read(self, admit: Admit) -> tuple[Frame, torch.Tensor] | None:
        """Take what has arrived; the message once it is whole.

        Raises:
            LinkError: the link is broken.
            Exception: what `admit` raises.
        """
        try:
            if self._frame is None:
                if not self._first.read():
                    return None
                frame = Frame.decode(self._head)
                if frame.kind == FAREWELL:
                    raise self._farewell(frame)
                admit(frame)
                self._frame, self.head_at_s = frame, time.monotonic()
                self._body = torch.empty(frame.size, dtype=torch.uint8)
                for way, part in zip(self._ways, self._spread(self._body), strict=False):
                    way.missing = part
            if not all([way.read() for way in self._ways]):  # noqa: C419 - each takes what is there
                return None
        except LinkError:
            raise
        except OSError as error:
            raise self._broken(error) from None
        message = self._frame, self._body
        self._frame, self._first.missing = None, memoryview(self._head)
        return message

    def _farewell(self, frame: Frame) -> LinkError:
        """What the other side says before it closes the link; a short message that comes in one piece."""
        try:
            said = self._first.connection.recv(min(frame.size, _FAREWELL_BYTES))
            why = said.decode(errors="replace")
        except OSError:
            why = f"cluster {self.name} closed the link"
        return LinkError(why, lost=bool(frame.sequence))

    def _broken(self, error: OSError) -> LinkError:
        if self._why:
            return LinkError(f"cluster {self.name} is gone: {self._why}")
        if error.errno in (errno.EPIPE, errno.ECONNRESET):
            return LinkError(f"cluster {self.name} closed the link")
        return LinkError(f"cluster {self.name} cannot be reached: {error.strerror}")

    def hang_up(self, why: str) -> None:
        """Break the link for a thread that uses it; any thread may call it."""
        self._why = self._why or why
        for way in self._ways:
            hang_up(way.connection)

    def close(self, why: str = "", *, lost: bool = False) -> None:
        """The other side notices at once, and hears why if that is known.

        Args:
            why: a sentence.
            lost: whether the step that is under way is lost.
        """
        if why and not self._first.outgoing:
            said = why.encode()[:_FAREWELL_BYTES]
            with contextlib.suppress(OSError):
                self._first.connection.send(Frame(0, int(lost), FAREWELL, len(said)).encode() + said)
        for way in self._ways:
            hang_up(way.connection)
            way.connection.close()


def _nothing(_frame: Frame) -> None:
    """Whatever has come, the link is broken."""


def move(
    sending: Collection[Link],
    receiving: Collection[Link],
    timeout_s: float,
    admit: Callable[[Link, Frame], None],
    *,
    hears: bool = True,
    activity: Activity | None = None,
) -> dict[Link, tuple[Frame, torch.Tensor]]:
    """Send all that was put on some links, and receive a message from each of others, all at once.

    Args:
        sending, receiving: may overlap.
        timeout_s: the longest silence. A transfer may take any time while bytes flow.
        admit: raises when a frame is not the one that is waited for.
        hears: see `Link.write`.
        activity: records this transfer's progress, and restarts the time-out when a peer makes progress.

    Raises:
        LinkError: a link broke, or was silent for too long.
        ValueError: something else than a message came.
        Exception: what `admit` raises.
    """
    activity = activity or Activity()
    heard: dict[Link, tuple[Frame, torch.Tensor]] = {}
    unsent = {link for link in sending if not link.write(hears=hears)}
    awaited = {*receiving}
    poll = select.poll()
    waiting: dict[int, Link] = {}

    def watch(link: Link) -> None:
        for number, events in link.waits(sends=link in unsent, receives=link in awaited):
            if events:
                poll.register(number, events)
                waiting[number] = link
            elif waiting.pop(number, None) is not None:
                poll.unregister(number)

    for link in unsent | awaited:
        watch(link)
    moved_at_s = checked_at_s = time.monotonic()
    while unsent or awaited:
        left_s = activity.remaining_s(moved_at_s, timeout_s)
        ready = poll.poll(max(0.0, min(left_s, _LOOK_S)) * 1e3)
        if (
            time.monotonic() - checked_at_s >= _LOOK_S
        ):  # traffic on one link must not hide that another is cut
            checked_at_s = time.monotonic()
            for link in (unsent | awaited) - {waiting[number] for number, _ in ready}:
                link.check()
        if not ready and activity.remaining_s(moved_at_s, timeout_s) <= 0:
            names = " and ".join(sorted({link.name for link in awaited or unsent}))
            raise LinkError(f"cluster {names} {'sent' if awaited else 'took'} nothing for {timeout_s:g} s")
        for link in dict.fromkeys(waiting[number] for number, _ in ready):
            if link in unsent and link.write(hears=hears):
                unsent.discard(link)
            if link in awaited:
                message = link.read(lambda frame, link=link: admit(link, frame))  # type: ignore[misc]
                if message is not None:
                    heard[link], link.whole_at_s = message, time.monotonic()
                    awaited.discard(link)
            if link in unsent or link in awaited:
                activity.record_transfer()
            moved_at_s = time.monotonic()
            watch(link)
    return heard
