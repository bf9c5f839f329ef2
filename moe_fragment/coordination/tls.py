"""Mutual TLS 1.3 for every TCP connection of a fleet, with credentials from the environment.

By default, all processes derive the same Ed25519 key from the fleet's secret, and trust only its self-signed
certificate. With a directory in `MOE_FRAGMENT_TLS`, they present their own certificates and trust the user's CA. Host
names are not checked, because rented machines have no stable ones. Nothing is negotiated, so a peer cannot force plain
TCP. The handshake of `secret.py` follows inside TLS, so that a certificate from a shared CA does not admit to a fleet.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import ssl
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from moe_fragment.coordination.encryption import derive_key
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.protocol import FleetError
from moe_fragment.coordination.secret import SECRET_ADVICE, authenticate, fleet_secret
from moe_fragment.coordination.tls_socket import TLS, Connection, TlsSocket

OFF = "off"
CA_FILE, CERTIFICATE_FILE, KEY_FILE = _FILES = "ca.crt", "tls.crt", "tls.key"
"""The names that Kubernetes and cert-manager use in a TLS Secret."""


@dataclass(frozen=True)
class Credentials:
    """What a process needs to connect to its fleet. Renewed certificate files apply to the next connection."""

    secret: str = field(repr=False)
    tls: str = ""
    """`off`, a directory of certificates, or empty to derive a certificate from the secret."""

    @staticmethod
    def load() -> Credentials:
        """Read the credentials from the environment. Raise FleetError if they are unreadable or have expired."""
        credentials = Credentials(fleet_secret(), os.environ.get(TLS, ""))
        credentials.check()
        return credentials

    @property
    def directory(self) -> Path | None:
        """The directory of the user's certificates, if there is one."""
        return None if self.tls in ("", OFF) else Path(self.tls).expanduser()

    @property
    def admits_anyone(self) -> bool:
        """Whether neither a secret nor a CA keeps strangers from connecting."""
        return not self.secret and self.directory is None

    def check(self) -> datetime | None:
        """Return when the user's certificate expires, if there is one. Raise FleetError if it cannot be used now."""
        if (directory := self.directory) is None:
            return None
        from cryptography import x509

        self._context(connecting=True)
        path = directory / CERTIFICATE_FILE
        try:
            certificate = x509.load_pem_x509_certificate(path.read_bytes())
        except (OSError, ValueError) as error:
            raise FleetConfigError(f"{TLS}: cannot read the certificate {path}: {error}") from None
        begins, ends = certificate.not_valid_before_utc, certificate.not_valid_after_utc
        if ends < datetime.now(UTC):
            raise FleetConfigError(
                f"{TLS}: the certificate {path} expired on {ends:%Y-%m-%d %H:%M} UTC; renew it"
            )
        if begins > datetime.now(UTC):
            raise FleetError(
                f"{TLS}: the certificate {path} is not valid before {begins:%Y-%m-%d %H:%M} UTC; check this "
                "host's clock"
            )
        return ends

    def wrap(self, connection: Connection, *, connecting: bool) -> Connection:
        """Put TLS on a new connection, without any I/O. On failure, the connection is closed.

        Unix sockets are returned unchanged. They stay on this machine, or lead to an object store, whose objects are
        encrypted.
        """
        if self.tls == OFF or isinstance(connection, TlsSocket) or connection.family == socket.AF_UNIX:
            return connection
        untrusted = (
            f"the peer has a different secret, or only one end sets {TLS}; {SECRET_ADVICE}"
            if self.directory is None
            else f"one end does not trust the other's TLS certificate; check {CA_FILE} and {TLS} on both hosts"
        )
        try:
            context = self._context(connecting=connecting)
            return TlsSocket(connection, context, connecting=connecting, untrusted=untrusted)
        except BaseException:
            connection.close()
            raise

    def secure(self, connection: Connection, *, connecting: bool) -> Connection:
        """Encrypt and authenticate a new blocking connection. On failure, the connection is closed.

        Raises:
            AuthenticationError: the peer does not belong to this fleet.
            OSError: the connection broke.
        """
        connection = self.wrap(connection, connecting=connecting)
        try:
            authenticate(connection, self.secret, connecting=connecting)
        except BaseException:
            connection.close()
            raise
        return connection

    def _context(self, *, connecting: bool) -> ssl.SSLContext:
        if (directory := self.directory) is None:
            return _derived_context(self.secret, connecting)
        try:
            versions = tuple((directory / name).stat().st_ctime_ns for name in _FILES)
            return _user_context(directory, versions, connecting)
        except (ssl.SSLError, ValueError) as error:
            raise FleetConfigError(
                f"{TLS}: {directory} does not hold PEM certificates with a matching, unencrypted key: {error}"
            ) from None
        except OSError as error:
            raise FleetConfigError(
                f"{TLS}: expected `{OFF}`, or a directory with {CA_FILE}, {CERTIFICATE_FILE} and {KEY_FILE}; "
                f"cannot read {error.filename or directory}: {error.strerror}"
            ) from None


def _new_context(connecting: bool) -> ssl.SSLContext:
    """Return a context that requires TLS 1.3 and a certificate from the peer, and trusts no CA yet."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if connecting else ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    if not connecting:
        context.num_tickets = 0  # a resumed session would skip the check of the certificate
    return context


@functools.lru_cache(maxsize=4)
def _user_context(directory: Path, _versions: tuple[int, ...], connecting: bool) -> ssl.SSLContext:
    context = _new_context(connecting)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # `ca.crt` may be an intermediate CA
    context.load_verify_locations(directory / CA_FILE)
    # Without a password, OpenSSL would prompt on the terminal for an encrypted key.
    context.load_cert_chain(directory / CERTIFICATE_FILE, directory / KEY_FILE, password=b"")
    return context


@functools.lru_cache(maxsize=4)
def _derived_context(secret: str, connecting: bool) -> ssl.SSLContext:
    certificate, key = _derive_certificate(secret)
    context = _new_context(connecting)
    context.load_verify_locations(cadata=certificate.decode())
    with _pipe(certificate) as certificate_path, _pipe(key) as key_path:
        context.load_cert_chain(certificate_path, key_path)
    return context


def _derive_certificate(secret: str) -> tuple[bytes, bytes]:
    """Return a self-signed certificate and its key in PEM format. They depend only on `secret`, and never expire."""
    from cryptography import x509
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
    from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

    key = Ed25519PrivateKey.from_private_bytes(derive_key(secret, "TLS key"))
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, "moe_fragment")])
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(datetime(1970, 1, 1, tzinfo=UTC))
        .not_valid_after(datetime(9999, 12, 31, 23, 59, 59, tzinfo=UTC))  # RFC 5280: no expiration
        .sign(key, None)
    )
    return (
        certificate.public_bytes(Encoding.PEM),
        key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()),
    )


@contextlib.contextmanager
def _pipe(content: bytes) -> Iterator[str]:
    """Yield a path from which a short `content` can be read once. `ssl` needs paths, and keys should not touch disk."""
    reader, writer = os.pipe()
    try:
        with open(writer, "wb") as file:
            file.write(content)
        yield f"/proc/self/fd/{reader}"
    finally:
        os.close(reader)
