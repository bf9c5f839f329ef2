"""Stores as they have to be, and connections through them on good days and bad ones."""

from __future__ import annotations

import hashlib
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, ClassVar

import fsspec
import pytest
from fsspec.asyn import AsyncFileSystem

from moe_fragment.coordination import FleetError, Lead, Member, check_store, store_trains
from moe_fragment.coordination.object_store import Depot, Office, StoreError, open_store
from moe_fragment.coordination.object_store import stream as streams
from moe_fragment.coordination.secret import SECRET, StrangerError, read_exactly
from moe_fragment.schema import ConfigError
from tests.coordination.gateways import at_once
from tests.patience import patient
from tests.s3 import BUCKET, S3, s3


class Remote(AsyncFileSystem):
    """A file system of fsspec that creates an object only if there is none, as those of Google and Azure do."""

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
    with pytest.MonkeyPatch.context() as patch, s3(patch.setenv) as found:
        yield found


@pytest.fixture(params=["directory", "bucket", "fsspec"])
def address(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """Of a place in each kind of store that nobody has used."""
    if request.param == "directory":
        return str(tmp_path / "shared")
    if request.param == "bucket":
        request.getfixturevalue("server")
        return f"s3://{BUCKET}/{tmp_path.name}"
    fsspec.register_implementation("remote", Remote, clobber=True)
    return f"remote://{tmp_path.name}"


def test_a_store_keeps_whole_objects_by_name(address: str) -> None:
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


def test_of_several_that_create_an_object_one_does(address: str) -> None:
    store = open_store(address)
    with ThreadPoolExecutor(8) as threads:
        created = list(threads.map(lambda number: store.create("lead/1", b"%d" % number), range(8)))
    assert created.count(True) == 1
    assert store.read("lead/1") == b"%d" % created.index(True)


def test_what_others_write_is_refused_and_what_moves_too(tmp_path: Path) -> None:
    ours, theirs = (Depot(str(tmp_path), secret) for secret in ("one", "other"))
    ours.write("a/1", b"word")
    assert ours.read("a/1") == b"word"
    with pytest.raises(StrangerError, match="was written with another secret"):
        theirs.read("a/1")
    (tmp_path / "a" / "1").rename(tmp_path / "a" / "2")
    with pytest.raises(StrangerError):
        ours.read("a/2")


def offices(address: str) -> tuple[Office, Office]:
    """Of two processes."""
    one, other = (Office(Depot(address, "secret"), 60.0) for _ in range(2))
    return one, other


def digest_of(connection: socket.socket) -> str:
    """Of all that comes until the connection ends."""
    found = hashlib.sha256()
    while part := connection.recv(1 << 20):
        found.update(part)
    return found.hexdigest()


def test_bytes_arrive_in_order_and_nothing_stays(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Both ways at once, in more objects than fly together; an end comes after all that was said before."""
    monkeypatch.setattr(streams, "_OBJECT_BYTES", 2**18)
    caller, called = offices(address)
    data = bytes(range(256)) * 2**13
    ours = caller.call(called.address)
    ours.sendall(b"hello")
    theirs = called.accept()
    assert read_exactly(theirs, 5) == b"hello"

    def say(connection: socket.socket) -> None:
        connection.sendall(data)
        connection.sendall(b"end")

    _, _, heard, answer = at_once(
        lambda: say(ours),
        lambda: say(theirs),
        lambda: read_exactly(theirs, len(data) + 3),
        lambda: read_exactly(ours, len(data) + 3),
    )
    assert heard == answer == data + b"end"
    ours.sendall(data)
    ours.close()
    assert digest_of(theirs) == hashlib.sha256(data).hexdigest()
    with pytest.raises(BrokenPipeError):
        theirs.sendall(data)
    theirs.close()
    for office in (caller, called):
        office.close(patient(10.0))
    store = open_store(address)
    assert [store.names(f"to/{office.address}") for office in (caller, called)] == [[], []]


def test_a_store_on_a_bad_day_costs_time_and_nothing_else(
    server: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """It refuses everything for a while, is slow, and shows objects late, in any order: nobody counts as late then."""
    monkeypatch.setattr(streams, "_OBJECT_BYTES", 2**18)
    caller, called = offices(f"s3://{BUCKET}/{tmp_path.name}")
    data = bytes(range(256)) * 2**13
    monkeypatch.setattr(server, "slow_s", 0.05)
    monkeypatch.setattr(server, "late_s", 0.5)
    ours = caller.call(called.address)
    ours.sendall(data)
    theirs = called.accept()
    began_s, clock_s = time.monotonic(), called._depot.now()
    server.refuses_until_s = began_s + 3.0
    server.refused = 0
    ours.sendall(data)
    ours.close()
    assert digest_of(theirs) == hashlib.sha256(data + data).hexdigest()
    took_s = time.monotonic() - began_s
    assert took_s > 3.0
    assert server.refused
    assert called._depot.now() - clock_s < took_s - 2.0
    assert "does not answer, and is asked again" in caplog.text
    theirs.close()
    for office in (caller, called):
        office.close(patient(10.0))


def gateway(address: str, name: str, heartbeat_s: float, **options: Any) -> tuple[Lead, Member]:
    """A cluster's only one, without anything to train."""
    lead = Lead(address, clusters=2, heartbeat_timeout_s=heartbeat_s)
    arguments: dict[str, Any] = {
        "gone": lambda *_: None,
        "patience_s": patient(60.0),
        "life": name,
        **options,
    }
    names = ("ada", "bob")
    member = Member(
        lead,
        cluster=name,
        names=names,
        rail=0,
        rails=1,
        door=lead.office.address,
        heartbeat_timeout_s=heartbeat_s,
        **arguments,
    )
    return lead, member


def test_clusters_find_each_other_and_go_on_when_the_leader_is_cut_off(tmp_path: Path) -> None:
    """The other one takes the lead, with all that was said before, and hears that the first is gone."""
    address, heartbeat_s = str(tmp_path / "fleet"), patient(1.0)
    absent = threading.Event()
    assert not store_trains(address, heartbeat_s)
    ada_lead, ada = gateway(address, "ada", heartbeat_s)
    bob_lead, bob = gateway(address, "bob", heartbeat_s, absent=lambda *_: absent.set())
    assert (ada_lead._hosted is not None, bob_lead._hosted is not None) == (True, False)
    first = at_once(*(lambda each=each: each.meet({}, patient(30.0), least=2) for each in (ada, bob)))
    assert [sorted(meeting.heard) for meeting in first] == [["ada", "bob"]] * 2
    assert store_trains(address, heartbeat_s)

    class Nowhere:
        def __getattr__(self, name: str) -> Any:
            raise ConnectionError("the line is cut")

    ada_lead._depot._store = Nowhere()  # type: ignore[assignment]
    assert absent.wait(patient(30.0))
    second = bob.meet({}, patient(30.0))
    assert (second.number, [*second.heard], [*second.gone]) == (2, ["bob"], ["ada"])
    assert bob_lead._hosted is not None
    ada_lead._depot.close()
    bob.leave()
    bob_lead.close()
    assert not store_trains(address, heartbeat_s)


def test_a_leader_that_ends_is_followed_at_once(tmp_path: Path) -> None:
    address = str(tmp_path / "fleet")
    ada_lead, ada = gateway(address, "ada", patient(30.0))
    bob_lead, bob = gateway(address, "bob", patient(30.0))
    began_s = time.monotonic()
    ada.leave()
    ada_lead.close()
    assert bob.hear("topic", 1, patient(20.0), among=["bob"], lacks="", setting="") == {"bob": 1}
    assert time.monotonic() - began_s < patient(15.0)
    assert bob_lead._hosted is not None
    bob.leave()
    bob_lead.close()


def test_another_secret_is_refused_in_a_sentence(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SECRET, "one")
    lead, member = gateway(str(tmp_path), "ada", 5.0)
    monkeypatch.setenv(SECRET, "other")
    with pytest.raises(FleetError, match="was written with another secret"):
        gateway(str(tmp_path), "bob", 5.0)
    member.leave()
    lead.close()


@pytest.mark.parametrize(
    ("address", "said"),
    [
        ("s3://nowhere-at-all/x", "s3://nowhere-at-all: there is no such bucket"),
        ("memory://x", "MemoryFileSystem cannot create a file only if there is none"),
        ("nonsense://x", "Protocol not known: nonsense"),
        ("/dev/null/x", "/dev/null/x cannot be used: Not a directory"),
    ],
)
def test_a_store_that_cannot_be_used_is_refused_before_anything_starts(
    server: S3, address: str, said: str
) -> None:
    with pytest.raises(ConfigError, match=f"fabric.through: .*{said}"):
        check_store(address)


def test_a_store_in_which_two_could_lead_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fsspec.register_implementation("remote", Remote, clobber=True)
    check_store("remote://sound")

    async def careless(self: Remote, path: str, value: bytes, mode: str = "overwrite", **_: Any) -> None:
        self.objects[self._strip_protocol(path)] = value

    monkeypatch.setattr(Remote, "_pipe_file", careless)
    Remote.clear_instance_cache()
    with pytest.raises(ConfigError, match="lets two processes create the same object"):
        check_store("remote://careless")


def test_without_credentials_it_says_what_to_do(server: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(StoreError, match="there are no credentials; give them as to Amazon's own tools"):
        open_store(f"s3://{BUCKET}/x")
