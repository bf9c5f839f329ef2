"""Tests for NCCL links. Gloo stands in for NCCL, so most of them need no GPU."""

from __future__ import annotations

import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import pytest
import torch
import torch.distributed as dist

from moe_fragment.fabric import Fabric, membership, threads
from moe_fragment.fabric.link import LinkError, move
from moe_fragment.fabric.nccl import MIN_NCCL_BYTES, Nccl, NcclLink
from moe_fragment.fabric.wire import Frame
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology
from tests.patience import scale_limit, scale_timeout

Join = Callable[[Any, Any], list[NcclLink]]
SIZES = (0, 5, MIN_NCCL_BYTES, 7, 9 * MIN_NCCL_BYTES + 1, MIN_NCCL_BYTES - 1)


class Gloo:
    """A CPU stand-in for `Nccl`."""

    device = torch.device("cpu")

    def __init__(self, version: str = "1.0") -> None:
        self.version = version

    def pair(self, store: dist.Store, rank: int) -> Any:
        """Create a two-rank gloo communicator on the loopback interface."""
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=scale_timeout(20))
        return dist.ProcessGroupGloo(store, rank, 2, options)


class Stuck(Gloo):
    """A communicator whose transfers hang until it is aborted."""

    def pair(self, store: dist.Store, rank: int) -> Any:
        """Return this object as the communicator for both directions."""
        self.aborted = threading.Event()
        self.abort = self.aborted.set
        self.send = self.recv = lambda *_: self
        return self

    def wait(self) -> None:
        """Block until aborted, and then raise like NCCL."""
        self.aborted.wait()
        raise RuntimeError("unhandled system error\nand its stack")


@pytest.fixture
def join() -> Iterator[Join]:
    """Provide a function that negotiates NCCL on a link and returns both ends."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ends = [
            NcclLink(socket.create_connection(listener.getsockname()), "bob"),
            NcclLink(listener.accept()[0], "ada"),
        ]

    def negotiate(*backends: Any) -> list[NcclLink]:
        with ThreadPoolExecutor(2) as both:
            list(
                both.map(
                    lambda at: ends[at].negotiate(backends[at], first=not at, timeout_s=scale_timeout(20)),
                    (0, 1),
                )
            )
        return ends

    yield negotiate
    for end in ends:
        end.close()


@pytest.fixture
def carried(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the sizes of the messages sent through the communicator instead of TCP."""
    sizes, send = [], NcclLink._send
    monkeypatch.setattr(NcclLink, "_send", lambda link, body: (sizes.append(len(body)), send(link, body)))
    return sizes


def body_of(end: int, size: int) -> torch.Tensor:
    """Return reproducible random bytes that depend on the sender and the size."""
    return torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(end + size))


def send(link: NcclLink, body: torch.Tensor) -> None:
    """Send `body` and then overwrite it, as callers are allowed to."""
    link.put(Frame(0, 0, 0, len(body)), body)
    move([link], [], scale_timeout(20), lambda *_: None, may_read=False)
    body.zero_()


def receive(link: NcclLink, timeout_s: float = 20) -> torch.Tensor:
    """Receive the next message body."""
    return move([], [link], scale_limit(timeout_s), lambda *_: None)[link][1]


def check_both_ways(ends: list[NcclLink]) -> None:
    """Send messages of all sizes in both directions concurrently, and check their content and order."""
    with ThreadPoolExecutor(4) as pool:
        sent = pool.map(lambda at: [send(ends[at], body_of(at, size)) for size in SIZES], (0, 1))
        received = pool.map(lambda at: [receive(ends[1 - at]) for _ in SIZES], (0, 1))
    assert len(list(sent)) == 2
    for at, bodies in enumerate(received):
        assert all(torch.equal(body, body_of(at, size)) for body, size in zip(bodies, SIZES, strict=True))


def test_large_messages_use_nccl_and_order_is_preserved(join: Join, carried: list[int]) -> None:
    check_both_ways(join(Gloo(), Gloo()))
    assert sorted(carried) == 2 * [MIN_NCCL_BYTES] + 2 * [9 * MIN_NCCL_BYTES + 1]


@pytest.mark.gpu
def test_real_nccl(join: Join, carried: list[int]) -> None:
    if torch.cuda.device_count() < 2:
        pytest.skip("needs two GPUs")
    torch.cuda.init()
    backends = []
    for device in range(2):
        with torch.cuda.device(device):
            backends.append(Nccl())
    check_both_ways(join(*backends))
    assert len(carried) == 4


@pytest.mark.parametrize("versions", [("", ""), ("1.0", ""), ("", "1.0"), ("1.0", "1.1")])
def test_missing_or_mismatched_nccl_falls_back_to_tcp(
    join: Join, carried: list[int], caplog: pytest.LogCaptureFixture, versions: tuple[str, str]
) -> None:
    check_both_ways(join(*map(Gloo, versions)))
    assert not carried
    assert f"the link to cluster bob stays on TCP (NCCL here: {versions[0] or 'none'}" in caplog.text


@pytest.mark.parametrize(
    "reason", ["closed the link", "NCCL failed: unhandled system error$", "is gone: killed"]
)
def test_link_failure_aborts_a_pending_receive(join: Join, reason: str) -> None:
    stuck = Stuck()
    ada, bob = join(Stuck(), stuck)
    send(ada, body_of(0, MIN_NCCL_BYTES))
    with pytest.raises(LinkError, match="sent nothing"):
        receive(bob, 0.05)
    {"closed": ada.close, "NCCL": stuck.abort, "is": partial(bob.hang_up, "killed")}[reason.split()[0]]()
    with pytest.raises(LinkError, match=reason):
        receive(bob)
    bob.close()
    assert stuck.aborted.wait(scale_timeout(5))


def test_fleet_with_mixed_nccl_support(monkeypatch: pytest.MonkeyPatch, carried: list[int]) -> None:
    monkeypatch.setattr(membership, "Nccl", [Gloo(), Gloo(""), Gloo()].pop)
    monkeypatch.setattr(threads, "FabricConfig", partial(FabricConfig, nccl=True))
    values = torch.arange(3.0 * MIN_NCCL_BYTES)

    def act(fabric: Fabric) -> torch.Tensor:
        return fabric.fleet_sum(values * (1 + fabric.cluster))

    assert all(
        torch.equal(total, 6 * values)
        for total in threads.in_threads(Topology.load("three-local"), act).values()
    )
    assert sum(carried) == 4 * values.nbytes // 3, "two phases in both directions of one link"
