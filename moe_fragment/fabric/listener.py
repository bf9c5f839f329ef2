"""Establishes the connections between gateways after a rendezvous, over TCP or an object store.

In each pair of clusters, the one with the higher index connects to the other's listener. If nothing arrives there soon,
the other connects in reverse, so a link works if either end is reachable. Each connection starts the same way:

1. Both ends authenticate.
2. The listener says which gateway it is, because a private address may lead to another one at the caller's site.
3. The caller sends the connection's id.
4. The cluster with the higher index confirms one connection per id, and closes the others. So both ends agree.

A successor, which renews the keys of a connection (see `rekeying`), skips step 4, because only one end dials it.
"""

from __future__ import annotations

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from moe_fragment.coordination import AuthenticationError, FleetError, authenticate
from moe_fragment.coordination.connect import CONNECT_TIMEOUT_S
from moe_fragment.coordination.object_store import StoreEndpoint
from moe_fragment.coordination.protocol import enable_keepalive
from moe_fragment.coordination.refusals import RefusalLog
from moe_fragment.coordination.secret import read_exactly
from moe_fragment.coordination.tls import Credentials
from moe_fragment.coordination.tls_socket import Connection
from moe_fragment.fabric.dialer import RETRY_S, Dialer
from moe_fragment.topology.address import split_address

_GATEWAY_ID = struct.Struct("!II")
"""The wire format of a listener's cluster index and rail."""
_CONNECTION_ID = struct.Struct("!QII")
"""The wire format of a connection id: quorum id, index among the peer's connections, and connecting cluster index."""
_CONFIRMED = b"!"
_HANDSHAKE_TIMEOUT_S = 10.0
_STORE_HANDSHAKE_FACTOR = 5
"""The handshake timeout over an object store, as a multiple of the heartbeat timeout.
It is long because a store outage can delay the peer's last handshake message by a full heartbeat timeout, while the
peer already considers itself connected.
"""
_MAX_HANDSHAKES = 64
"""The maximum number of connections that may be authenticating at once. Further connections are dropped."""
_SUSPECT_TIMEOUT_S = 2.5
"""The shortened connection timeout for a cluster that was unreachable in the previous quorum."""
_REVERSE_AFTER_S, _REVERSE_TIMEOUT_S = 1.0, 10.0
"""How long a gateway waits before it connects in reverse, and how long a refused caller waits for that."""

ConnectionId = tuple[int, int, int]
"""The quorum id, the slot, and the peer's cluster index."""
_SLOTS = 1 << 12
"""The number of slots for the connections of a rendezvous. The higher slots are for their successors."""
_SUCCESSORS = 1 << 19
"""The numbers of successors wrap around here, so that their slots fit into 32 bits."""


def successor_id(first: ConnectionId, number: int) -> ConnectionId:
    """Return the id of a successor of the connection `first`."""
    quorum_id, slot, peer = first
    assert slot < _SLOTS
    return quorum_id, slot + _SLOTS * (1 + number % _SUCCESSORS), peer


def _is_successor(key: ConnectionId) -> bool:
    return key[1] >= _SLOTS


class PeerUnreachableError(FleetError):
    """Raised when link setup fails after a rendezvous. `peers` holds the indices of the unreachable clusters."""

    def __init__(self, message: str, peers: Collection[int]) -> None:
        super().__init__(message)
        self.peers = peers


@dataclass
class _Peer:
    """The state of the link setup with one peer."""

    index: int
    address: str
    slots: Sequence[int]
    dial_at_s: float
    deadline_s: float
    connections: dict[int, Connection] = field(default_factory=dict)
    dialers: list[Dialer] = field(default_factory=list)
    refused_at_s: float | None = None
    error: str = ""


class Listener:
    """Connects the gateway of `cluster` and `rail` to other gateways.

    `source` is a listening socket, which this object takes over, or an object-store endpoint, which the caller closes.
    """

    def __init__(
        self,
        source: socket.socket | StoreEndpoint,
        credentials: Credentials,
        *,
        cluster: int,
        rail: int,
        heartbeat_timeout_s: float,
    ) -> None:
        self._source, self._credentials = source, credentials
        self._cluster, self._rail, self._heartbeat_s = cluster, rail, heartbeat_timeout_s
        self._uses_store = isinstance(source, StoreEndpoint)
        self._handshake_timeout_s = max(
            _HANDSHAKE_TIMEOUT_S, _STORE_HANDSHAKE_FACTOR * heartbeat_timeout_s * self._uses_store
        )
        self._ready: dict[ConnectionId, Connection] = {}
        self._absent: dict[int, tuple[int, str]] = {}
        """Maps each cluster that will not connect, and need not be awaited, to the quorum id and the reason."""
        self._reversed: set[int] = set()
        """The clusters that have accepted a reverse connection. They are called at once in later quorums."""
        self._finished_quorum = -1
        self._changed = threading.Condition()
        self._handshakes = threading.BoundedSemaphore(_MAX_HANDSHAKES)
        self._refusals = RefusalLog()
        self._closed = False
        threading.Thread(target=self._listen, name="listener", daemon=True).start()

    def _listen(self) -> None:
        source = self._source
        while True:
            try:
                connection, origin = (
                    (source.accept(), ("the object store",))
                    if isinstance(source, StoreEndpoint)
                    else source.accept()
                )
            except OSError:
                if self._closed:
                    if isinstance(source, socket.socket):
                        source.close()
                    return
                time.sleep(RETRY_S)  # out of descriptors, for instance
                continue
            if not self._handshakes.acquire(blocking=False):
                connection.close()
                continue
            threading.Thread(
                target=self._answer, args=(connection, origin[0]), name="handshake", daemon=True
            ).start()

    def _answer(self, connection: Connection, origin: str) -> None:
        try:
            try:
                connection.settimeout(self._handshake_timeout_s)
                connection = self._credentials.secure(connection, connecting=False)
                connection.sendall(_GATEWAY_ID.pack(self._cluster, self._rail))
                key = _CONNECTION_ID.unpack(read_exactly(connection, _CONNECTION_ID.size))
                enable_keepalive(connection, self._heartbeat_s)
            finally:
                self._handshakes.release()
            if not _is_successor(key):
                self._await_confirmation(connection, key[2])
        except (OSError, struct.error, FleetError) as error:
            connection.close()
            if isinstance(error, AuthenticationError | FleetError):
                self._refusals.warn(origin, error)
        else:
            self._deliver(key, connection)

    def _await_confirmation(self, connection: Connection, peer: int) -> None:
        if peer > self._cluster and read_exactly(connection, len(_CONFIRMED)) != _CONFIRMED:
            raise ConnectionError("the peer closed the connection")

    def _deliver(self, key: ConnectionId, connection: Connection) -> None:
        with self._changed:
            if self._closed or (key[0] == self._finished_quorum and not _is_successor(key)):
                connection.close()
                return
            if (earlier := self._ready.pop(key, None)) is not None:
                earlier.close()
            self._ready[key] = connection
            self._changed.notify_all()

    def connect(
        self,
        quorum_id: int,
        addresses: Mapping[int, str],
        slots: Mapping[int, Sequence[int]],
        timeout_s: float,
        suspects: Collection[int] = (),
    ) -> dict[int, dict[int, Connection]]:
        """Open connections to the gateways of the other clusters.

        Call this after each rendezvous, in which the clusters agree on the fleet's membership. The result is indexed as
        `connections[cluster_index][slot]`.

        Args:
            quorum_id: the sequence number of the rendezvous. Connections left from an earlier rendezvous are discarded.
            addresses: each peer's address, or several separated by commas, which are tried at once.
            slots: for each peer, the ids of the parallel connections to open. Both ends must pass the same ids.
            suspects: peers that were unreachable before. TCP connections to these peers use a shorter timeout.

        Raises:
            PeerUnreachableError: some connections could not be established.
            FleetError: this host's certificate has expired.
        """
        self._credentials.check()
        now_s, peers = time.monotonic(), []
        for index, address in addresses.items():
            is_suspect = (
                index in suspects and not self._uses_store
            )  # a store is too slow for the short timeout
            limit_s = min(timeout_s, _SUSPECT_TIMEOUT_S) if is_suspect else timeout_s
            if index < self._cluster or is_suspect or index in self._reversed:
                delay_s = 0.0
            else:
                delay_s = float("inf") if self._uses_store else min(_REVERSE_AFTER_S, limit_s / 4)
            peers.append(_Peer(index, address, slots[index], now_s + delay_s, now_s + limit_s))
        with self._changed:
            try:
                pending = peers
                while pending := [peer for peer in pending if not self._advance(peer, quorum_id)]:
                    self._changed.wait(RETRY_S)
            finally:
                self._finished_quorum = quorum_id
                for dialer in (dialer for peer in peers for dialer in peer.dialers):
                    dialer.cancel()
                self._close_unused(quorum_id)
        if failed := [peer for peer in peers if peer.error]:
            for connection in (connection for peer in peers for connection in peer.connections.values()):
                connection.close()
            raise PeerUnreachableError(
                " and ".join(peer.error for peer in failed),
                [peer.index for peer in failed if not self._is_absent(peer.index, quorum_id)],
            )
        return {peer.index: peer.connections for peer in peers}

    def _close_unused(self, quorum_id: int) -> None:
        """Close the connections that no link will take, now that the setup for `quorum_id` has ended."""
        for key in [*self._ready]:
            if key[0] < quorum_id or (key[0] == quorum_id and not _is_successor(key)):
                self._ready.pop(key).close()

    def _advance(self, peer: _Peer, quorum_id: int) -> bool:
        """Take the ready connections of `peer`, and call it when that is due. Return whether its setup has ended."""
        for slot in set(peer.slots) - peer.connections.keys():
            if (connection := self._ready.pop((quorum_id, slot, peer.index), None)) is not None:
                if peer.index < self._cluster:
                    with contextlib.suppress(OSError):  # the first transfer reports a broken connection
                        connection.sendall(_CONFIRMED)
                peer.connections[slot] = connection
        if len(peer.connections) == len(peer.slots):
            return True
        now_s, deadline_s = time.monotonic(), peer.deadline_s
        if not peer.dialers and not peer.connections and now_s >= peer.dial_at_s:
            peer.dialers = [self._dial(peer, address, quorum_id) for address in peer.address.split(",")]
        if peer.index < self._cluster and not peer.connections and all(d.has_failed for d in peer.dialers):
            peer.refused_at_s = peer.refused_at_s or now_s
            deadline_s = min(deadline_s, peer.refused_at_s + _REVERSE_TIMEOUT_S * (not self._uses_store))
        if self._closed:
            reason = "this cluster has left"
        elif self._is_absent(peer.index, quorum_id):
            reason = self._absent[peer.index][1]
        elif now_s >= deadline_s:
            reason = "; ".join(dict.fromkeys(dialer.error for dialer in peer.dialers if dialer.error))
        else:
            return False
        failure = "cannot be reached" if peer.index < self._cluster else "did not connect"
        peer.error = f"the gateway at {peer.address} {failure}: {reason or 'timed out'}"
        return True

    def _dial(self, peer: _Peer, address: str, quorum_id: int) -> Dialer:
        def connect() -> Connection:
            left_s = max(RETRY_S, peer.deadline_s - time.monotonic())
            if isinstance(self._source, StoreEndpoint):
                connection = self._source.connect(address)
            else:
                connection = socket.create_connection(split_address(address), min(left_s, CONNECT_TIMEOUT_S))
            connection.settimeout(left_s)
            return self._credentials.wrap(connection, connecting=True)

        def introduce(connection: Connection, slot: int) -> None:
            self._introduce(connection, (quorum_id, slot, peer.index))

        def deliver(connection: Connection, slot: int) -> None:
            if peer.index > self._cluster:
                self._reversed.add(peer.index)
            self._deliver((quorum_id, slot, peer.index), connection)

        return Dialer(
            peer.slots, connect, introduce, lambda link: self._await_confirmation(link, peer.index), deliver
        )

    def _introduce(self, connection: Connection, key: ConnectionId) -> None:
        quorum_id, slot, peer = key
        authenticate(connection, self._credentials.secret, connecting=True)
        if not (gateway := read_exactly(connection, _GATEWAY_ID.size)):
            raise ConnectionError("the peer closed the connection")
        if _GATEWAY_ID.unpack(gateway) != (peer, self._rail):
            raise AuthenticationError("another gateway of this fleet answers there")
        connection.sendall(_CONNECTION_ID.pack(quorum_id, slot, self._cluster))
        enable_keepalive(connection, self._heartbeat_s)

    def dial_successor(self, key: ConnectionId, address: tuple[str, int]) -> Dialer:
        """Open the successor `key` in the background. Both ends then get it from `take_successor`."""

        def connect() -> Connection:
            connection = socket.create_connection(address, self._handshake_timeout_s)
            return self._credentials.wrap(connection, connecting=True)

        return Dialer(
            [key[1]],
            connect,
            introduce=lambda connection, _: self._introduce(connection, key),
            confirm=lambda _: None,
            deliver=lambda connection, _: self._deliver(key, connection),
        )

    def take_successor(self, key: ConnectionId, timeout_s: float) -> Connection | None:
        """Hand over the successor `key`, or return None if it is not established within `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: key in self._ready, timeout_s)
            return self._ready.pop(key, None)

    def mark_absent(self, peer: int, reason: str, quorum_id: int) -> None:
        """Stop waiting for `peer` to connect after rendezvous number `quorum_id`. Thread-safe."""
        with self._changed:
            self._absent[peer] = quorum_id, reason
            self._changed.notify_all()

    def _is_absent(self, peer: int, quorum_id: int) -> bool:
        return self._absent.get(peer, (-1, ""))[0] >= quorum_id

    def close(self) -> None:
        """Stop accepting connections, and close those that were accepted but never used."""
        with self._changed:
            self._closed = True
            for connection in self._ready.values():
                connection.close()
            self._ready.clear()
        if isinstance(self._source, socket.socket):
            with contextlib.suppress(OSError):
                self._source.shutdown(socket.SHUT_RDWR)
