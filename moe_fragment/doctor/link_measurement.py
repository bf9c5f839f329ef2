"""Rate and delay of the way between two hosts, measured by a `doctor` on each: one listens, the other calls.

Both prove the fleet's secret on every connection before anything else is read. Then they send each other noise for a
few seconds, both ways at once and over as many connections as a run has, and tell each other how much arrived.
The first part is left out, in which TCP is still finding out how much the way carries. Nothing is left listening.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from moe_fragment.coordination import fleet_secret, prove
from moe_fragment.coordination.protocol import Line, Message
from moe_fragment.doctor.machine import split_address

_CALL_S = 5.0
"""Longest wait for the other end to listen."""
_MOST_STREAMS = 64
_PART_S = 3.0
"""Longest wait for a part of the conversation."""
_SEND_S = 3.0
_LEFT_OUT = 0.4
"""Share of that time which is not counted."""
_PINGS, _PING_S = 20, 0.5
"""How many small messages at most, and for how long."""
_PIECE = 1 << 20


@dataclass(frozen=True, kw_only=True)
class LinkTest:
    """What was measured between this host and another."""

    cluster: str
    """Of the other end; empty if it has not said."""
    rtt_s: float
    """Shortest round trip of a small message."""
    there_bytes_per_s: float
    """What arrived at the other end."""
    back_bytes_per_s: float
    """What arrived here."""
    streams: int
    """Connections at the same time."""


def listen(address: str, cluster: str, wait_s: float) -> LinkTest | None:
    """Wait for one call, at this address only.

    Args:
        address: `host:port` of this host.
        cluster: name of the one here, for the other end.
        wait_s: longest wait.

    Returns:
        what was measured; None if nobody of this fleet has called.

    Raises:
        OSError: it is not this host's address, the port is taken, or the connection broke.
    """
    secret, until_s = fleet_secret(), time.monotonic() + wait_s
    host, port = split_address(address)
    family, _, _, _, own = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    with socket.create_server(own[:2], family=family) as listener:

        def welcome() -> socket.socket | None:
            while (left_s := until_s - time.monotonic()) > 0:
                listener.settimeout(left_s)
                try:
                    connection, _ = listener.accept()
                except TimeoutError:
                    break
                try:
                    connection.settimeout(_PART_S)
                    prove(connection, secret, connecting=False)
                except OSError:  # a stranger; the next may be the right one
                    connection.close()
                else:
                    return connection
            return None

        if (connection := welcome()) is None:
            return None
        with _line(connection) as line:
            hello = _hear(line)
            streams = min(_MOST_STREAMS, max(1, int(hello["streams"])))
            line.send({"cluster": cluster})
            while "ping" in _hear(line):
                line.send({})
            until_s = time.monotonic() + 2 * _PART_S
            with contextlib.ExitStack() as stack:
                others = [
                    stack.enter_context(other) for _ in range(streams) if (other := welcome()) is not None
                ]
                back = _exchange(others, lambda: line.send({}))
            line.send({"arrived": back})
            last = _hear(line)
            return LinkTest(
                cluster=str(hello["cluster"]),
                rtt_s=float(last["rtt_s"]),
                there_bytes_per_s=float(last["arrived"]),
                back_bytes_per_s=back,
                streams=streams,
            )


def call(address: str, cluster: str, streams: int) -> LinkTest:
    """Call a `doctor` that listens, or is about to.

    Args:
        address: its `host:port`.
        cluster: name of the one here, for the other end.
        streams: connections at the same time.

    Raises:
        StrangerError: what answers there is something else, or has another secret.
        OSError: nobody answers, or the connection broke.
    """
    secret, there = fleet_secret(), split_address(address)
    streams = min(_MOST_STREAMS, streams)

    def dial() -> socket.socket:
        connection = socket.create_connection(there, timeout=_PART_S)
        try:
            prove(connection, secret, connecting=True)
        except BaseException:
            connection.close()
            raise
        return connection

    with _line(_patiently(dial)) as line:
        line.send({"cluster": cluster, "streams": streams})
        theirs = str(_hear(line)["cluster"])
        trips: list[float] = []
        while len(trips) < _PINGS and sum(trips) < _PING_S:
            asked_at_s = time.perf_counter()
            line.send({"ping": True})
            _hear(line)
            trips.append(time.perf_counter() - asked_at_s)
        line.send({})
        with contextlib.ExitStack() as stack:
            others = [stack.enter_context(dial()) for _ in range(streams)]
            back = _exchange(others, lambda: _hear(line))
        arrived = float(_hear(line)["arrived"])
        line.send({"arrived": back, "rtt_s": min(trips)})
        return LinkTest(
            cluster=theirs,
            rtt_s=min(trips),
            there_bytes_per_s=arrived,
            back_bytes_per_s=back,
            streams=streams,
        )


def _patiently(dial: Callable[[], socket.socket]) -> socket.socket:
    """A connection as soon as somebody listens."""
    until_s = time.monotonic() + _CALL_S
    while True:
        try:
            return dial()
        except ConnectionRefusedError:
            if time.monotonic() > until_s:
                raise
            time.sleep(0.1)


@contextlib.contextmanager
def _line(connection: socket.socket) -> Iterator[Line]:
    line = Line(connection)
    try:
        yield line
    finally:
        line.close()


def _hear(line: Line) -> Message:
    message = line.receive(_SEND_S + _PART_S)
    if message is None:
        raise TimeoutError("the other end has stopped answering")
    return message


def _exchange(connections: Sequence[socket.socket], ready: Callable[[], Any]) -> float:
    """Send and receive on all of them at once, as soon as the other end is ready too; bytes per second that arrive."""
    ready()
    begun_s = time.monotonic()
    counted_from_s, until_s = begun_s + _LEFT_OUT * _SEND_S, begun_s + _SEND_S
    arrived = [0] * len(connections)

    def send(connection: socket.socket) -> None:
        piece = bytes(_PIECE)
        with contextlib.suppress(OSError):  # the other end was through first
            while time.monotonic() < until_s:
                connection.send(piece)

    def receive(at: int) -> None:
        piece = bytearray(_PIECE)
        with contextlib.suppress(OSError):
            while time.monotonic() < until_s and (size := connections[at].recv_into(piece)):
                if counted_from_s < time.monotonic() < until_s:
                    arrived[at] += size

    for connection in connections:
        connection.settimeout(_SEND_S)
    threads = [
        *(threading.Thread(target=send, args=(connection,), daemon=True) for connection in connections),
        *(threading.Thread(target=receive, args=(at,), daemon=True) for at in range(len(connections))),
    ]
    for thread in threads:
        thread.start()
    time.sleep(max(0.0, until_s - time.monotonic()))
    for connection in connections:
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # wakes whoever waits on it
    for thread in threads:
        thread.join()
    return sum(arrived) / (until_s - counted_from_s)
