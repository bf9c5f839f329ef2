"""Calling a coordinator until it answers; and asking it, without being a cluster, whether a fleet trains."""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, TypeVar

from moe_fragment.coordination.protocol import FleetError, Line
from moe_fragment.coordination.secret import StrangerError, fleet_secret, prove
from moe_fragment.units import format_duration

DIAL_S = 5.0
"""Longest wait for one call to be taken."""
_TRY_AGAIN_S = 0.25
T = TypeVar("T")


class Way(Protocol):
    """How a process reaches the coordinator of its fleet."""

    @property
    def address(self) -> str:
        """For messages to people."""

    @property
    def answer_s(self) -> float:
        """How long an answer may take on a new connection."""

    @property
    def shows_ends(self) -> bool:
        """Whether the connections of a process end with it, however that ends."""

    def now(self) -> float:
        """The time in seconds, which stands still while nobody can be heard."""

    def call(self, timeout_s: float) -> socket.socket:
        """A connection to whoever is the coordinator now.

        Raises:
            OSError: there is none.
        """


class Direct:
    """See `Way`: by TCP.

    Args:
        address: the coordinator's `host:port`.
    """

    answer_s, shows_ends = DIAL_S, True

    def __init__(self, address: str) -> None:
        self.address = address

    def now(self) -> float:
        return time.monotonic()

    def call(self, timeout_s: float) -> socket.socket:
        host, _, port = self.address.rpartition(":")
        return socket.create_connection((host, int(port)), timeout=min(DIAL_S, timeout_s))


def dial(
    way: Way,
    patience_s: float,
    introduce: Callable[[socket.socket, float], T],
    given_up: Callable[[], bool] = lambda: False,
) -> T:
    """Call the coordinator until it answers.

    Args:
        way: to it.
        patience_s: longest wait.
        introduce: holds the first conversation on a new connection, which may take so many seconds.
        given_up: whether nobody wants the answer any more.

    Raises:
        FleetError: nobody answers in time, or who answers is not of this fleet.
    """
    address = way.address
    deadline = time.monotonic() + patience_s
    why = ""
    while True:
        left_s = deadline - time.monotonic()
        if left_s <= 0 or given_up():
            raise FleetError(f"no coordinator answers at {address} within {format_duration(patience_s)}{why}")
        try:
            connection = way.call(max(left_s, 0.1))
        except OSError as error:
            why = f": {error.strerror or error}"
            time.sleep(min(_TRY_AGAIN_S, max(0.0, left_s)))
            continue
        try:
            return introduce(connection, max(left_s, 0.1))
        except StrangerError as error:
            connection.close()
            raise FleetError(f"{address} is not the coordinator of this fleet: {error}") from None
        except OSError as error:
            connection.close()
            why = f": {error}"
            time.sleep(_TRY_AGAIN_S)


@dataclass(frozen=True)
class Answer:
    """What a coordinator says to somebody who is no cluster."""

    trains: bool
    """Whether clusters train there now."""
    ahead_s: float | None
    """How far its clock is ahead of this host's; None if it does not say what time it has."""
    precision_s: float
    """How far `ahead_s` may be off."""


def ask(connection: socket.socket, timeout_s: float, answer_s: float) -> Answer:
    """Ask a coordinator on a new connection, which is closed.

    Args:
        connection: to it.
        timeout_s: longest wait for each part of the proof.
        answer_s: longest wait for the answer.

    Raises:
        StrangerError: what answers there is not of this fleet.
        OSError: it does not answer.
    """
    connection.settimeout(timeout_s)
    prove(connection, fleet_secret(), connecting=True)
    line = Line(connection)
    asked_at_s = time.time()
    line.send({})
    answer = line.receive(answer_s)
    took_s = time.time() - asked_at_s
    if answer is None:
        raise ConnectionError("it does not answer")
    line.close()
    said_s = answer.get("time_s")
    ahead_s = None if said_s is None else said_s - asked_at_s - took_s / 2
    return Answer(bool(answer["trains"]), ahead_s, took_s / 2)


def fleet_trains(way: Way | str, patience_s: float) -> bool:
    """Whether clusters train there now, which another one could come back to.

    Args:
        way: to the coordinator, or its `host:port`.
        patience_s: longest wait for it.

    Raises:
        FleetError: see `dial`.
    """
    fleet_secret()  # one that cannot be read is no reason to call
    way = Direct(way) if isinstance(way, str) else way

    def trains(connection: socket.socket, timeout_s: float) -> bool:
        return ask(connection, min(way.answer_s, timeout_s), way.answer_s).trains

    return dial(way, patience_s, trains)
