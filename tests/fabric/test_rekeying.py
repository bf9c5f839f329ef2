"""Connections carry more than one TLS key may encrypt. The limits are scaled down."""

from __future__ import annotations

import contextlib
import dataclasses
import socket
from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest
import torch

from moe_fragment.coordination import Coordinator, tls_socket
from moe_fragment.coordination.tls import Credentials
from moe_fragment.fabric import FabricConfig, listener, rekeying
from moe_fragment.fabric.link import LinkError, move
from moe_fragment.fabric.membership import MAIN, Membership
from moe_fragment.fabric.wire import FRAME_BYTES, Frame
from tests.coordination.credentials import secure_pair
from tests.coordination.gateways import at_once, member
from tests.fabric.test_listener import blocked
from tests.patience import limits, scale_timeout

NAMES = ("ada", "bob")
REKEY_BYTES = 300_001
LIMIT_S = scale_timeout(30.0)


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(rekeying, "REKEY_BYTES", REKEY_BYTES)
    monkeypatch.setattr(tls_socket, "KEY_LIMIT_BYTES", REKEY_BYTES + 5000)
    monkeypatch.setattr(listener, "_REVERSE_AFTER_S", 0.0)
    with contextlib.ExitStack() as stack:
        yield stack


def connect(stack, streams=1, hidden="bob"):
    """Return both ends of a link. The cluster `hidden` accepts no connections, as behind NAT."""
    coordinator = stack.enter_context(contextlib.closing(Coordinator(2, heartbeat_timeout_s=LIMIT_S)))
    config = FabricConfig(**limits(heartbeat=30, exchange=40, quorum=50, join=60))

    def join(index):
        membership = Membership(
            config,
            coordinator.address,
            names=NAMES,
            index=index,
            rail=0,
            rails=1,
            attempt=NAMES[index],
            address="localhost",
            streams=[streams] * 2,
            side=False,
            copies=False,
            on_lost=lambda *_: None,
        )
        stack.callback(membership.leave)
        quorum = membership.client.rendezvous({}, LIMIT_S, least=2)
        quorum = dataclasses.replace(quorum, doors={**quorum.addresses, hidden: [blocked(stack, "refused")]})
        return stack.enter_context(contextlib.closing(membership.connect(quorum)[MAIN][1 - index]))

    return at_once(lambda: join(0), lambda: join(1))


def message(size_bytes):
    generator = torch.Generator().manual_seed(size_bytes)
    body = torch.randint(256, (size_bytes,), dtype=torch.uint8, generator=generator)
    return Frame(0, 0, 0, size_bytes), body


def send(link, *sizes):
    for size_bytes in sizes:
        link.put(*message(size_bytes))
        move([link], [], LIMIT_S, may_read=False)


def receive(link, *sizes):
    for size_bytes in sizes:
        _, body = move([], [link], LIMIT_S)[link]
        assert torch.equal(body, message(size_bytes)[1])


def exchange(link, *sizes):
    for size_bytes in sizes:
        link.put(*message(size_bytes))
        _, body = move([link], [link], LIMIT_S)[link]
        assert torch.equal(body, message(size_bytes)[1])


def transfer(senders, receivers, *sizes):
    with ThreadPoolExecutor(4) as threads:
        futures = [threads.submit(send, link, *sizes) for link in senders]
        futures += [threads.submit(receive, link, *sizes) for link in receivers]
    for future in futures:
        future.result()


def test_limits_are_within_rfc_8446():
    assert tls_socket.KEY_LIMIT_BYTES <= 2**24.5 * 2**14
    smallest_message_usage = tls_socket._key_usage_bytes(FRAME_BYTES) + tls_socket._key_usage_bytes(1)
    assert rekeying.REKEY_BYTES / (FRAME_BYTES + 1) * smallest_message_usage < tls_socket.KEY_LIMIT_BYTES


@pytest.mark.parametrize(("streams", "hidden"), [(1, "ada"), (1, "bob"), (3, "bob")])
def test_link_outlasts_its_keys(stack, streams, hidden):
    """With one stream, the keys change at the end of a message, inside a header, and several times inside a body."""
    links = connect(stack, streams, hidden)
    sizes = (REKEY_BYTES - FRAME_BYTES, REKEY_BYTES - FRAME_BYTES - 7, 0, 10 * REKEY_BYTES, 1)
    transfer(links, links, *sizes)
    assert all(link.is_open for link in links)
    links[0].close("shutting down")
    with pytest.raises(LinkError, match="shutting down"):
        receive(links[1], 0)


def test_one_thread_sends_and_receives_across_key_changes(stack):
    with ThreadPoolExecutor(2) as threads:
        futures = [threads.submit(exchange, link, *range(50_000, 50_030)) for link in connect(stack)]
    for future in futures:
        future.result()


def test_one_way_traffic_leaks_no_connections(stack):
    ada, bob = connect(stack)
    before = psutil.Process().num_fds()
    transfer([ada], [bob], 20 * REKEY_BYTES)
    assert psutil.Process().num_fds() <= before + 4
    transfer([bob], [ada], 1)


def test_hang_up_wakes_a_receiver_after_a_key_change(stack):
    ada, bob = connect(stack)
    transfer([ada], [bob], REKEY_BYTES)
    with ThreadPoolExecutor(1) as thread:
        receiving = thread.submit(receive, bob, 0)
        bob.hang_up("it was silent")
    assert str(receiving.exception()) == "cluster ada is gone: it was silent"


def test_link_fails_if_no_new_connection_can_be_opened(stack, monkeypatch):
    def refuse(*_):
        raise ConnectionRefusedError("refused")

    ada, bob = connect(stack)
    monkeypatch.setattr(socket, "create_connection", refuse)
    with ThreadPoolExecutor(1) as thread:
        receiving = thread.submit(receive, ada, REKEY_BYTES)
        with pytest.raises(LinkError, match=r"cannot open a connection with new TLS keys \(refused\)"):
            send(bob, REKEY_BYTES)
        ada.hang_up("it has left")
    assert isinstance(receiving.exception(), LinkError)


def test_connection_ends_before_its_key_is_overused(stack):
    client, server = map(stack.enter_context, secure_pair(Credentials("secret")))
    with pytest.raises(ConnectionAbortedError, match="usage limit"):
        client.sendall(bytes(tls_socket.KEY_LIMIT_BYTES))
    assert server.recv(1) == b""


def test_coordinator_client_reconnects_at_the_limit(stack, caplog):
    coordinator = stack.enter_context(contextlib.closing(Coordinator(1)))
    ada = member(coordinator, "ada", names=["ada"])
    stack.callback(ada.leave)
    value = "x" * (REKEY_BYTES // 3)
    for _ in range(5):
        assert ada.rendezvous(value, LIMIT_S).reports == {"ada": value}
    assert "reconnecting" in caplog.text
