"""Mutual authentication of connections with the fleet's shared secret.

Each side sends a random challenge and responds with an HMAC-SHA-256 of both challenges, the client first. No other
data is sent or processed until this succeeds. `tls.py` encrypts the connection first.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import secrets
from collections.abc import Generator
from pathlib import Path

from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.tls_socket import TLS_MISMATCH, TLS_REQUIRED, Connection
from moe_fragment.coordination.tls_socket import AuthenticationError as AuthenticationError

SECRET = "MOE_FRAGMENT_SECRET"
"""The environment variable that holds the fleet's shared secret."""
SECRET_FILE = "MOE_FRAGMENT_SECRET_FILE"
"""The environment variable that holds the path of a file containing the shared secret."""

SECRET_ADVICE = f"give every host the same secret in {SECRET} or {SECRET_FILE}"
NO_SECRET = (
    "THE FLEET HAS NO SECRET: anyone who can reach it or its object store can join and see its traffic"
)
SECRET_HINT = (
    f"create one with `(umask 077; openssl rand -hex 32 > fleet.secret)`, and set {SECRET_FILE} on every host"
)
_GREETING = b"moe_fragment fleet 2\n"
_GENERATED = "generated-"
_CHALLENGE_BYTES = 32
_PROOF_BYTES = 32
_TLS_HANDSHAKE = b"\x16\x03"

Handshake = Generator[bytes | int, bytes]
"""A handshake generator. It yields either bytes to send or the number of bytes it needs to receive."""


def fleet_secret() -> str:
    """Read the shared secret from the environment. If none is set, return "": anyone can then join the fleet.

    A secret is the same in a file and in a variable: surrounding whitespace, a byte order mark and the style of line
    endings are ignored.

    Raises:
        FleetError: the secret file is unreadable or empty.
    """
    return _normalize(raw_secret())


def raw_secret() -> str:
    """Return the secret to pass to other processes. A variable is returned unchanged, for `legacy_secrets`.

    Raises:
        FleetError: the secret file is unreadable or empty.
    """
    path = os.environ.get(SECRET_FILE)
    if not path:
        return os.environ.get(SECRET, "")
    try:
        secret, reason = Path(path).read_text(encoding="utf-8-sig").strip(), "it is empty"
    except (OSError, UnicodeError) as error:
        secret, reason = "", getattr(error, "strerror", None) or str(error)
    if "\0" in secret:  # a power failure can leave a zero-filled file, which would be easy to guess
        secret, reason = "", "there are NUL bytes in it"
    if not secret:
        raise FleetConfigError(f"{SECRET_FILE}: cannot read a secret from {path}: {reason}")
    return secret


def legacy_secrets(secret: str) -> list[str]:
    """Return the forms of `secret` that may have encrypted objects of layout version 1, which kept its whitespace."""
    forms = [secret, f"{secret}\n", f"{secret}\r\n"]
    variable = os.environ.get(SECRET, "")
    if variable not in forms and _normalize(variable) == secret:
        forms.append(variable)
    return forms


def _normalize(secret: str) -> str:
    text = secret.removeprefix("\N{BYTE ORDER MARK}").replace("\r\n", "\n").replace("\r", "\n")
    return text.strip() or secret  # a blank secret must not turn encryption off


def generate_secret() -> str:
    """Return a random secret for a single launch."""
    return _GENERATED + secrets.token_hex(32)


def user_secret() -> str:
    """Return the fleet's secret if the user provided it, or else "". Only such a secret can protect lasting data."""
    secret = fleet_secret()
    return "" if secret.startswith(_GENERATED) else secret


def handshake(secret: str, *, connecting: bool) -> Handshake:
    """Run mutual authentication as a generator, as the client if `connecting`. The caller does the socket I/O.

    Each yielded item is either bytes to transmit, or the number of bytes to read and pass to the generator's `send`.
    Raise AuthenticationError if the peer has a different protocol version or secret.
    """
    challenge = os.urandom(_CHALLENGE_BYTES)
    if connecting:
        yield _GREETING + challenge
    greeting = yield len(_GREETING) + _CHALLENGE_BYTES
    if greeting.startswith(_TLS_HANDSHAKE) or TLS_REQUIRED in greeting:
        if not connecting:
            yield _GREETING  # tells the client that this is not TLS
        raise AuthenticationError(f"the peer uses TLS, but this host does not; {TLS_MISMATCH}")
    if not greeting.startswith(_GREETING):
        raise AuthenticationError("the peer does not use this version of the moe_fragment protocol")
    peer_challenge = greeting[len(_GREETING) :]
    if not connecting:
        yield _GREETING + challenge
    key = hashlib.sha256(os.fsencode(secret)).digest()
    challenges = challenge + peer_challenge if connecting else peer_challenge + challenge
    response, expected = (
        hmac.digest(key, side + challenges, "sha256")
        for side in ((b"connects", b"listens") if connecting else (b"listens", b"connects"))
    )
    if connecting:
        yield response
    peer_response = yield _PROOF_BYTES
    if not hmac.compare_digest(peer_response, expected):
        raise AuthenticationError(f"the peer has a different secret; {SECRET_ADVICE}")
    if not connecting:
        yield response


def authenticate(connection: Connection, secret: str, *, connecting: bool) -> None:
    """Run the authentication handshake on a blocking socket. The socket's timeout applies to each step.

    Raises:
        AuthenticationError: the peer uses a different protocol or secret, or disconnects after our response.
        OSError: the connection broke.
    """
    steps = handshake(secret, connecting=connecting)
    num_sent = 0
    step = next(steps)
    while True:
        try:
            if isinstance(step, bytes):
                connection.sendall(step)
                num_sent += 1
                step = next(steps)
            else:
                received = read_exactly(connection, step)
                if not received and connecting and num_sent == 2:
                    raise AuthenticationError(f"the peer rejected our secret; {SECRET_ADVICE}")
                if not received:
                    raise ConnectionError("the peer closed the connection during authentication")
                step = steps.send(received)
        except StopIteration:
            return


def read_exactly(connection: Connection, size: int) -> bytes:
    """Read exactly `size` bytes from a blocking socket. Return empty bytes if the peer closes it first."""
    buffer = bytearray()
    while len(buffer) < size:
        part = connection.recv(size - len(buffer))
        if not part:
            return b""
        buffer += part
    return bytes(buffer)
