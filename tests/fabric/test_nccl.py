"""Links whose large messages a communicator of torch carries: gloo stands in for NCCL where there are no GPUs."""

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
from moe_fragment.fabric.nccl import CARRIED_BYTES, Nccl, NcclLink
from moe_fragment.fabric.wire import Frame
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology
from tests.patience import patient

Join = Callable[[Any, Any], list[NcclLink]]
SIZES = (0, 5, CARRIED_BYTES, 7, 9 * CARRIED_BYTES + 1, CARRIED_BYTES - 1)


class Gloo:
    """Instead of `Nccl`."""

    device = torch.device("cpu")

    def __init__(self, version: str = "1.0") -> None:
        self.version = version

    def pair(self, store: dist.Store, rank: int) -> Any:
        """On the loopback interface."""
        options = dist.ProcessGroupGloo._Options()
        options._devices = [dist.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        options._timeout = timedelta(seconds=patient(20))
        return dist.ProcessGroupGloo(store, rank, 2, options)


class Stuck(Gloo):
    """Carries nothing; a wait fails once it is aborted."""

    def pair(self, store: dist.Store, rank: int) -> Any:
        """Itself, for both directions."""
        self.aborted = threading.Event()
        self.abort = self.aborted.set
        self.send = self.recv = lambda *_: self
        return self

    def wait(self) -> None:
        """See the class."""
        self.aborted.wait()
        raise RuntimeError("unhandled system error\nand its stack")


@pytest.fixture
def join() -> Iterator[Join]:
    """Gives both ends of a link, after they have agreed."""
    with socket.create_server(("127.0.0.1", 0)) as door:
        ends = [
            NcclLink(socket.create_connection(door.getsockname()), "bob"),
            NcclLink(door.accept()[0], "ada"),
        ]

    def agree(*has: Any) -> list[NcclLink]:
        with ThreadPoolExecutor(2) as both:
            list(both.map(lambda at: ends[at].agree(has[at], first=not at, timeout_s=patient(20)), (0, 1)))
        return ends

    yield agree
    for end in ends:
        end.close()


@pytest.fixture
def carried(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Sizes of the bodies that have not taken TCP."""
    sizes, send = [], NcclLink._send
    monkeypatch.setattr(NcclLink, "_send", lambda link, body: (sizes.append(len(body)), send(link, body)))
    return sizes


def body_of(end: int, size: int) -> torch.Tensor:
    """Another one for each end and size."""
    return torch.randint(256, (size,), dtype=torch.uint8, generator=torch.Generator().manual_seed(end + size))


def send(link: NcclLink, body: torch.Tensor) -> None:
    """And overwrite it, as whoever has sent something may."""
    link.put(Frame(0, 0, 0, len(body)), body)
    move([link], [], patient(20), lambda *_: None, hears=False)
    body.zero_()


def receive(link: NcclLink, timeout_s: float = 20) -> torch.Tensor:
    """The next body."""
    return move([], [link], patient(timeout_s), lambda *_: None)[link][1]


def check_both_ways(ends: list[NcclLink]) -> None:
    """All sizes, several on their way at once."""
    with ThreadPoolExecutor(4) as pool:
        sent = pool.map(lambda at: [send(ends[at], body_of(at, size)) for size in SIZES], (0, 1))
        heard = pool.map(lambda at: [receive(ends[1 - at]) for _ in SIZES], (0, 1))
    assert len(list(sent)) == 2
    for at, bodies in enumerate(heard):
        assert all(torch.equal(body, body_of(at, size)) for body, size in zip(bodies, SIZES, strict=True))


def test_large_messages_are_carried_and_all_keep_their_order(join: Join, carried: list[int]) -> None:
    check_both_ways(join(Gloo(), Gloo()))
    assert sorted(carried) == 2 * [CARRIED_BYTES] + 2 * [9 * CARRIED_BYTES + 1]


@pytest.mark.gpu
def test_by_nccl_itself(join: Join, carried: list[int]) -> None:
    if torch.cuda.device_count() < 2:
        pytest.skip("NCCL wants a GPU for each end")
    torch.cuda.init()
    has = []
    for device in range(2):
        with torch.cuda.device(device):
            has.append(Nccl())
    check_both_ways(join(*has))
    assert len(carried) == 4


@pytest.mark.parametrize("versions", [("", ""), ("1.0", ""), ("", "1.0"), ("1.0", "1.1")])
def test_ends_that_cannot_stay_on_tcp(
    join: Join, carried: list[int], caplog: pytest.LogCaptureFixture, versions: tuple[str, str]
) -> None:
    check_both_ways(join(*map(Gloo, versions)))
    assert not carried
    assert f"the link to cluster bob stays on TCP (NCCL here: {versions[0] or 'none'}" in caplog.text


@pytest.mark.parametrize(
    "why", ["closed the link", "NCCL failed: unhandled system error$", "is gone: killed"]
)
def test_nobody_waits_for_a_body_that_does_not_come(join: Join, why: str) -> None:
    stuck = Stuck()
    ada, bob = join(Stuck(), stuck)
    send(ada, body_of(0, CARRIED_BYTES))
    with pytest.raises(LinkError, match="sent nothing"):
        receive(bob, 0.05)
    {"closed": ada.close, "NCCL": stuck.abort, "is": partial(bob.hang_up, "killed")}[why.split()[0]]()
    with pytest.raises(LinkError, match=why):
        receive(bob)
    bob.close()
    assert stuck.aborted.wait(patient(5))


def test_a_fleet_in_which_two_of_three_can(monkeypatch: pytest.MonkeyPatch, carried: list[int]) -> None:
    monkeypatch.setattr(membership, "Nccl", [Gloo(), Gloo(""), Gloo()].pop)
    monkeypatch.setattr(threads, "FabricConfig", partial(FabricConfig, nccl=True))
    values = torch.arange(3.0 * CARRIED_BYTES)

    def act(fabric: Fabric) -> torch.Tensor:
        return fabric.fleet_sum(values * (1 + fabric.cluster))

    assert all(
        torch.equal(found, 6 * values)
        for found in threads.in_threads(Topology.load("three-local"), act).values()
    )
    assert sum(carried) == 4 * values.nbytes // 3, "there and back, each way of one link"
