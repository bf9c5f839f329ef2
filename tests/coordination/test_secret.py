"""How the secret is read, and which keys are derived from it."""

from __future__ import annotations

import contextlib
import hmac

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from moe_fragment.coordination import SECRET, SECRET_FILE, Coordinator, fleet_secret
from moe_fragment.coordination.encryption import ObjectCipher
from moe_fragment.coordination.secret import user_secret
from tests.coordination.gateways import at_once, member
from tests.patience import scale_timeout


@pytest.mark.parametrize(
    ("text", "expected"),
    [("abc\n", "abc"), ("\ufeffabc\r\n", "abc"), (" a c\t\n\n", "a c"), ("ab\r\nc\r\n", "ab\nc")],
)
def test_clusters_meet_with_the_secret_in_a_file_and_in_a_variable(tmp_path, monkeypatch, text, expected):
    path = tmp_path / "secret"
    path.write_bytes(text.encode())
    monkeypatch.setenv(SECRET_FILE, str(path))
    with contextlib.ExitStack() as stack:
        coordinator = stack.enter_context(contextlib.closing(Coordinator(2)))
        ada = member(coordinator, "ada")
        stack.callback(ada.leave)
        monkeypatch.delenv(SECRET_FILE)
        monkeypatch.setenv(SECRET, text)
        bob = member(coordinator, "bob")
        stack.callback(bob.leave)
        limit_s = scale_timeout(20.0)
        quorums = at_once(lambda: ada.rendezvous(1, limit_s), lambda: bob.rendezvous(2, limit_s))
    assert [quorum.reports for quorum in quorums] == [{"ada": 1, "bob": 2}] * 2
    assert fleet_secret() == expected


def test_blank_secret_does_not_turn_encryption_off(monkeypatch):
    monkeypatch.delenv(SECRET_FILE, raising=False)
    monkeypatch.setenv(SECRET, "\n")
    assert user_secret() == "\n"


def test_every_object_has_its_own_key():
    """The keys are derived here as in RFC 5869, which also pins the stored format."""
    extracted = hmac.digest(b"moe_fragment", b"secret", "sha256")
    master_key = hmac.digest(extracted, b"remote storage: master key\1", "sha256")
    cipher = ObjectCipher("secret", "remote storage")
    keys = set()
    for _ in range(100):
        stored = cipher.encrypt("name", b"content")
        assert stored.startswith(b"moe_frag\0\0\0\2")
        assert len(stored) == 44 + len(b"content") + 16  # header, ciphertext and tag
        key = hmac.digest(master_key, stored[:44] + b"\1", "sha256")
        assert AESGCM(key).decrypt(bytes(12), stored[44:], b"name") == b"content"
        keys.add(key)
    assert len(keys) == 100
