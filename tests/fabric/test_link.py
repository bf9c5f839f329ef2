"""Tests for links over one or several TCP connections."""

from __future__ import annotations

import socket
import threading
from typing import Any

import pytest
import torch

from moe_fragment.fabric.link import Link, LinkError, move
from moe_fragment.fabric.wire import Frame
from moe_fragment.planning.cost_model.tcp_streams import MAX_STREAMS, streams_between
from moe_fragment.topology import Topology
from tests.patience import scale_timeout

PART = 1 << 18


def ends(streams: int) -> tuple[Link, Link, list[tuple[socket.socket, socket.socket]]]:
    """Return both ends of a link with `streams` connections, and the underlying socket pairs."""
    pairs = [socket.socketpair() for _ in range(streams)]
    ada, bob = (
        Link(sockets[0], name, extra=sockets[1:])
        for name, sockets in (("bob", [pair[0] for pair in pairs]), ("ada", [pair[1] for pair in pairs]))
    )
    return ada, bob, pairs


def exchange(link: Link, bodies: list[torch.Tensor]) -> list[torch.Tensor]:
    """Send each body while receiving one from the peer, and return the received bodies."""
    received = []
    for number, body in enumerate(bodies):
        link.put(Frame(0, number, 0, body.numel()), body)
        (moved,) = move([link], [link], scale_timeout(20.0)).values()
        assert moved[0].sequence == number
        received.append(moved[1])
    return received


@pytest.mark.parametrize("streams", [1, 2, 5])
def test_messages_of_any_size_arrive_whole(streams: int) -> None:
    ada, bob, _ = ends(streams)
    sizes = [0, 1, PART - 1, PART, 7 * PART + 13, 3, 2 * PART]
    bodies = [torch.randint(0, 256, (size,), dtype=torch.uint8) for size in sizes]
    others = bodies[::-1]
    received: dict[str, Any] = {}
    thread = threading.Thread(target=lambda: received.update(bob=exchange(bob, others)))
    thread.start()
    received["ada"] = exchange(ada, bodies)
    thread.join(scale_timeout(20.0))
    assert all(map(torch.equal, received["ada"], others, strict=True))
    assert all(map(torch.equal, received["bob"], bodies, strict=True))
    ada.close("shutting down")
    with pytest.raises(LinkError, match="shutting down"):
        move([], [bob], scale_timeout(5.0))
    bob.close()


def test_one_connection_of_several_breaks() -> None:
    ada, bob, pairs = ends(3)
    body = torch.zeros(8 * PART, dtype=torch.uint8)
    ada.put(Frame(0, 0, 0, body.numel()), body)
    pairs[2][1].close()
    assert not ada.is_open
    with pytest.raises(LinkError, match="cluster bob closed the link"):
        move([ada], [], scale_timeout(5.0))
    for link in (ada, bob):
        link.close()


@pytest.mark.parametrize(
    ("link", "rails", "expected"),
    [
        ({"bandwidth": "1 Gbit/s", "rtt": "80 ms"}, 1, 8),
        ({"bandwidth": "1 Gbit/s", "rtt": "80 ms"}, 4, 2),
        ({"bandwidth": "1 Gbit/s", "rtt": "0.2 ms"}, 1, 1),
        ({"bandwidth": "100 Gbit/s", "rtt": "30 ms"}, 4, MAX_STREAMS),
        ({"bandwidth": "100 Mbit/s", "rtt": "100 ms", "loss": "0.01 %"}, 1, 7),
    ],
)
def test_default_stream_count_covers_the_bandwidth_delay_product(
    link: dict[str, Any], rails: int, expected: int
) -> None:
    fleet = Topology.from_dict(
        {
            "clusters": [{"name": name, "processes": 4} for name in ("ada", "bob")],
            "links": [{"between": ["ada", "bob"], **link}],
        }
    )
    assert (
        streams_between(fleet, "ada", "bob", rails) == streams_between(fleet, "bob", "ada", rails) == expected
    )
