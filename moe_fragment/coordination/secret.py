"""The secret that the clusters of a fleet share, and how both ends of a connection prove that they know it.

Each end sends a random challenge and answers the other's with a keyed hash of both (HMAC-SHA-256), the one that
connects first. Nothing else is read or said before: who does not know the secret learns nothing, and can make nobody do
anything. What follows is not encrypted. A link that strangers can read or change belongs inside a VPN.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import socket
from collections.abc import Generator
from pathlib import Path

from moe_fragment.coordination.protocol import FleetError

SECRET = "MOE_FRAGMENT_SECRET"
"""Environment variable with the secret of the fleet."""
SECRET_FILE = "MOE_FRAGMENT_SECRET_FILE"
"""Environment variable with the path of a file that has it."""

_GREETING = b"moe_fragment fleet 1\n"
_CHALLENGE_BYTES = 32
_PROOF_BYTES = 32

Proof = Generator[bytes | int, bytes, None]
"""Gives bytes to send, and numbers of bytes that it wants to be sent."""


class StrangerError(ConnectionError):
    """The other end is not of this fleet."""


def fleet_secret() -> str:
    """What the environment says; empty where it says nothing: such a fleet takes in whoever knows the address.

    Raises:
        FleetError: the file cannot be read, or is empty.
    """
    path = os.environ.get(SECRET_FILE)
    if not path:
        return os.environ.get(SECRET, "")
    try:
        secret, why = Path(path).read_text(encoding="utf-8-sig").strip(), "it is empty"
    except (OSError, UnicodeError) as error:
        secret, why = "", getattr(error, "strerror", None) or str(error)
    if "\0" in secret:  # a power cut leaves as many as the file had letters, which anybody could guess
        secret, why = "", "there are NUL bytes in it"
    if not secret:
        raise FleetError(f"{SECRET_FILE}: {path} gives no secret: {why}")
    return secret


def proof(secret: str, *, connecting: bool) -> Proof:
    """The conversation that proves the secret both ways.

    Args:
        secret: of the fleet.
        connecting: whether this end has made the connection.

    Raises:
        StrangerError: the other end is something else, or has another secret.
    """
    own = os.urandom(_CHALLENGE_BYTES)
    if connecting:
        yield _GREETING + own
    greeting = yield len(_GREETING) + _CHALLENGE_BYTES
    if not greeting.startswith(_GREETING):
        raise StrangerError("what answers there is no fleet of this version of moe_fragment")
    theirs = greeting[len(_GREETING) :]
    if not connecting:
        yield _GREETING + own
    key = hashlib.sha256(secret.encode()).digest()
    challenges = own + theirs if connecting else theirs + own
    mine, expected = (
        hmac.digest(key, side + challenges, "sha256")
        for side in ((b"connects", b"listens") if connecting else (b"listens", b"connects"))
    )
    if connecting:
        yield mine
    answer = yield _PROOF_BYTES
    if not hmac.compare_digest(answer, expected):
        raise StrangerError(f"the other end has another secret ({SECRET} or {SECRET_FILE})")
    if not connecting:
        yield mine


def prove(connection: socket.socket, secret: str, *, connecting: bool) -> None:
    """Hold that conversation on a blocking socket, whose time-out limits each part of it.

    Raises:
        StrangerError: see `proof`; also when the other end hangs up on hearing our answer.
        OSError: the connection broke.
    """
    conversation = proof(secret, connecting=connecting)
    said = 0
    step = next(conversation)
    while True:
        try:
            if isinstance(step, bytes):
                connection.sendall(step)
                said += 1
                step = next(conversation)
            else:
                heard = read_exactly(connection, step)
                if not heard and connecting and said == 2:
                    raise StrangerError(f"it refused this end's secret ({SECRET} or {SECRET_FILE})")
                if not heard:
                    raise ConnectionError("it closed the connection")
                step = conversation.send(heard)
        except StopIteration:
            return


def read_exactly(connection: socket.socket, size: int) -> bytes:
    """So many bytes from a blocking socket; empty if the other end closes before."""
    found = bytearray()
    while len(found) < size:
        part = connection.recv(size - len(found))
        if not part:
            return b""
        found += part
    return bytes(found)
