"""The coordinator: a small server for rendezvous, metadata exchange and failure detection.

Each gateway stays connected to the coordinator and sends heartbeats. No tensors pass through the coordinator, so
training continues if it crashes. A new coordinator can then start at the same address and recover all state from the
clusters. `service.py` handles the messages, and `quorum_chain.py` says how the fleet keeps one history meanwhile.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import ipaddress
import math
import socket
import threading
import time
from collections.abc import Callable

from moe_fragment._attribute_alias import Alias
from moe_fragment.coordination.async_socket import AsyncSocket
from moe_fragment.coordination.membership_state import RECONNECT_GRACE_S
from moe_fragment.coordination.network import bind, is_loopback, without_mapping
from moe_fragment.coordination.object_store import StoreEndpoint
from moe_fragment.coordination.protocol import (
    HEAD,
    FleetError,
    Message,
    enable_keepalive,
    hang_up,
    pack,
    unpack,
    unpack_size,
)
from moe_fragment.coordination.quorum_chain import QuorumLog
from moe_fragment.coordination.records import Gateway
from moe_fragment.coordination.refusals import RefusalLog
from moe_fragment.coordination.run_end import RunEnd
from moe_fragment.coordination.secret import AuthenticationError, handshake
from moe_fragment.coordination.service import CoordinatorService
from moe_fragment.coordination.tls import Credentials
from moe_fragment.topology.address import join_address, split_address

HEARTBEATS_PER_TIMEOUT = 4
"""The number of heartbeats that a gateway sends per heartbeat timeout."""
_TICK_S = 0.1
_HANDSHAKE_TIMEOUT_S = 10.0
_MAX_HANDSHAKES = 256
"""The maximum number of connections that may be authenticating at once. Further connections are dropped."""


class Coordinator:
    """The rendezvous and heartbeat server of one fleet. It runs in a background thread.

    Clients need the fleet's secret and TLS credentials, which are read from the environment.

    Args:
        clusters: the initial number of clusters. The topology that the gateways report overrides it.
        host: the name or address that clusters connect to. If it is a local address, the server binds only to it.
        port: the TCP port; 0 selects a free one.
        heartbeat_timeout_s: how long a cluster may be silent before it is considered lost.
        join_timeout_s: ignored, because each request carries its own timeout.
        office: an object-store endpoint to accept connections from instead of a TCP port.
        now: returns the time in seconds, for timeouts. Pausing this clock during an object-store outage keeps
            clusters from being considered lost.
        log: with `office`, the log in which this coordinator must record each quorum.

    Raises:
        FleetError: the host cannot be resolved, the port is in use, or the credentials are unusable.
    """

    def __init__(
        self,
        clusters: int,
        *,
        host: str = "localhost",
        port: int = 0,
        heartbeat_timeout_s: float = 5.0,
        join_timeout_s: float = 60.0,
        office: StoreEndpoint | None = None,
        now: Callable[[], float] = time.monotonic,
        log: QuorumLog | None = None,
    ) -> None:
        self._heartbeat_s, self._now, self._endpoint = heartbeat_timeout_s, now, office
        self._credentials, self._refusals = Credentials.load(), RefusalLog()
        self._handshake_timeout_s, grace_s = _HANDSHAKE_TIMEOUT_S, RECONNECT_GRACE_S
        if office is None:
            self._listener = listen(host, port)
            self.address = join_address(host, self._listener.getsockname()[1])
        else:
            self.address = office.address
            self._handshake_timeout_s, grace_s = heartbeat_timeout_s, heartbeat_timeout_s / 2
        self._service = CoordinatorService(clusters, heartbeat_timeout_s, now, grace_s=grace_s, log=log)
        self._state = self._service.state
        self._run_end = RunEnd()
        self._handshakes = 0
        self._open: set[AsyncSocket] = set()
        self._handlers: set[asyncio.Task[None]] = set()
        self._addresses: frozenset[str] = frozenset()
        self._loop = asyncio.new_event_loop()
        self._ended = asyncio.Event()
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._serve(),), name="coordinator", daemon=True
        )
        self._thread.start()
        if office is not None:
            threading.Thread(target=self._accept_loop, args=(office,), name="accept", daemon=True).start()

    @property
    def addresses(self) -> frozenset[str]:
        """The listener addresses of the connected gateways, refreshed several times per second."""
        return self._addresses

    def serve_connection(self, connection: socket.socket) -> None:
        """Serve a client on an already established connection. Thread-safe."""
        try:
            self._loop.call_soon_threadsafe(self._start_handler, connection, "")
        except RuntimeError:  # the event loop is closed
            connection.close()

    def _accept_loop(self, endpoint: StoreEndpoint) -> None:
        with contextlib.suppress(OSError):  # the endpoint is closed
            while True:
                self.serve_connection(endpoint.accept())

    def _accept(self) -> None:
        try:
            connection, origin = self._listener.accept()
        except BlockingIOError, ConnectionError:
            return
        except OSError:  # out of descriptors, for instance
            self._loop.remove_reader(self._listener)
            self._loop.call_later(_TICK_S, self._resume_accepting)
            return
        self._start_handler(connection, without_mapping(origin[0]))

    def _resume_accepting(self) -> None:
        if not self._ended.is_set():
            self._loop.add_reader(self._listener, self._accept)

    def _start_handler(self, connection: socket.socket, origin: str) -> None:
        """Serve a new connection from the IP address `origin`, which is empty if there is none."""
        if self._ended.is_set():
            connection.close()
            return
        try:
            client = AsyncSocket(self._credentials.wrap(connection, connecting=False))
        except OSError:  # already disconnected
            return
        except FleetError as error:
            self._refusals.warn(origin, error)
            return
        self._open.add(client)
        handler = self._loop.create_task(self._handle_client(client, origin))
        self._handlers.add(handler)
        handler.add_done_callback(self._handlers.discard)

    def stop(self) -> None:
        """Tell all clusters, including any that join later, to save a checkpoint and exit."""
        self._loop.call_soon_threadsafe(self._state.stop)

    def close(self) -> None:
        """Stop the server and close all connections."""
        if self._thread.is_alive():
            self._loop.call_soon_threadsafe(self._ended.set)
            self._thread.join()
            self._loop.close()

    async def _serve(self) -> None:
        if self._endpoint is None:
            self._listener.setblocking(False)
            self._resume_accepting()
        watch = asyncio.create_task(self._watch())
        await self._ended.wait()
        if self._endpoint is None:
            self._loop.remove_reader(self._listener)
            self._listener.close()
        watch.cancel()
        for client in self._open:
            hang_up(client.connection)  # this ends the connection's handler
        await asyncio.gather(watch, *self._handlers, return_exceptions=True)

    async def _watch(self) -> None:
        """Periodically expire pending requests and evict gateways whose heartbeats have stopped."""
        clock = self._loop.time
        checked_at = clock()
        while True:
            await asyncio.sleep(_TICK_S)
            if clock() - checked_at > self._heartbeat_s / 2:
                self._state.reset_heartbeats()
            checked_at = clock()
            self._service.tick()
            self._addresses = self._state.addresses

    async def _handle_client(self, client: AsyncSocket, origin: str) -> None:
        """Authenticate a client and handle its messages until the connection closes."""
        gateway = None
        has_left = False
        try:
            enable_keepalive(client.connection, self._heartbeat_s)
            gateway = await self._admit(client, origin)
            while gateway is not None:
                message = await _receive(client)
                if "leave" in message:
                    has_left = True
                    break
                self._service.receive(gateway, message)
        except (OSError, ValueError, KeyError, TypeError, OverflowError) as error:
            if isinstance(error, AuthenticationError):
                self._refusals.warn(origin or "the object store", error)
        finally:
            if gateway is not None:
                self._service.disconnect(gateway, has_left=has_left)
            self._open.discard(client)
            client.close()

    async def _admit(self, client: AsyncSocket, origin: str) -> Gateway | None:
        """Authenticate and register a gateway. Return None for a rejected client or a status query."""
        if self._handshakes >= _MAX_HANDSHAKES:
            return None
        self._handshakes += 1
        try:
            hello = await asyncio.wait_for(self._authenticate(client), self._handshake_timeout_s)
        except TimeoutError:
            return None
        finally:
            self._handshakes -= 1

        def send(message: Message) -> None:
            client.write(pack(message))

        if not hello:  # an empty greeting is a status query
            send(self._status())
            return None
        connected = self._service.names if self._state.addresses else []
        if "change_to" in hello:
            if hello["change_to"] and hello["change_to"] != connected:
                self._state.broadcast(
                    "", {"retiring": [name for name in connected if name not in hello["change_to"]]}
                )
            send({"clusters": connected})
            return None
        if "finished" in hello or "has_finished" in hello:
            send({"step": self._run_end.answer(hello, self._state.quorum_id)})
            return None
        if "other_than" in hello:
            send(
                {
                    "is_running": await self._has_other_instance(
                        str(hello["cluster"]), str(hello["other_than"])
                    )
                }
            )
            return None
        gateway = Gateway(
            str(hello["cluster"]), int(hello["rail"]), str(hello["life"]), _addresses(hello, origin), send
        )
        if "age_s" in hello:
            gateway.started_at_s = time.monotonic() - float(hello["age_s"])
        if self._service.refuse_if_dismissed(gateway):
            return None
        if await self._is_duplicate(gateway):
            reason = (
                f"cluster {gateway.cluster} has joined this fleet already: another launcher is running it"
            )
            send({"refused": reason})
            return None
        return gateway if self._service.register(gateway, hello) else None

    def _status(self) -> Message:
        status: Message = {"trains": self._state.is_training, "time_s": time.time()}
        started_at_s = min(
            (gateway.started_at_s for gateway in self._state.member_gateways), default=-math.inf
        )
        if math.isfinite(started_at_s):
            status["age_s"] = time.monotonic() - started_at_s
        return status

    async def _authenticate(self, client: AsyncSocket) -> Message:
        """Authenticate the client and return its first message. Raise AuthenticationError if its secret differs."""
        steps = handshake(self._credentials.secret, connecting=False)
        step = next(steps)
        with contextlib.suppress(StopIteration):
            while True:
                if isinstance(step, bytes):
                    client.write(step)
                    step = next(steps)
                else:
                    step = steps.send(await client.read_exactly(step))
        return await _receive(client)

    async def _is_duplicate(self, gateway: Gateway) -> bool:
        """Return whether another launch of the gateway's cluster is still running.

        If one is connected, wait until it either sends a heartbeat (True) or is evicted (False).
        """
        started_s = self._now()
        while (holder := self._state.other_attempt(gateway.cluster, gateway.attempt)) is not None:
            if holder.last_seen_s > started_s:
                return True
            holder.is_loading = False  # the new attempt only waits for the regular time-out
            await asyncio.sleep(_TICK_S)
        return False

    async def _has_other_instance(self, cluster: str, instance: str) -> bool:
        """Return whether an attempt that `instance` did not start is running `cluster`.

        Unlike a registration, this question never shortens the time-out of a gateway that is loading.
        """
        started_s = self._now()
        while (holder := self._state.other_attempt(cluster, instance)) is not None:
            if holder.attempt.startswith(instance):
                return False
            if holder.is_loading or holder.last_seen_s > started_s:
                return True
            await asyncio.sleep(_TICK_S)
        return False

    doors = Alias("addresses")
    take = Alias("serve_connection")


async def _receive(client: AsyncSocket) -> Message:
    return unpack(await client.read_exactly(unpack_size(await client.read_exactly(HEAD.size))))


def _addresses(hello: Message, origin: str) -> str:
    """Return a gateway's addresses, separated by commas. Behind NAT, `origin` is the public one."""
    address = str(hello["door"])
    if not hello.get("discovered") or not origin or is_loopback(origin):
        return address
    return ",".join(dict.fromkeys((address, join_address(origin, split_address(address)[1]))))


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket bound to `host`.

    The socket binds to all interfaces instead in two cases:

    * No local interface has the address, for example behind NAT.
    * A name other than `localhost` resolves to a loopback address. Debian does this for the machine's own hostname.

    Raises:
        FleetError: the host cannot be resolved, or the port is in use.
    """
    try:
        host = host.strip("[]")
        candidates = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except OSError as error:
        raise FleetError(
            f"the coordinator's host {host} cannot be resolved: {error.strerror or error}"
        ) from None
    family, _, _, _, address = candidates[0]
    message = "the coordinator cannot listen on port {port}: {error}"
    if host in (address[0], "localhost") or not ipaddress.ip_address(address[0]).is_loopback:
        try:
            return socket.create_server(address[:2], family=family, backlog=1024)
        except OSError as error:
            if error.errno != errno.EADDRNOTAVAIL:
                raise FleetError(message.format(port=port, error=error.strerror)) from error
    try:
        return bind("" if family == socket.AF_INET6 else "0.0.0.0", port)
    except OSError as error:
        raise FleetError(message.format(port=port, error=error.strerror)) from error
