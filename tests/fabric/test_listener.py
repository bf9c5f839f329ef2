"""Link setup between gateways: fixed ports, either direction, several addresses, and IPv6."""

from __future__ import annotations

import contextlib
import socket
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from moe_fragment.coordination import FleetError
from moe_fragment.coordination.network import bind
from moe_fragment.coordination.secret import read_exactly
from moe_fragment.coordination.tls import Credentials
from moe_fragment.fabric import gateway_address, listener
from moe_fragment.fabric.gateway_address import open_gateway_port
from moe_fragment.fabric.link import Link, LinkError, move
from moe_fragment.fabric.listener import Listener, PeerUnreachableError
from moe_fragment.fabric.wire import Frame
from moe_fragment.launch.processes import free_port
from moe_fragment.topology.address import join_address, split_address
from tests.coordination.proxy import Proxy
from tests.patience import scale_timeout, scale_wait

SLOTS = range(5)


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), bind("::1", 0):
        return True
    return False


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(listener, "_REVERSE_AFTER_S", 0.0)  # both directions race
    with contextlib.ExitStack() as stack:
        yield stack


def gateway(stack, cluster, *, rail=0, secret="secret", host="127.0.0.1"):
    source = bind(host, 0)
    result = Listener(source, Credentials(secret), cluster=cluster, rail=rail, heartbeat_timeout_s=60)
    stack.callback(result.close)
    return result, join_address(*source.getsockname()[:2])


def blocked(stack, how):
    """Return an address that refuses connections, or that never answers."""
    sock = stack.enter_context(socket.socket())
    sock.bind(("127.0.0.1", 0))
    if how == "dropped":
        sock.listen(0)
        stack.enter_context(socket.create_connection(sock.getsockname()))  # fills the backlog
    return join_address(*sock.getsockname())


def connect(stack, gateways, addresses, quorum=1, timeout_s=None):
    """Connect gateways 0 and 1, and return each one's connections by slot, or its error."""

    def run(index):
        peer, limit_s = 1 - index, timeout_s or scale_timeout(20.0)
        try:
            by_slot = gateways[index].connect(quorum, {peer: addresses[peer]}, {peer: SLOTS}, limit_s)[peer]
        except PeerUnreachableError as error:
            return error
        return [stack.enter_context(by_slot[slot]) for slot in SLOTS]

    with ThreadPoolExecutor(2) as threads:
        return [*threads.map(run, range(2))]


def assert_paired(first, second):
    for slot, (one, other) in enumerate(zip(first, second, strict=True)):
        for source, sink in ((one, other), (other, one)):
            source.sendall(bytes([slot]))
            assert read_exactly(sink, 1) == bytes([slot])


@pytest.mark.parametrize("hidden", [None, 0, 1])
@pytest.mark.parametrize("how", ["refused", "dropped"])
def test_link_works_if_either_end_is_reachable(stack, hidden, how):
    gateways, addresses = zip(*(gateway(stack, cluster) for cluster in range(2)), strict=True)
    addresses = [blocked(stack, how) if at == hidden else address for at, address in enumerate(addresses)]
    for quorum in range(1, 4):
        assert_paired(*connect(stack, gateways, addresses, quorum))


def test_error_names_the_cause_if_neither_end_is_reachable(stack):
    gateways = [gateway(stack, cluster)[0] for cluster in range(2)]
    addresses = [blocked(stack, "refused") for _ in range(2)]
    first, second = connect(stack, gateways, addresses, timeout_s=scale_wait(0.3))
    assert (first.peers, second.peers) == ([1], [0])
    assert str(second) == f"the gateway at {addresses[0]} cannot be reached: Connection refused"


def test_gateway_with_another_secret_is_refused(stack):
    gateways, addresses = zip(gateway(stack, 0), gateway(stack, 1, secret="other"), strict=True)
    for error in connect(stack, gateways, addresses, timeout_s=scale_wait(0.5)):
        assert "the peer has a different secret" in str(error)


def test_private_address_that_leads_to_another_gateway_is_not_used(stack):
    """Containers at different sites often have the same private address and port."""
    (first, public), (second, private) = gateway(stack, 0), gateway(stack, 1)
    other_rail = gateway(stack, 0, rail=1)[1]
    addresses = [
        f"{private},{other_rail},{blocked(stack, 'dropped')},{public},{public}",
        blocked(stack, "refused"),
    ]
    assert_paired(*connect(stack, (first, second), addresses))


def test_absent_peer_ends_the_wait(stack):
    first, _ = gateway(stack, 1)
    first.mark_absent(0, "it has left", 1)
    with pytest.raises(PeerUnreachableError, match="it has left") as raised:
        first.connect(1, {0: blocked(stack, "dropped")}, {0: SLOTS}, 3600)
    assert raised.value.peers == []


@pytest.mark.skipif(not has_ipv6(), reason="this host has no IPv6 loopback address")
def test_ipv6(stack):
    gateways, addresses = zip(*(gateway(stack, cluster, host="::1") for cluster in range(2)), strict=True)
    assert_paired(*connect(stack, gateways, addresses))
    source, advertised = open_gateway_port("::1", "[::1]:1", 0)
    assert advertised == f"[::1]:{stack.enter_context(source).getsockname()[1]}"


def test_link_over_tls_stripes_messages_and_reports_a_modified_byte(stack):
    (first, address), (second, _) = gateway(stack, 0), gateway(stack, 1)
    proxy = stack.enter_context(contextlib.closing(Proxy(split_address(address))))
    ends = connect(stack, (first, second), [join_address(*proxy.address), blocked(stack, "refused")])
    receiver, sender = (Link(end[0], name, extra=end[1:]) for end, name in zip(ends, "ba", strict=True))
    bodies = [torch.randint(256, (size,), dtype=torch.uint8) for size in (0, 1, 3, 1 << 14, 5_000_001, 7)]
    for body in bodies:
        sender.put(Frame(0, 0, 0, body.numel()), body)
    for body in bodies:
        assert torch.equal(move([sender], [receiver], scale_timeout(20.0))[receiver][1], body)
    assert bodies[4][:32].numpy().tobytes() not in proxy.captured
    proxy.flip_at = 200
    sender.put(Frame(0, 0, 0, 1 << 14), bodies[3])
    with pytest.raises(LinkError, match="the link to cluster b failed: data was modified in transit"):
        move([sender], [receiver], scale_timeout(20.0))


def test_reason_for_closing_reaches_a_peer_that_is_sending(stack):
    gateways, addresses = zip(*(gateway(stack, cluster) for cluster in range(2)), strict=True)
    leaving, sending = (Link(end[0], "peer") for end in connect(stack, gateways, addresses))
    leaving.close("out of memory", lost=True)
    sending.put(Frame(0, 0, 0, 1 << 25), torch.zeros(1 << 25, dtype=torch.uint8))
    with pytest.raises(LinkError, match=r"^out of memory$"):
        move([sending], [], scale_timeout(20.0))


def test_each_rail_has_a_fixed_port_and_advertises_the_mapped_one(stack, monkeypatch):
    port = free_port()
    source, advertised = open_gateway_port("127.0.0.1", "localhost:1", 3, port - 3, "localhost:40000")
    assert (stack.enter_context(source).getsockname(), advertised) == (("127.0.0.1", port), "localhost:40003")
    monkeypatch.setattr(gateway_address, "_RELEASE_S", 0.0)
    with pytest.raises(FleetError, match=f"cannot listen on port {port}: Address already in use"):
        open_gateway_port("127.0.0.1", "localhost:1", 0, port)
    with pytest.raises(FleetError, match="rail 1 would need a port above 65535"):
        open_gateway_port("127.0.0.1", "localhost:1", 1, 65535)


def test_taken_default_port_is_replaced_with_a_warning(stack, monkeypatch, caplog):
    port = free_port()
    monkeypatch.setattr(gateway_address, "GATEWAY_PORT", port)
    monkeypatch.setattr(gateway_address, "is_loopback", lambda _: False)  # as if it were a public address
    monkeypatch.setattr(gateway_address, "listener_address", lambda *_: ("127.0.0.1", ""))
    sources, ports = zip(*(open_gateway_port("", "localhost:1", 0) for _ in range(2)), strict=True)
    assert [str(stack.enter_context(source).getsockname()[1]) for source in sources] == [*ports]
    assert ports[0] == str(port)
    assert f"port {port} is taken, so this gateway listens on {ports[1]}" in caplog.text
