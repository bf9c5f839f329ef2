"""Expiring credentials, missing permissions, TLS errors and S3 services that differ from AWS."""

from __future__ import annotations

import ssl
import threading
from collections.abc import Iterator
from http.client import HTTPResponse
from pathlib import Path
from typing import Any

import pytest

from moe_fragment.coordination import FleetError, LeaderElection, check_store, clear_store
from moe_fragment.coordination.object_store import StoreClient
from moe_fragment.remote_storage.bucket import Bucket, OutageError
from moe_fragment.remote_storage.index import ClusterIndex
from moe_fragment.schema import ConfigError
from tests.coordination.test_object_store import gateway
from tests.patience import scale_timeout, scale_wait
from tests.s3 import BUCKET, S3, limit_writes_per_key, s3

pytestmark = pytest.mark.slow


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    with s3(monkeypatch.setenv) as running:
        yield running


@pytest.fixture
def address(server: S3, tmp_path: Path) -> str:
    return f"s3://{BUCKET}/{tmp_path.name}"


def operation(request: dict[str, Any]) -> str:
    """Return the permission that a request needs."""
    if "list-type" in request["QUERY_STRING"]:
        return "list"
    return {"GET": "read", "PUT": "write", "DELETE": "delete", "POST": "delete"}[request["REQUEST_METHOD"]]


def test_renewed_credentials_are_reloaded(
    server: S3, address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first reload finds a half-written file."""
    text = "[default]\naws_access_key_id={}\naws_secret_access_key=nothing\naws_session_token=none\n"
    file = tmp_path / "credentials"
    file.write_text(text.format("old"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file))
    monkeypatch.setattr("moe_fragment.coordination.object_store.s3._RELOAD_S", 0.0)
    client = StoreClient(address, "secret", scale_timeout(30))
    client.write("a/1", b"one")

    def expire(request: dict[str, Any]) -> str | None:
        if "Credential=new/" in request["HTTP_AUTHORIZATION"]:
            return None
        file.write_text(text.format("new") if server.refused else "[defa")
        return "ExpiredToken"

    server.error_for = expire
    assert (client.read("a/1"), client.read("a/2")) == (b"one", None)
    assert server.refused == 2


@pytest.mark.parametrize(
    ("code", "refused", "reason"),
    [
        ("ExpiredToken", ("list", "read", "write", "delete"), "have expired"),
        ("AccessDenied", ("delete",), "is denied"),
    ],
)
def test_lasting_refusal_fails_leader_and_follower(
    server: S3, address: str, code: str, refused: tuple[str, ...], reason: str
) -> None:
    aborted = {name: threading.Event() for name in ("ada", "bob")}
    gateways = {
        name: gateway(
            address,
            name,
            scale_wait(5.0),
            gone=lambda lost, _, name=name: lost == name and aborted[name].set(),
        )
        for name in aborted
    }
    for election, _ in gateways.values():
        election._client._refusal_timeout_s = scale_wait(3.0)
    server.error_for = lambda request: code if operation(request) in refused else None
    for name, (election, member) in gateways.items():
        assert aborted[name].wait(scale_timeout(60))
        with pytest.raises(FleetError, match=f"{reason}; restore access"):
            member.rendezvous({}, scale_timeout(60))
        assert not member.is_evicted, "the watchdog would end the rank before it saves"
        member.leave()
        election.close()


@pytest.mark.parametrize("missing", ["read", "write", "delete"])
def test_missing_permission_is_refused_at_startup(server: S3, address: str, missing: str) -> None:
    server.error_for = lambda request: "AccessDenied" if operation(request) == missing else None
    message = f"cannot {missing} objects: s3://{BUCKET}: access is denied"
    with pytest.raises(ConfigError, match=message):
        check_store(address)
    with pytest.raises(FleetError, match=message):
        LeaderElection(address, clusters=2, heartbeat_timeout_s=60.0)
    assert server.refused == 2


def test_refused_cleanup_only_warns(server: S3, address: str, caplog: pytest.LogCaptureFixture) -> None:
    StoreClient(address, "secret").write("a/1", b"one")
    server.error_for = lambda request: "AccessDenied" if operation(request) == "delete" else None
    clear_store(address)
    assert f"access is denied); delete {address} yourself" in caplog.text


def test_tls_error_during_a_download_is_retried(
    server: S3, address: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The error is raised below urllib3, after the response's headers have arrived."""
    client, read = StoreClient(address, "secret"), HTTPResponse.read
    client.write("a/1", bytes(1000))

    def fail_once(response: HTTPResponse, *_: Any) -> bytes:
        monkeypatch.setattr(HTTPResponse, "read", read)
        read(response, 500)
        raise ssl.SSLError("decryption failed or bad record mac")

    monkeypatch.setattr(HTTPResponse, "read", fail_once)
    assert client.read("a/1") == bytes(1000)
    assert server.requests["GET"] == 2
    assert "bad record mac" in caplog.text


def test_checksums_are_sent_only_on_request(
    server: S3, address: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The server answers checksums as Google Cloud Storage does (boto3 issue 4400)."""
    server.error_for = lambda request: (
        "SignatureDoesNotMatch" if any("CHECKSUM" in key for key in request) else None
    )
    check_store(address)
    client = StoreClient(address, "secret")
    client.write("a/1", b"one")
    clear_store(address)
    assert (client.names("a"), server.refused) == ([], 0)
    monkeypatch.setenv("AWS_REQUEST_CHECKSUM_CALCULATION", "when_supported")
    with pytest.raises(ConfigError, match="cannot write objects"):
        check_store(address)


def test_repeated_writes_survive_a_rate_limit_per_key(server: S3, address: str) -> None:
    """The uploader repeats no single request, and rewrites both copies of its index."""
    server.error_for = limit_writes_per_key()
    bucket = Bucket(address, patience_s=0.0)
    for updated_at in (1.0, 2.0):
        index = ClusterIndex(run=bucket.run, cluster="ada", attempt=1, updated_at=updated_at)
        bucket.write_index(index)
        assert bucket.read_index("ada") == index
    assert server.refused >= 2


def test_lasting_rate_limit_is_an_outage(server: S3, address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("moe_fragment.coordination.object_store.s3._THROTTLED_WAITS_S", (0.0, 0.0))
    server.error_for = lambda _: "TooManyRequests" if server.refused < 8 else None
    with pytest.raises(OutageError, match="TooManyRequests"):
        Bucket(address, patience_s=0.0).write("a/1", b"one")
    client = StoreClient(address, "secret")
    client.write("a/1", b"other")
    assert client.read("a/1") == b"other"
