"""A connection of two processes as numbered objects: each writes into the other's folder what its own side sends.

What uses the connection holds one end of a pair of sockets; two threads serve the other end. What is sent within a
moment goes into one object, and several objects are on their way at once. The reader takes them by their numbers,
whenever they appear, and removes them. The last one says that the connection has ended; a process that dies writes
none.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from concurrent.futures import Executor, Future

from moe_fragment.coordination.object_store.client import ClosedError, Depot
from moe_fragment.coordination.protocol import hang_up, readable
from moe_fragment.coordination.secret import StrangerError

log = logging.getLogger(__name__)

_MOMENT_S = 0.02
_OBJECT_BYTES = 8 * 2**20
_AT_ONCE = 4
"""Objects on their way in one direction."""
_READ_BYTES = 2**18
_GOES_ON, _ENDS = 0, 1
"""First byte of an object."""
_UNSEEN_S = 0.2
"""How long an object stays unread that was listed but could not be read yet."""


class Stream:
    """One end.

    Args:
        depot: of the fleet.
        outgoing, incoming: names of the objects up to their numbers.
        threads: which read and write objects.
        talks: told how many bytes were said or heard.
    """

    def __init__(
        self, depot: Depot, outgoing: str, incoming: str, threads: Executor, talks: Callable[[int], None]
    ) -> None:
        self.socket, self._served = socket.socketpair()
        """For whoever uses the connection."""
        self._depot, self._outgoing, self._incoming = depot, outgoing, incoming
        self._threads, self._talks = threads, talks
        self._changed = threading.Condition()
        self._listed: set[int] = set()
        self._ended = False
        self._serving = [
            threading.Thread(target=act, name="stream", daemon=True) for act in (self._send, self._receive)
        ]
        for thread in self._serving:
            thread.start()

    @property
    def is_over(self) -> bool:
        """Whether nothing will come or go any more."""
        return not any(thread.is_alive() for thread in self._serving)

    def show(self, numbers: Mapping[int, str]) -> None:
        """These objects have been seen."""
        with self._changed:
            self._listed.update(numbers)
            self._changed.notify_all()

    def finish(self) -> None:
        """Take nothing more from this side; what it has said still goes out."""
        with contextlib.suppress(OSError):
            self._served.shutdown(socket.SHUT_RD)

    def join(self, until_s: float) -> None:
        """After `finish`, wait until what this side has said is in the store, or until then on the monotonic clock."""
        for thread in self._serving:
            thread.join(max(0.0, until_s - time.monotonic()))

    def close(self) -> None:
        """Release what is left of it when it is over."""
        self._served.close()

    # -- outwards ----------------------------------------------------------------------------------------------

    def _send(self) -> None:
        flying: deque[Future[None]] = deque()
        number, goes_on = 0, True
        with contextlib.suppress(ClosedError):
            while goes_on:
                part = self._gathered()
                goes_on = part[0] == _GOES_ON
                if self._ended:  # the other side has, and reads nothing more
                    break
                self._talks(len(part) - 1)
                name = f"{self._outgoing}{number:08d}"
                if len(part) <= _OBJECT_BYTES:
                    self._depot.write(name, part)  # here: signs of life do not queue behind what is large
                else:
                    if len(flying) == _AT_ONCE:
                        flying.popleft().result()
                    flying.append(self._threads.submit(self._depot.write, name, part))
                number += 1
            for future in flying:
                future.result()
        self._end()

    def _gathered(self) -> bytearray:
        """What this side says within a moment, after a byte that tells whether that is all."""
        part = bytearray([_GOES_ON])
        while len(part) <= _OBJECT_BYTES and (len(part) == 1 or readable(self._served, _MOMENT_S)):
            try:
                more = self._served.recv(_READ_BYTES)
            except OSError:
                more = b""
            if not more:
                part[0] = _ENDS
                break
            part += more
        return part

    # -- inwards -----------------------------------------------------------------------------------------------

    def _receive(self) -> None:
        number, goes_on = 0, True
        ahead: dict[int, Future[bytes | None]] = {}
        while goes_on:
            with self._changed:
                self._changed.wait_for(lambda: number in self._listed or self._ended)  # noqa: B023
                if self._ended:
                    return
                following = [each for each in range(number + 1, number + _AT_ONCE) if each in self._listed]
            for each in following:
                if each not in ahead:
                    ahead[each] = self._threads.submit(self._depot.read, self._named(each))
            try:
                part = ahead.pop(number).result() if number in ahead else None
                part = part or self._depot.read(self._named(number))
            except (ClosedError, StrangerError) as error:
                log.warning("a connection through the store has ended: %s", error)
                break
            if part is None:  # it was listed, and cannot be read yet
                with self._changed:
                    self._changed.wait_for(lambda: self._ended, _UNSEEN_S)
                continue
            self._threads.submit(self._depot.remove, [self._named(number)])
            self._talks(len(part) - 1)
            goes_on = part[0] == _GOES_ON
            try:
                self._served.sendall(memoryview(part)[1:])
            except OSError:
                return  # this side has ended the connection, which `_send` tells the other
            number += 1
        self._end()

    def _named(self, number: int) -> str:
        return f"{self._incoming}{number:08d}"

    def _end(self) -> None:
        """One of the sides has ended the connection: both ends do, and what has arrived stays readable."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()
        hang_up(self._served)
