"""Key derivation from the fleet's secret, and authenticated encryption of stored objects."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

from moe_fragment.coordination.secret import SECRET, SECRET_FILE, AuthenticationError, legacy_secrets

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

_MAGIC = b"moe_frag\0\0\0\2"
"""Starts every object. It is as long as the random nonce that starts an object of the first format."""
_SALT_BYTES = 32
_HEADER_BYTES = len(_MAGIC) + _SALT_BYTES
_NONCE_BYTES = 12
_NONCE = bytes(_NONCE_BYTES)
"""A constant nonce is safe, because a key encrypts only one object."""


def derive_key(secret: str, purpose: str) -> bytes:
    """Derive a 256-bit key from `secret` with HKDF-SHA-256. Keys for different purposes are independent."""
    from cryptography.hazmat.primitives.hashes import SHA256
    from cryptography.hazmat.primitives.kdf.hkdf import HKDF

    return HKDF(SHA256(), 32, salt=b"moe_fragment", info=purpose.encode()).derive(os.fsencode(secret))


class ObjectCipher:
    """Encrypts each object with AES-256-GCM under its own key, which is derived from a random salt. Thread-safe.

    No key thus approaches the usage limits of GCM, however many runs share a secret. An object is bound to its name, so
    it cannot be substituted for another. It must be smaller than 2 GiB.

    Objects of the first format, which has one key per secret and a random nonce, are read but not written.
    """

    def __init__(self, secret: str, purpose: str = "object store") -> None:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM

        self._master_key = derive_key(secret, f"{purpose}: master key")
        self._legacy_ciphers = [AESGCM(derive_key(form, purpose)) for form in legacy_secrets(secret)]

    def encrypt(self, name: str, content: bytes | bytearray | memoryview) -> bytes:
        """Return the header with the salt, the ciphertext and the authentication tag."""
        header = _MAGIC + os.urandom(_SALT_BYTES)
        return header + self._derive_cipher(header).encrypt(_NONCE, content, os.fsencode(name))

    def decrypt(self, name: str, data: bytes | bytearray | memoryview) -> bytes:
        """Return the content of the object `name`. Raise AuthenticationError if it fails authentication."""
        from cryptography.exceptions import InvalidTag

        view = memoryview(data)
        header = bytes(view[:_HEADER_BYTES])
        if header.startswith(_MAGIC):
            ciphers = [self._derive_cipher(header)]
            nonce = _NONCE
            ciphertext = view[_HEADER_BYTES:]
        else:
            ciphers = self._legacy_ciphers
            nonce = header[:_NONCE_BYTES]
            ciphertext = view[_NONCE_BYTES:]
        for cipher in ciphers:
            with contextlib.suppress(InvalidTag, ValueError):  # ValueError: too short to hold a nonce
                return cipher.decrypt(nonce, ciphertext, os.fsencode(name))
        raise AuthenticationError(
            f"{name} was modified, or was written with another secret than this process uses; all clusters "
            f"need the same secret in {SECRET} or {SECRET_FILE}"
        )

    def _derive_cipher(self, header: bytes) -> AESGCM:
        from cryptography.hazmat.primitives.ciphers.aead import AESGCM
        from cryptography.hazmat.primitives.hashes import SHA256
        from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

        return AESGCM(HKDFExpand(SHA256(), 32, info=header).derive(self._master_key))
