"""Connects to a coordinator with retries, and queries its status without joining the fleet."""

from __future__ import annotations

import contextlib
import math
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.lease import lease_clock
from moe_fragment.coordination.protocol import FleetError, MessageSocket
from moe_fragment.coordination.secret import AuthenticationError
from moe_fragment.coordination.tls import Credentials
from moe_fragment.coordination.tls_socket import Connection
from moe_fragment.topology.address import split_address
from moe_fragment.units import format_duration

CONNECT_TIMEOUT_S = 5.0
"""The timeout of a single TCP connection attempt."""
_RETRY_S = 0.25


class Transport(Protocol):
    """The interface through which a process connects to its coordinator, over TCP or an object store."""

    @property
    def address(self) -> str:
        """The coordinator's address, as shown in error messages."""

    @property
    def answer_s(self) -> float:
        """The timeout for the first reply on a new connection."""

    @property
    def detects_exit(self) -> bool:
        """Whether peers see a process's connections close when it exits, even if it crashes."""

    @property
    def failure(self) -> str:
        """Why the transport has failed permanently; empty if it has not."""

    def now(self) -> float:
        """Return a monotonic time in seconds, for measuring timeouts.

        If the transport uses an object store, the clock pauses while the store is down. An outage of the store
        therefore causes no timeouts.
        """

    def connect(self, timeout_s: float) -> Connection:
        """Open a connection to the current coordinator. Raise OSError if there is none."""


class TcpTransport:
    """Connects to a coordinator at `host:port` over TCP."""

    answer_s, detects_exit, failure = CONNECT_TIMEOUT_S, True, ""

    def __init__(self, address: str) -> None:
        self.address, self._credentials = address, Credentials.load()

    def now(self) -> float:
        return time.monotonic()

    def connect(self, timeout_s: float) -> Connection:
        connection = socket.create_connection(split_address(self.address), min(CONNECT_TIMEOUT_S, timeout_s))
        return self._credentials.wrap(connection, connecting=True)


def connect_with_retry[T](
    transport: Transport,
    patience_s: float,
    handshake: Callable[[Connection, float], T],
    cancelled: Callable[[], bool] = lambda: False,
    on_no_listener: Callable[[float], None] = lambda _: None,
) -> T:
    """Retry connecting to the coordinator until it responds, and return the result of `handshake`.

    `handshake` receives the new connection and the remaining seconds. Retries stop early if `cancelled()` is true.
    If the coordinator's host refuses a connection, `on_no_listener` receives the `lease_clock` time of that try.

    Raises:
        FleetError: the coordinator did not respond within `patience_s`, or authentication failed.
    """
    address = transport.address
    deadline = time.monotonic() + patience_s
    reason = ""
    while True:
        if transport.failure:
            raise FleetError(transport.failure)
        left_s = deadline - time.monotonic()
        if left_s <= 0 or cancelled():
            raise FleetError(
                f"no coordinator answers at {address} within {format_duration(patience_s)}{reason}; check that "
                "the coordinator is running and reachable"
            )
        tried_at_s = lease_clock()
        try:
            connection = transport.connect(max(left_s, 0.1))
        except OSError as error:
            if isinstance(error, ConnectionRefusedError):
                on_no_listener(tried_at_s)
            reason = f": {error.strerror or error}"
            time.sleep(min(_RETRY_S, max(0.0, left_s)))
            continue
        try:
            return handshake(connection, max(left_s, 0.1))
        except AuthenticationError as error:
            # An object store has already verified the secret, so there the coordinator has merely exited.
            kind = FleetError if connection.family == socket.AF_UNIX else FleetConfigError
            connection.close()
            raise kind(
                f"authentication failed, or {address} is not the coordinator of this fleet: {error}"
            ) from None
        except OSError as error:
            connection.close()
            reason = f": {error}"
            time.sleep(_RETRY_S)


@dataclass(frozen=True)
class CoordinatorStatus:
    """The coordinator's reply to a status query."""

    trains: bool
    """Whether the fleet is currently training."""
    ahead_s: float | None
    """How far the coordinator's clock is ahead of this host's, or None if it did not report its time."""
    precision_s: float
    """The maximum error of the clock offset `ahead_s`: half the round-trip time."""
    age_s: float = math.inf
    """How long ago the oldest member of the training fleet started; infinite if that is unknown."""


def query_status(connection: Connection, timeout_s: float, answer_s: float) -> CoordinatorStatus:
    """Authenticate on a new connection, query the coordinator's status, and close the connection.

    `timeout_s` limits each step of the authentication, and `answer_s` limits the wait for the reply.

    Raises:
        AuthenticationError: the peer does not belong to this fleet.
        OSError: the peer did not respond.
    """
    connection.settimeout(timeout_s)
    with contextlib.closing(MessageSocket(Credentials.load().secure(connection, connecting=True))) as channel:
        asked_at_s = time.time()
        channel.send({})
        answer = channel.receive(answer_s)
        took_s = time.time() - asked_at_s
    if answer is None:
        raise ConnectionError("the coordinator did not reply to the status query")
    remote_time_s = answer.get("time_s")
    ahead_s = None if remote_time_s is None else remote_time_s - asked_at_s - took_s / 2
    return CoordinatorStatus(bool(answer["trains"]), ahead_s, took_s / 2, answer.get("age_s", math.inf))


def is_fleet_training(way: Transport | str, patience_s: float, started_before: float = math.inf) -> bool:
    """Return whether the coordinator at `way` (a transport or `host:port`) has a running fleet to rejoin.

    A fleet counts only if one of its members has `started_before` that time of this host's `time.time` clock.

    Raises:
        FleetError: the coordinator did not respond within `patience_s`, or authentication failed.
    """
    way = TcpTransport(way) if isinstance(way, str) else way

    def trains(connection: Connection, timeout_s: float) -> bool:
        status = query_status(connection, min(way.answer_s, timeout_s), way.answer_s)
        return status.trains and time.time() - status.age_s < started_before

    return connect_with_retry(way, patience_s, trains)
