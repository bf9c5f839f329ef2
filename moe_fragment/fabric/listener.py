"""Establishes the connections between gateways after a rendezvous, over TCP or an object store.

In each pair of clusters, the one with the higher index connects to the other's listener. It authenticates and then
sends a connection id.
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

from moe_fragment.coordination import AuthenticationError, FleetError, authenticate, fleet_secret
from moe_fragment.coordination.object_store import StoreEndpoint
from moe_fragment.coordination.protocol import enable_keepalive, hang_up
from moe_fragment.coordination.secret import read_exactly

log = logging.getLogger(__name__)

_CONNECTION_ID = struct.Struct("!QII")
"""The wire format of a connection id: quorum id, index among the peer's connections, and connecting cluster index."""
_HANDSHAKE_TIMEOUT_S = 10.0
_STORE_HANDSHAKE_FACTOR = 5
"""The handshake timeout over an object store, as a multiple of the heartbeat timeout.
It is long because a store outage can delay the peer's last handshake message by a full heartbeat timeout, while the
peer already considers itself connected.
"""
_MAX_HANDSHAKES = 64
"""The maximum number of connections that may be authenticating at once. Further connections are dropped."""
_RETRY_S = 0.1
_SUSPECT_TIMEOUT_S = 1.5
"""The shortened connection timeout for a cluster that was unreachable in the previous quorum."""

ConnectionId = tuple[int, int, int]


class PeerUnreachableError(FleetError):
    """Raised when link setup fails after a rendezvous. `peers` holds the indices of the unreachable clusters."""

    def __init__(self, message: str, peers: Collection[int]) -> None:
        super().__init__(message)
        self.peers = peers


class Listener:
    """Accepts connections from other gateways.

    By default, it listens on a free TCP port of `host`. An empty `host` means all interfaces. If `endpoint` is given,
    connections go through an object store instead, and the caller is responsible for closing `endpoint`.
    """

    def __init__(self, host: str, heartbeat_timeout_s: float, endpoint: StoreEndpoint | None = None) -> None:
        self._heartbeat_s = heartbeat_timeout_s
        self._handshake_timeout_s = (
            _HANDSHAKE_TIMEOUT_S
            if endpoint is None
            else max(_HANDSHAKE_TIMEOUT_S, _STORE_HANDSHAKE_FACTOR * heartbeat_timeout_s)
        )
        self._secret = fleet_secret()
        self._endpoint = endpoint
        self._listener: socket.socket | None = None
        self.port = 0
        if endpoint is None:
            self._listener = socket.create_server((host, 0), backlog=1024)
            self.port = self._listener.getsockname()[1]
        self._arrived: dict[ConnectionId, socket.socket] = {}
        self._absent: dict[int, tuple[int, str]] = {}
        """Maps each cluster that will not connect, and need not be awaited, to the quorum id and the reason."""
        self._dialing: set[tuple[int, socket.socket]] = set()
        """The (cluster index, socket) of each outgoing connection whose handshake is in progress."""
        self._changed = threading.Condition()
        self._handshakes = threading.BoundedSemaphore(_MAX_HANDSHAKES)
        self._closed = False
        threading.Thread(target=self._listen, name="listener", daemon=True).start()

    def _listen(self) -> None:
        while True:
            try:
                connection = self._accept()
            except OSError:
                if self._closed:
                    if self._listener is not None:
                        self._listener.close()
                    return
                time.sleep(_RETRY_S)  # out of descriptors, for instance
                continue
            if not self._handshakes.acquire(blocking=False):
                connection.close()
                continue
            threading.Thread(
                target=self._handshake, args=(connection,), name="handshake", daemon=True
            ).start()

    def _accept(self) -> socket.socket:
        if self._endpoint is not None:
            return self._endpoint.accept()
        assert self._listener is not None
        return self._listener.accept()[0]

    def _handshake(self, connection: socket.socket) -> None:
        try:
            connection.settimeout(self._handshake_timeout_s)
            authenticate(connection, self._secret, connecting=False)
            key = _CONNECTION_ID.unpack(read_exactly(connection, _CONNECTION_ID.size))
            enable_keepalive(connection, self._heartbeat_s)
            with self._changed:
                if self._closed:
                    raise ConnectionError("this gateway has stopped accepting connections")
                if (earlier := self._arrived.pop(key, None)) is not None:
                    earlier.close()
                self._arrived[key] = connection
                self._changed.notify_all()
        except (OSError, struct.error) as error:
            connection.close()
            if isinstance(error, AuthenticationError):
                log.warning("an incoming connection was refused because authentication failed: %s", error)
        finally:
            self._handshakes.release()

    def connect(
        self,
        quorum_id: int,
        cluster: int,
        addresses: Mapping[int, str],
        slots: Mapping[int, Sequence[int]],
        timeout_s: float,
        suspects: Collection[int] = (),
    ) -> dict[int, dict[int, socket.socket]]:
        """Open connections to the gateways of the other clusters.

        Call this after each rendezvous, in which the clusters agree on the fleet's membership. The result is indexed as
        `sockets[cluster_index][connection_id]`.

        Args:
            quorum_id: the sequence number of the rendezvous. Connections left from an earlier rendezvous are discarded.
            cluster: this cluster's index.
            addresses: the address on which each peer listens.
            slots: for each peer, the ids of the parallel connections to open. Both ends must pass the same ids.
            suspects: peers that were unreachable before. TCP connections to these peers use a shorter timeout.

        Raises:
            PeerUnreachableError: some connections could not be established.
        """
        if self._endpoint is not None:  # an object store is too slow for the short timeout
            suspects = ()
        now_s = time.monotonic()
        deadlines = {
            peer: now_s + min(timeout_s, _SUSPECT_TIMEOUT_S if peer in suspects else timeout_s)
            for peer in addresses
        }
        wanted = [(peer, slot) for peer in addresses for slot in slots[peer]]
        earlier = [(peer, slot) for peer, slot in wanted if peer < cluster]
        with ThreadPoolExecutor(
            min(_MAX_HANDSHAKES, 1 + len(earlier)), thread_name_prefix="handshake"
        ) as threads:
            dialing = {
                (peer, slot): threads.submit(
                    self._dial, peer, addresses[peer], (quorum_id, slot, cluster), deadlines[peer]
                )
                for peer, slot in earlier
            }
        sockets: dict[int, dict[int, socket.socket]] = {peer: {} for peer in addresses}
        errors: dict[int, str] = {}
        for peer, slot in wanted:
            if peer in errors:
                continue
            try:
                sockets[peer][slot] = (
                    dialing.pop((peer, slot)).result()
                    if peer < cluster
                    else self._await((quorum_id, slot, peer), addresses[peer], deadlines[peer])
                )
            except FleetError as error:
                errors[peer] = str(error)
        if errors:
            left = [future.result() for future in dialing.values() if future.exception() is None]
            for connection in (*left, *(sock for by_slot in sockets.values() for sock in by_slot.values())):
                connection.close()
            raise PeerUnreachableError(
                " and ".join(errors.values()),
                [peer for peer in errors if not self._is_absent(peer, quorum_id)],
            )
        return sockets

    def mark_absent(self, peer: int, reason: str, quorum_id: int) -> None:
        """Stop waiting for `peer` to connect after rendezvous number `quorum_id`. Thread-safe."""
        with self._changed:
            self._absent[peer] = quorum_id, reason
            self._changed.notify_all()
            for cluster, connection in self._dialing:
                if cluster == peer:
                    hang_up(connection)

    def _dial(self, peer: int, address: str, key: ConnectionId, deadline: float) -> socket.socket:
        while True:
            left_s = max(0.1, deadline - time.monotonic())
            try:
                connection = self._open_socket(address, left_s)
                with self._changed:
                    self._dialing.add((peer, connection))
                try:
                    authenticate(connection, self._secret, connecting=True)
                    connection.sendall(_CONNECTION_ID.pack(*key))
                    enable_keepalive(connection, self._heartbeat_s)
                except BaseException:
                    connection.close()
                    raise
                finally:
                    with self._changed:
                        self._dialing.discard((peer, connection))
                return connection
            except OSError as error:
                # A listener opens before its address is published, so a refusal means that it has closed permanently.
                final = isinstance(error, (AuthenticationError, ConnectionRefusedError))
                if final or self._is_absent(peer, key[0]) or time.monotonic() + _RETRY_S > deadline:
                    raise FleetError(
                        f"the gateway at {address} cannot be reached: {error.strerror or error}"
                    ) from None
                time.sleep(_RETRY_S)

    def _open_socket(self, address: str, timeout_s: float) -> socket.socket:
        if self._endpoint is not None:
            connection = self._endpoint.connect(address)
            connection.settimeout(timeout_s)
            return connection
        host, _, port = address.rpartition(":")
        return socket.create_connection((host, int(port)), timeout=timeout_s)

    def _await(self, key: ConnectionId, address: str, deadline: float) -> socket.socket:
        with self._changed:
            for old in [other for other in self._arrived if other[0] < key[0]]:
                self._arrived.pop(old).close()
            quorum_id, _, peer = key
            self._changed.wait_for(
                lambda: key in self._arrived or self._is_absent(peer, quorum_id),
                max(0.0, deadline - time.monotonic()),
            )
            if key not in self._arrived:
                reason = self._absent[peer][1] if self._is_absent(peer, quorum_id) else "timed out"
                raise FleetError(f"the gateway at {address} did not connect: {reason}")
            return self._arrived.pop(key)

    def _is_absent(self, peer: int, quorum_id: int) -> bool:
        return self._absent.get(peer, (-1, ""))[0] >= quorum_id

    def close(self) -> None:
        """Stop accepting connections, and close those that were accepted but never used."""
        with self._changed:
            self._closed = True
            for connection in self._arrived.values():
                connection.close()
            self._arrived.clear()
        if self._listener is not None:
            with contextlib.suppress(OSError):
                self._listener.shutdown(socket.SHUT_RDWR)
