"""Where the gateways of other clusters knock: a gateway's only listening socket, or its office where there is none.

Who knocks proves first that it is of the fleet, then says for which meeting and rail it comes. Of two clusters the
later one by index knocks at the earlier one's door.
"""

from __future__ import annotations

import contextlib
import logging
import socket
import struct
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

from moe_fragment.coordination import FleetError, StrangerError, fleet_secret, prove
from moe_fragment.coordination.object_store import Office
from moe_fragment.coordination.protocol import hang_up, watch_link
from moe_fragment.coordination.secret import read_exactly

log = logging.getLogger(__name__)

_CARD = struct.Struct("!QII")
"""What a knocking gateway says of itself: meeting, which of the connections of the meeting, cluster index."""
_GREETING_S = 10.0
_GREETINGS = 5
"""Heartbeat time-outs that a greeting through a store may take. Who has greeted counts itself as connected, and the
store may refuse for as long as one of them before it shows that."""
_STRANGERS = 64
"""Connections that have proven nothing yet; more are not taken."""
_TRY_AGAIN_S = 0.1
_DOUBTED_S = 1.5
"""How long a cluster whose host has been silent gets to show that it can be reached again."""

Card = tuple[int, int, int]


class MissedError(FleetError):
    """Clusters that have met do not reach each other.

    Attributes:
        peers: indices of those that this one misses.
    """

    def __init__(self, message: str, peers: Collection[int]) -> None:
        super().__init__(message)
        self.peers = peers


class Door:
    """Takes connections until it is closed.

    Args:
        host: address of this machine to listen at; empty for all.
        heartbeat_timeout_s: how long the other host may not answer.
        office: takes and makes connections through a store instead; who has it closes it.
    """

    def __init__(self, host: str, heartbeat_timeout_s: float, office: Office | None = None) -> None:
        self._heartbeat_s = heartbeat_timeout_s
        self._greeting_s = (
            _GREETING_S if office is None else max(_GREETING_S, _GREETINGS * heartbeat_timeout_s)
        )
        self._secret = fleet_secret()
        self._office = office
        self._listener: socket.socket | None = None
        self.port = 0
        if office is None:
            self._listener = socket.create_server((host, 0), backlog=1024)
            self.port = self._listener.getsockname()[1]
        self._arrived: dict[Card, socket.socket] = {}
        self._absent: dict[int, tuple[int, str]] = {}
        """Clusters that do not call, after which meeting, and why."""
        self._knocking: set[tuple[int, socket.socket]] = set()
        """Clusters, and connections to them that have not been answered yet."""
        self._changed = threading.Condition()
        self._strangers = threading.BoundedSemaphore(_STRANGERS)
        self._closed = False
        threading.Thread(target=self._listen, name="door", daemon=True).start()

    def _listen(self) -> None:
        while True:
            try:
                connection = self._accept()
            except OSError:
                if self._closed:
                    if self._listener is not None:
                        self._listener.close()
                    return
                time.sleep(_TRY_AGAIN_S)  # out of descriptors, for instance
                continue
            if not self._strangers.acquire(blocking=False):
                connection.close()
                continue
            threading.Thread(target=self._greet, args=(connection,), name="knock", daemon=True).start()

    def _accept(self) -> socket.socket:
        if self._office is not None:
            return self._office.accept()
        assert self._listener is not None
        return self._listener.accept()[0]

    def _greet(self, connection: socket.socket) -> None:
        try:
            connection.settimeout(self._greeting_s)
            prove(connection, self._secret, connecting=False)
            card = _CARD.unpack(read_exactly(connection, _CARD.size))
            watch_link(connection, self._heartbeat_s)
            with self._changed:
                if self._closed:
                    raise ConnectionError("too late")
                if (earlier := self._arrived.pop(card, None)) is not None:
                    earlier.close()
                self._arrived[card] = connection
                self._changed.notify_all()
        except (OSError, struct.error) as error:
            connection.close()
            if isinstance(error, StrangerError):
                log.warning("a connection was refused: %s", error)
        finally:
            self._strangers.release()

    def connect(
        self,
        meeting: int,
        own: int,
        doors: Mapping[int, str],
        places: Mapping[int, Sequence[int]],
        timeout_s: float,
        doubted: Collection[int] = (),
    ) -> dict[int, dict[int, socket.socket]]:
        """Connections to the gateways of other clusters that call it for the same meeting too.

        Args:
            meeting: its number; earlier ones are over.
            own: index of this cluster.
            doors: `host:port` of the others, by index.
            places: which of the connections of the meeting to have with each of them; both ends say the same.
            timeout_s: longest wait.
            doubted: those that could not be reached before, for which `_DOUBTED_S` are enough; they know it too.

        Returns:
            by cluster and place.

        Raises:
            MissedError: some cannot be reached, or do not come.
        """
        if self._office is not None:  # a store takes its time
            doubted = ()
        now_s = time.monotonic()
        deadlines = {
            peer: now_s + min(timeout_s, _DOUBTED_S if peer in doubted else timeout_s) for peer in doors
        }
        wanted = [(peer, place) for peer in doors for place in places[peer]]
        earlier = [(peer, place) for peer, place in wanted if peer < own]
        with ThreadPoolExecutor(min(_STRANGERS, 1 + len(earlier)), thread_name_prefix="knock") as threads:
            knocking = {
                (peer, place): threads.submit(
                    self._knock, peer, doors[peer], (meeting, place, own), deadlines[peer]
                )
                for peer, place in earlier
            }
        found: dict[int, dict[int, socket.socket]] = {peer: {} for peer in doors}
        missed: dict[int, str] = {}
        for peer, place in wanted:
            if peer in missed:
                continue
            try:
                found[peer][place] = (
                    knocking.pop((peer, place)).result()
                    if peer < own
                    else self._await((meeting, place, peer), doors[peer], deadlines[peer])
                )
            except FleetError as error:
                missed[peer] = str(error)
        if missed:
            left = [knock.result() for knock in knocking.values() if knock.exception() is None]
            for connection in (*left, *(each for by_place in found.values() for each in by_place.values())):
                connection.close()
            raise MissedError(
                " and ".join(missed.values()), [peer for peer in missed if not self._has_ended(peer, meeting)]
            )
        return found

    def give_up(self, peer: int, why: str, meeting: int) -> None:
        """Wait no longer for a cluster that will not call after this meeting; any thread may say so."""
        with self._changed:
            self._absent[peer] = meeting, why
            self._changed.notify_all()
            for cluster, connection in self._knocking:
                if cluster == peer:
                    hang_up(connection)

    def _knock(self, peer: int, door: str, card: Card, deadline: float) -> socket.socket:
        while True:
            left_s = max(0.1, deadline - time.monotonic())
            try:
                connection = self._call(door, left_s)
                with self._changed:
                    self._knocking.add((peer, connection))
                try:
                    prove(connection, self._secret, connecting=True)
                    connection.sendall(_CARD.pack(*card))
                    watch_link(connection, self._heartbeat_s)
                except BaseException:
                    connection.close()
                    raise
                finally:
                    with self._changed:
                        self._knocking.discard((peer, connection))
                return connection
            except OSError as error:
                # A door is open before anybody hears of it, so that one that is shut stays shut.
                final = isinstance(error, (StrangerError, ConnectionRefusedError))
                if final or self._has_ended(peer, card[0]) or time.monotonic() + _TRY_AGAIN_S > deadline:
                    raise FleetError(f"{door} cannot be reached: {error.strerror or error}") from None
                time.sleep(_TRY_AGAIN_S)

    def _call(self, door: str, timeout_s: float) -> socket.socket:
        if self._office is not None:
            connection = self._office.call(door)
            connection.settimeout(timeout_s)
            return connection
        host, _, port = door.rpartition(":")
        return socket.create_connection((host, int(port)), timeout=timeout_s)

    def _await(self, card: Card, door: str, deadline: float) -> socket.socket:
        with self._changed:
            for old in [other for other in self._arrived if other[0] < card[0]]:
                self._arrived.pop(old).close()
            meeting, _, peer = card
            self._changed.wait_for(
                lambda: card in self._arrived or self._has_ended(peer, meeting),
                max(0.0, deadline - time.monotonic()),
            )
            if card not in self._arrived:
                why = self._absent[peer][1] if self._has_ended(peer, meeting) else "it does not answer"
                raise FleetError(f"nobody has come from {door}: {why}")
            return self._arrived.pop(card)

    def _has_ended(self, peer: int, meeting: int) -> bool:
        return self._absent.get(peer, (-1, ""))[0] >= meeting

    def close(self) -> None:
        """Take nobody any more."""
        with self._changed:
            self._closed = True
            for connection in self._arrived.values():
                connection.close()
            self._arrived.clear()
        if self._listener is not None:
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
