"""Mutual TLS: who is admitted, what the errors say, and what an observer of the link sees."""

from __future__ import annotations

import contextlib
import random
import re
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import pytest

from moe_fragment.coordination import SECRET, AuthenticationError, Coordinator, FleetError, query_status
from moe_fragment.coordination.protocol import MessageSocket, hang_up
from moe_fragment.coordination.secret import read_exactly
from moe_fragment.coordination.tls import OFF, Credentials
from moe_fragment.coordination.tls_socket import TLS
from moe_fragment.topology.address import split_address
from tests.coordination.credentials import Authority, secure_pair, tcp_pair
from tests.coordination.gateways import at_once, member
from tests.coordination.proxy import Proxy
from tests.patience import scale_timeout

PAYLOAD = random.Random(0).randbytes(100_000)
DERIVED = Credentials("secret")


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


def proxied_pair(stack, credentials):
    listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
    proxy = stack.enter_context(contextlib.closing(Proxy(listener.getsockname())))
    pair = socket.create_connection(proxy.address), listener.accept()[0]
    return proxy, *map(stack.enter_context, secure_pair(credentials, pair=pair))


@pytest.mark.parametrize("tls", ["", "own CA", OFF])
def test_payload_is_visible_only_with_tls_off(stack, tmp_path, tls):
    credentials = Credentials("secret", Authority().issue(tmp_path) if tls == "own CA" else tls)
    proxy, client, server = proxied_pair(stack, credentials)
    client.sendall(PAYLOAD)
    assert read_exactly(server, len(PAYLOAD)) == PAYLOAD
    assert len(proxy.captured) > len(PAYLOAD)
    visible = [PAYLOAD[at : at + 16] in proxy.captured for at in range(0, len(PAYLOAD), 1000)]
    assert set(visible) == {tls == OFF}


@pytest.mark.parametrize(
    "offset", [0, 3, 5, 5000, 40_000], ids=["type", "length", "first", "middle", "later"]
)
def test_modified_byte_is_reported_at_both_ends(stack, offset):
    proxy, client, server = proxied_pair(stack, DERIVED)
    proxy.flip_at = offset
    client.sendall(PAYLOAD)
    for end in (server, server, client):
        with pytest.raises(ConnectionAbortedError, match="data was modified in transit"):
            read_exactly(end, len(PAYLOAD))


REFUSALS = {
    "another secret": ("other", "derived", "different secret", "different secret"),
    "no secret": ("empty", "derived", "different secret", "different secret"),
    "another CA": ("foreign", "issued", "does not trust the other's TLS certificate", "does not trust"),
    "client from another CA": ("trusting", "issued", "does not trust", "does not trust"),
    "CA against secret": ("derived", "issued", f"only one end sets {TLS}", "does not trust"),
    "same CA, another secret": ("issued, other", "issued", "rejected our secret", "different secret"),
    "expired client": (
        "expired",
        "issued",
        "this host's TLS certificate has expired",
        "peer's TLS .* expired",
    ),
    "expired server": (
        "issued",
        "expired",
        "peer's TLS certificate has expired",
        "this host's TLS .* expired",
    ),
    "plain client": ("plain", "derived", "uses TLS, but this host does not", "does not use TLS 1.3"),
    "plain server": ("derived", "plain", "does not use TLS 1.3", "uses TLS, but this host does not"),
}


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    authority, home = Authority(), tmp_path_factory.mktemp("certificates")
    trusting = Authority("another CA").issue(home / "trusting")
    (home / "trusting/ca.crt").write_bytes(authority.certificate)
    return {
        "derived": DERIVED,
        "other": Credentials("other"),
        "empty": Credentials(""),
        "plain": Credentials("secret", OFF),
        "issued": Credentials("secret", authority.issue(home / "issued")),
        "issued, other": Credentials("other", str(home / "issued")),
        "expired": Credentials("secret", authority.issue(home / "expired", timedelta(days=-1))),
        "foreign": Credentials("secret", Authority("another CA").issue(home / "foreign")),
        "trusting": Credentials("secret", trusting),
    }


@pytest.mark.parametrize("case", REFUSALS)
def test_both_ends_name_the_cause_of_a_refusal(hosts, case):
    client, server, *messages = REFUSALS[case]
    for error, message in zip(secure_pair(hosts[client], hosts[server]), messages, strict=True):
        assert isinstance(error, AuthenticationError), error
        assert re.search(message, str(error))


@pytest.mark.parametrize("offer", ["TLS 1.2", "no certificate"])
def test_client_cannot_weaken_tls(stack, hosts, offer):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    if offer == "TLS 1.2":
        context.maximum_version = ssl.TLSVersion.TLSv1_2
        context.load_cert_chain(*(hosts["issued"].directory / name for name in ("tls.crt", "tls.key")))
    ours, theirs = tcp_pair()
    client = stack.enter_context(context.wrap_socket(ours, do_handshake_on_connect=False))
    with ThreadPoolExecutor(1) as thread:
        server = thread.submit(hosts["issued"].secure, theirs, connecting=False)
        with pytest.raises(ssl.SSLError, match=r"PROTOCOL_VERSION|CERTIFICATE_REQUIRED"):
            client.recv(1)
        assert isinstance(server.exception(), AuthenticationError)


def test_one_thread_sends_while_another_receives(stack):
    ends, data = [*map(stack.enter_context, secure_pair(DERIVED))], PAYLOAD * 100
    with ThreadPoolExecutor(4) as threads:
        sent = [threads.submit(end.sendall, data) for end in ends]
        received = [threads.submit(read_exactly, end, len(data)) for end in ends]
    assert [future.result() for future in (*sent, *received)] == [None, None, data, data]


def test_hang_up_wakes_a_receiver_and_sends_nothing_in_plain(stack):
    proxy, client, _ = proxied_pair(stack, DERIVED)
    with ThreadPoolExecutor(1) as thread:
        receiving = thread.submit(client.recv, 1)
        hang_up(client)
        assert receiving.result() == b""
    with pytest.raises(BrokenPipeError):
        client.sendall(PAYLOAD)
    assert PAYLOAD[:16] not in proxy.captured


def test_broken_pipe_from_openssl_is_a_disconnect(stack, monkeypatch):
    client, _ = map(stack.enter_context, secure_pair(DERIVED))
    error = BrokenPipeError()
    monkeypatch.setattr(client._tls, "read", mock.Mock(side_effect=error))
    monkeypatch.setattr(client._tls, "write", mock.Mock(side_effect=error))
    assert client.recv(1) == b""
    with pytest.raises(BrokenPipeError, match="the peer closed the connection"):
        client.sendall(PAYLOAD)


@pytest.mark.parametrize("operation", ["send", "receive"])
def test_broken_connection_does_not_break_another_in_the_same_thread(stack, operation):
    broken, _ = map(stack.enter_context, secure_pair(DERIVED))
    client, server = map(stack.enter_context, secure_pair(DERIVED))
    hang_up(broken)
    if operation == "send":
        with pytest.raises(BrokenPipeError):
            broken.sendall(PAYLOAD)
    else:
        assert broken.recv(1) == b""
    with pytest.raises(BlockingIOError):
        client.recv(1, socket.MSG_DONTWAIT)
    server.sendall(b"alive")
    assert read_exactly(client, 5) == b"alive"


def test_incomplete_record_does_not_block_a_receive_beyond_its_timeout(stack):
    client, server = map(stack.enter_context, secure_pair(DERIVED))
    with socket.socket(fileno=socket.dup(client.fileno())) as raw:
        raw.sendall(b"\x17\x03\x03\x01\x00half")
        assert MessageSocket(server).receive(0.05) is None


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda path: (path / "tls.key").unlink(), "expected `off`, or a directory .* cannot read .*tls.key"),
        (lambda path: (path / "ca.crt").write_text("none"), "does not hold PEM certificates"),
        (lambda path: (path / "tls.key").write_text(""), "matching, unencrypted key"),
        (lambda path: Authority().issue(path, timedelta(days=-1)), r"tls.crt expired on \d{4}-.*; renew it"),
    ],
)
def test_unusable_files_are_refused_before_connecting(monkeypatch, tmp_path, damage, message):
    monkeypatch.setenv(TLS, Authority().issue(tmp_path))
    damage(tmp_path)
    with pytest.raises(FleetError, match=f"^{TLS}: .*{message}"):
        Coordinator(1)


def test_renewed_certificate_is_used_without_a_restart(stack, tmp_path):
    authority = Authority()
    client = Credentials("", authority.issue(tmp_path / "client", timedelta(days=-1)))
    server = Credentials("", authority.issue(tmp_path / "server"))
    assert isinstance(secure_pair(client, server)[0], AuthenticationError)
    authority.issue(tmp_path / "client")
    first, second = map(stack.enter_context, secure_pair(client, server))
    first.sendall(b"x")
    assert second.recv(1) == b"x"


def test_coordinator_serves_its_fleet_after_refusing_others(stack, monkeypatch, hosts, caplog):
    monkeypatch.setenv(SECRET, "secret")
    monkeypatch.setenv(TLS, hosts["issued"].tls)
    limit_s = scale_timeout(20.0)
    coordinator = stack.enter_context(contextlib.closing(Coordinator(2, heartbeat_timeout_s=limit_s)))
    members = [member(coordinator, name, heartbeat_timeout_s=limit_s) for name in ("ada", "bob")]
    address = split_address(coordinator.address)
    for name in ("expired", "plain", "foreign") * 2:
        with pytest.raises(AuthenticationError):
            hosts[name].secure(socket.create_connection(address, limit_s), connecting=True)
    large = "x" * 5_000_000  # fills the socket buffers in both directions
    quorums = at_once(*(lambda one=one: one.rendezvous(large, limit_s, least=2) for one in members))
    assert not [error for error in quorums if isinstance(error, FleetError)]
    assert [quorum.reports for quorum in quorums] == [{"ada": large, "bob": large}] * 2
    assert query_status(socket.create_connection(address), limit_s, limit_s).trains
    for one in members:
        one.leave()
    assert caplog.text.count("a connection from 127.0.0.1 was refused") == 3
