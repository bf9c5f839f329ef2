"""A bidirectional byte stream made of numbered objects that each process writes to the other's inbox.

The application holds one end of a socket pair, and two threads serve the other end. Writes in quick succession are
batched into one object, and several objects can be in flight. The receiver reads objects in sequence, whatever order
they appear in, and deletes them. A final object marks the end of the stream; a crashed process never writes it.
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

from moe_fragment.coordination.object_store.client import ClosedError, StoreClient
from moe_fragment.coordination.protocol import hang_up, readable
from moe_fragment.coordination.secret import AuthenticationError
from moe_fragment.settings.object_store import BATCH_WINDOW_S, OBJECT_BYTES

log = logging.getLogger(__name__)

_MAX_IN_FLIGHT = 4
"""The maximum number of concurrent object transfers in each direction."""
_READ_BYTES = 2**18
_MORE, _END = 0, 1
"""Values of an object's first byte: more objects follow, or the stream ends."""
_RETRY_S = 0.2
"""The delay before retrying an object that was listed but is not yet readable."""


class Stream:
    """One end of a bidirectional byte stream that runs through an object store such as S3.

    The stream writes objects under the name prefix `outgoing` and reads objects under the prefix `incoming`.
    `on_traffic` is called with the number of bytes whenever data is sent or received.
    """

    def __init__(
        self,
        client: StoreClient,
        outgoing: str,
        incoming: str,
        threads: Executor,
        on_traffic: Callable[[int], None],
    ) -> None:
        self.socket, self._served = socket.socketpair()
        """The socket that the application reads from and writes to."""
        self._client, self._outgoing, self._incoming = client, outgoing, incoming
        self._threads, self._on_traffic = threads, on_traffic
        self._changed = threading.Condition()
        self._listed: set[int] = set()
        """The numbers of the incoming objects that exist, without those that the receiver has passed."""
        self._ended = False
        self._serving = [
            threading.Thread(target=act, name="stream", daemon=True) for act in (self._send, self._receive)
        ]
        for thread in self._serving:
            thread.start()

    @property
    def is_finished(self) -> bool:
        """Whether both the sender and the receiver thread have exited."""
        return not any(thread.is_alive() for thread in self._serving)

    def notify_listed(self, numbers: Mapping[int, str]) -> None:
        """Tell the receiver thread which incoming objects exist. `numbers` maps sequence numbers to object names."""
        with self._changed:
            self._listed.update(numbers)
            self._changed.notify_all()

    def finish(self) -> None:
        """Reject further writes from the application. Data that is already buffered is still sent."""
        with contextlib.suppress(OSError):
            self._served.shutdown(socket.SHUT_RD)

    def join(self, until_s: float) -> None:
        """After `finish`, wait until buffered data is in the store or the monotonic clock reaches `until_s`."""
        for thread in self._serving:
            thread.join(max(0.0, until_s - time.monotonic()))

    def close(self) -> None:
        """Release the internal socket of a finished stream."""
        self._served.close()

    def _send(self) -> None:
        uploads: deque[Future[None]] = deque()
        number, has_more = 0, True
        with contextlib.suppress(ClosedError):
            while has_more:
                part = self._next_batch()
                has_more = part[0] == _MORE
                if self._ended:  # the peer has closed the stream
                    break
                self._on_traffic(len(part) - 1)
                name = f"{self._outgoing}{number:08d}"
                if len(part) <= OBJECT_BYTES:
                    self._client.write(name, part)  # inline, so heartbeats do not queue behind large uploads
                else:
                    if len(uploads) == _MAX_IN_FLIGHT:
                        uploads.popleft().result()
                    uploads.append(self._threads.submit(self._client.write, name, part))
                number += 1
            for future in uploads:
                future.result()
        self._end()

    def _next_batch(self) -> bytearray:
        """Wait for outgoing data and return the contents of the next object to upload.

        Writes in quick succession are combined into one object. The first byte is a flag that says whether the stream
        ends with this object.
        """
        part = bytearray([_MORE])
        while len(part) <= OBJECT_BYTES and (len(part) == 1 or readable(self._served, BATCH_WINDOW_S)):
            try:
                more = self._served.recv(_READ_BYTES)
            except OSError:
                more = b""
            if not more:
                part[0] = _END
                break
            part += more
        return part

    def _receive(self) -> None:
        number, has_more = 0, True
        prefetched: dict[int, Future[bytes | None]] = {}
        while has_more:
            with self._changed:
                self._changed.wait_for(lambda: number in self._listed or self._ended)  # noqa: B023
                if self._ended:
                    return
                self._listed = {listed for listed in self._listed if listed >= number}
                following = [n for n in range(number + 1, number + _MAX_IN_FLIGHT) if n in self._listed]
            for n in following:
                if n not in prefetched:
                    prefetched[n] = self._threads.submit(self._client.read, self._object_name(n))
            try:
                part = prefetched.pop(number).result() if number in prefetched else None
                part = part or self._client.read(self._object_name(number))
            except (ClosedError, AuthenticationError) as error:
                log.warning("a connection through the store has ended: %s", error)
                break
            if part is None:  # listed but not yet readable
                with self._changed:
                    self._changed.wait_for(lambda: self._ended, _RETRY_S)
                continue
            self._threads.submit(self._client.remove, [self._object_name(number)])
            self._on_traffic(len(part) - 1)
            has_more = part[0] == _MORE
            try:
                self._served.sendall(memoryview(part)[1:])
            except OSError:
                return  # the application closed its socket; `_send` tells the peer
            number += 1
        self._end()

    def _object_name(self, number: int) -> str:
        return f"{self._incoming}{number:08d}"

    def _end(self) -> None:
        """Shut down the stream in both directions. Data that was already received stays readable."""
        with self._changed:
            self._ended = True
            self._changed.notify_all()
        hang_up(self._served)
