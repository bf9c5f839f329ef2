"""Tests for the object-store implementations, streams over them, outages and leader election."""

from __future__ import annotations

import hashlib
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import fsspec
import numpy as np
import pytest
from fsspec.asyn import AsyncFileSystem

from moe_fragment.coordination import (
    FleetError,
    LeaderElection,
    Member,
    check_store,
    is_fleet_training_in_store,
)
from moe_fragment.coordination.object_store import StoreClient, StoreEndpoint, StoreError, open_store
from moe_fragment.coordination.object_store import stream as streams
from moe_fragment.coordination.secret import SECRET, AuthenticationError, read_exactly
from moe_fragment.schema import ConfigError
from tests.coordination.gateways import at_once
from tests.fleet.commands import until
from tests.patience import scale_timeout, scale_wait
from tests.s3 import BUCKET, S3, s3


class Remote(AsyncFileSystem):
    """An in-memory fsspec file system with atomic create-if-absent, like those for GCS and Azure."""

    protocol = "remote"
    objects: ClassVar[dict[str, bytes]] = {}
    lock = threading.Lock()

    async def _pipe_file(self, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        with self.lock:
            if mode == "create" and self._strip_protocol(path) in self.objects:
                raise FileExistsError(path)
            self.objects[self._strip_protocol(path)] = value

    async def _cat_file(self, path: str, start: Any = None, end: Any = None, **_: Any) -> bytes:
        try:
            return self.objects[self._strip_protocol(path)]
        except KeyError:
            raise FileNotFoundError(path) from None

    async def _rm_file(self, path: str, **_: Any) -> None:
        self.objects.pop(self._strip_protocol(path), None)

    async def _info(self, path: str, **_: Any) -> dict[str, Any]:
        path = self._strip_protocol(path)
        if path in self.objects:
            return {"name": path, "size": len(self.objects[path]), "type": "file"}
        if any(name.startswith(f"{path}/") for name in self.objects):
            return {"name": path, "size": 0, "type": "directory"}
        raise FileNotFoundError(path)

    async def _ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        path = self._strip_protocol(path)
        names = {
            f"{path}/{name.removeprefix(f'{path}/').partition('/')[0]}"
            for name in self.objects
            if name.startswith(f"{path}/")
        }
        if not names:
            raise FileNotFoundError(path)
        return [await self._info(name) for name in sorted(names)] if detail else sorted(names)


@pytest.fixture(scope="module")
def server() -> Iterator[S3]:
    with pytest.MonkeyPatch.context() as patch, s3(patch.setenv) as running:
        yield running


@pytest.fixture(params=["directory", "bucket", "fsspec"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Return an unused address in each type of store."""
    if request.param == "directory":
        return str(tmp_path / "shared")
    if request.param == "bucket":
        request.getfixturevalue("server")
        return f"s3://{BUCKET}/{tmp_path.name}"
    fsspec.register_implementation("remote", Remote, clobber=True)
    return f"remote://{tmp_path.name}"


def test_store_operations(address: str) -> None:
    store = open_store(address)
    assert (store.names("a"), store.read("a/1")) == ([], None)
    store.write("a/1", b"one")
    store.write("a/1", bytearray(b"other"))
    store.write("a/b/2", b"")
    assert (sorted(store.names("a")), store.read("a/1"), store.read("a/b/2")) == (["1", "b"], b"other", b"")
    store.remove(["a/1", "a/none"])
    assert (store.names("a"), store.read("a/1")) == (["b"], None)
    store.clear("a")
    assert store.names("a") == []
    store.write("c/1", b"")
    store.clear("")
    assert store.names("c") == []


def test_exactly_one_concurrent_create_succeeds(address: str) -> None:
    store = open_store(address)
    with ThreadPoolExecutor(8) as threads:
        created = list(threads.map(lambda number: store.create("lead/1", b"%d" % number), range(8)))
    assert created.count(True) == 1
    assert store.read("lead/1") == b"%d" % created.index(True)


def test_wrongly_signed_or_renamed_objects_are_rejected(tmp_path: Path) -> None:
    ours, theirs = (StoreClient(str(tmp_path), secret) for secret in ("one", "other"))
    ours.write("a/1", b"word")
    assert ours.read("a/1") == b"word"
    with pytest.raises(AuthenticationError, match="was written with another secret"):
        theirs.read("a/1")
    (tmp_path / "a" / "1").rename(tmp_path / "a" / "2")
    with pytest.raises(AuthenticationError):
        ours.read("a/2")


def test_store_does_not_hold_the_bytes_of_a_tensor(tmp_path: Path) -> None:
    client, weights = StoreClient(str(tmp_path), "secret"), np.arange(1000, dtype=np.float32).tobytes()
    client.write("a/1", weights)
    stored = (tmp_path / "a" / "1").read_bytes()
    assert client.read("a/1") == weights
    assert not any(weights[start : start + 16] in stored for start in range(0, len(weights), 16))


def endpoints(address: str) -> tuple[StoreEndpoint, StoreEndpoint]:
    """Create two endpoints in the same store."""
    one, other = (StoreEndpoint(StoreClient(address, "secret"), 60.0) for _ in range(2))
    return one, other


def digest_of(connection: socket.socket) -> str:
    """Return the SHA-256 of all data received until end-of-file."""
    digest = hashlib.sha256()
    while part := connection.recv(1 << 20):
        digest.update(part)
    return digest.hexdigest()


def test_bytes_arrive_in_order_and_nothing_stays(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both sides send more objects than can be in flight, and end-of-file follows all earlier data."""
    monkeypatch.setattr(streams, "OBJECT_BYTES", 2**18)
    initiator, acceptor = endpoints(address)
    data = bytes(range(256)) * 2**13
    ours = initiator.connect(acceptor.address)
    ours.sendall(b"hello")
    theirs = acceptor.accept()
    assert read_exactly(theirs, 5) == b"hello"

    def send(connection: socket.socket) -> None:
        connection.sendall(data)
        connection.sendall(b"end")

    _, _, received, answer = at_once(
        lambda: send(ours),
        lambda: send(theirs),
        lambda: read_exactly(theirs, len(data) + 3),
        lambda: read_exactly(ours, len(data) + 3),
    )
    assert received == answer == data + b"end"
    ours.sendall(data)
    ours.close()
    assert digest_of(theirs) == hashlib.sha256(data).hexdigest()
    with pytest.raises(BrokenPipeError):
        theirs.sendall(data)
    theirs.close()
    for endpoint in (initiator, acceptor):
        endpoint.close(scale_timeout(10.0))
    store = open_store(address)
    assert [store.names(f"to/{endpoint.address}") for endpoint in (initiator, acceptor)] == [[], []]


def test_an_inbox_in_use_is_never_empty(tmp_path: Path) -> None:
    """This also holds after the leader has cleared the inbox of a process that was disconnected."""
    store = open_store(str(tmp_path))
    initiator, acceptor = (StoreEndpoint(StoreClient(str(tmp_path), "secret"), 0.1) for _ in range(2))
    inbox = f"to/{acceptor.address}"

    def wait_for_placeholder() -> None:
        until(lambda: store.names(inbox) == ["placeholder"], 10.0, lambda: str(store.names(inbox)))

    with initiator.connect(acceptor.address) as ours:
        ours.sendall(b"first")
        with acceptor.accept() as theirs:
            assert read_exactly(theirs, 5) == b"first"
            wait_for_placeholder()
            store.clear(inbox)
            time.sleep(0.2)
            ours.sendall(b"second")
            assert read_exactly(theirs, 6) == b"second"
            wait_for_placeholder()
    for endpoint in (initiator, acceptor):
        endpoint.close(scale_timeout(10.0))
    assert store.names(inbox) == []


@pytest.mark.slow
def test_a_stream_forgets_the_objects_that_it_has_read(tmp_path: Path) -> None:
    initiator, acceptor = endpoints(str(tmp_path))
    with initiator.connect(acceptor.address) as ours:
        ours.sendall(b"hello there")
        with acceptor.accept() as theirs:
            for _ in range(5):
                assert theirs.recv(99) == b"hello there"
                ours.sendall(b"hello there")
            assert theirs.recv(99) == b"hello there"
            (stream,) = acceptor._streams.values()
            assert not stream._listed & {0, 1, 2}
    for endpoint in (initiator, acceptor):
        endpoint.close(scale_timeout(10.0))


def test_streams_survive_a_store_outage(
    server: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The store fails for a while, responds slowly and lists objects late. The timeout clock pauses meanwhile."""
    monkeypatch.setattr(streams, "OBJECT_BYTES", 2**18)
    initiator, acceptor = endpoints(f"s3://{BUCKET}/{tmp_path.name}")
    data = bytes(range(256)) * 2**13
    monkeypatch.setattr(server, "slow_s", 0.05)
    monkeypatch.setattr(server, "late_s", 0.5)
    ours = initiator.connect(acceptor.address)
    ours.sendall(data)
    theirs = acceptor.accept()
    began_s, clock_s = time.monotonic(), acceptor._client.now()
    server.refuses_until_s = began_s + 3.0
    server.refused = 0
    ours.sendall(data)
    ours.close()
    assert digest_of(theirs) == hashlib.sha256(data + data).hexdigest()
    took_s = time.monotonic() - began_s
    assert took_s > 3.0
    assert server.refused
    assert acceptor._client.now() - clock_s < took_s - 2.0
    assert "failed and will be retried" in caplog.text
    theirs.close()
    for endpoint in (initiator, acceptor):
        endpoint.close(scale_timeout(10.0))


def gateway(address: str, name: str, heartbeat_s: float, **options: Any) -> tuple[LeaderElection, Member]:
    """Connect a single-gateway cluster through the object store."""
    election = LeaderElection(address, clusters=2, heartbeat_timeout_s=heartbeat_s)
    arguments: dict[str, Any] = {
        "gone": lambda *_: None,
        "patience_s": scale_timeout(60.0),
        "life": name,
        **options,
    }
    names = ("ada", "bob")
    member = Member(
        election,
        cluster=name,
        names=names,
        rail=0,
        rails=1,
        door=election.endpoint.address,
        heartbeat_timeout_s=heartbeat_s,
        **arguments,
    )
    return election, member


@pytest.mark.slow
def test_new_leader_is_elected_when_the_leader_loses_the_store(tmp_path: Path) -> None:
    """The new leader recovers the membership state and learns that the old leader is lost."""
    address, heartbeat_s = str(tmp_path / "fleet"), scale_wait(1.0)
    absent = threading.Event()
    assert not is_fleet_training_in_store(address, heartbeat_s)
    ada_election, ada = gateway(address, "ada", heartbeat_s)
    bob_election, bob = gateway(address, "bob", heartbeat_s, absent=lambda *_: absent.set())
    assert (ada_election._hosted is not None, bob_election._hosted is not None) == (True, False)
    first = at_once(
        *(lambda client=client: client.rendezvous({}, scale_timeout(30.0), least=2) for client in (ada, bob))
    )
    assert [sorted(quorum.reports) for quorum in first] == [["ada", "bob"]] * 2
    assert is_fleet_training_in_store(address, heartbeat_s)

    class Unreachable:
        def __getattr__(self, name: str) -> Any:
            raise ConnectionError("the store is unreachable")

    ada_election._client._store = Unreachable()  # type: ignore[assignment]
    assert absent.wait(scale_timeout(30.0))
    second = bob.rendezvous({}, scale_timeout(30.0))
    assert (second.number, [*second.reports], [*second.gone]) == (2, ["bob"], ["ada"])
    assert bob_election._hosted is not None
    ada_election._client.close()
    bob.leave()
    bob_election.close()
    assert not is_fleet_training_in_store(address, heartbeat_s)


@pytest.mark.slow
def test_replaced_leader_deletes_no_inbox(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first leader's renewal hangs, so it does not learn that its members have moved to a new leader."""
    address = str(tmp_path)
    heartbeat_s = scale_wait(1.0)
    ada_election, ada = gateway(address, "ada", heartbeat_s)
    bob_election, bob = gateway(address, "bob", heartbeat_s)
    client = bob_election._client
    cleared: list[str] = []
    is_released = threading.Event()
    store = ada_election._client._store
    create = store.create

    def hanging_create(name: str, data: bytes) -> bool:
        is_released.wait()
        return create(name, data)

    monkeypatch.setattr(store, "create", hanging_create)
    monkeypatch.setattr(store, "clear", cleared.append)
    try:
        until(lambda: bob_election._hosted is not None, 30.0, lambda: "no new leader was elected")
        # The new leader deletes each inbox after the grace period, so the old one's has passed too.
        for name in ("exited", "exited-later"):
            client.write(f"to/{name}/message", b"unread")
            until(lambda name=name: name not in client.names("to"), 30.0, lambda: str(client.names("to")))
        assert ada_election._hosted.is_leader
        assert cleared == []
    finally:
        is_released.set()
        for election, member in ((ada_election, ada), (bob_election, bob)):
            member.leave()
            election.close()


def test_leader_that_exits_cleanly_is_replaced_immediately(tmp_path: Path) -> None:
    address = str(tmp_path / "fleet")
    ada_election, ada = gateway(address, "ada", scale_timeout(30.0))
    bob_election, bob = gateway(address, "bob", scale_timeout(30.0))
    began_s = time.monotonic()
    ada.leave()
    ada_election.close()
    assert bob.all_gather("topic", 1, scale_timeout(20.0), among=["bob"], lacks="", setting="") == {"bob": 1}
    assert time.monotonic() - began_s < scale_timeout(15.0)
    assert bob_election._hosted is not None
    bob.leave()
    bob_election.close()


def test_unencrypted_objects_of_an_earlier_release_do_not_block_a_start(tmp_path: Path) -> None:
    (tmp_path / "lead").mkdir()
    (tmp_path / "lead" / "00000001").write_bytes(bytes(32) + b"address")
    election, member = gateway(str(tmp_path), "ada", scale_timeout(30.0))
    assert election.has_leader
    member.leave()
    election.close()


def test_wrong_secret_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET, "one")
    election, member = gateway(str(tmp_path), "ada", 5.0)
    monkeypatch.setenv(SECRET, "other")
    with pytest.raises(FleetError, match="was written with another secret"):
        gateway(str(tmp_path), "bob", 5.0)
    member.leave()
    election.close()


@pytest.mark.parametrize(
    ("address", "text"),
    [
        ("s3://nowhere-at-all/x", "s3://nowhere-at-all: there is no such bucket"),
        ("memory://x", "MemoryFileSystem lacks atomic create-if-absent"),
        ("nonsense://x", "Protocol not known: nonsense"),
        ("/dev/null/x", "/dev/null/x cannot be used: Not a directory"),
    ],
)
def test_preflight_rejects_an_unusable_store(server: S3, address: str, text: str) -> None:
    with pytest.raises(ConfigError, match=f"fabric.object_store: .*{text}"):
        check_store(address)


def test_preflight_rejects_a_store_without_atomic_create(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fsspec.register_implementation("remote", Remote, clobber=True)
    check_store("remote://sound")

    async def careless(self: Remote, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        self.objects[self._strip_protocol(path)] = value

    monkeypatch.setattr(Remote, "_pipe_file", careless)
    Remote.clear_instance_cache()
    with pytest.raises(ConfigError, match="does not support conditional writes"):
        check_store("remote://careless")


def test_missing_credentials_error_has_a_hint(server: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(StoreError, match="there are no credentials for S3; run `aws configure`"):
        open_store(f"s3://{BUCKET}/x")


@pytest.mark.parametrize(("scheme", "extra"), [("gs", "gcs"), ("abfs", "azure")])
def test_missing_driver_error_names_the_extra(scheme: str, extra: str) -> None:
    with (
        mock.patch("fsspec.core.url_to_fs", side_effect=ImportError("no driver")),
        pytest.raises(StoreError, match=rf"pip install 'moe_fragment\[{extra}\]'"),
    ):
        open_store(f"{scheme}://{BUCKET}/x")
