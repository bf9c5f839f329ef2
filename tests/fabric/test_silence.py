"""Time-outs measure silence, not the duration of a transfer or of a peer's local work."""

from __future__ import annotations

import socket
import time
from functools import partial
from types import SimpleNamespace

import pytest
import torch

from moe_fragment.coordination import activity
from moe_fragment.coordination.membership_state import MembershipState
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.records import Gateway, RendezvousRequest, Request
from moe_fragment.fabric import Fabric, link, nccl, threads
from moe_fragment.fabric.wire import Frame
from moe_fragment.settings.fabric import FabricConfig
from moe_fragment.topology import Topology
from tests.fabric.test_nccl import Gloo, Join, check_both_ways, join  # noqa: F401 (fixture)
from tests.patience import scale_wait


@pytest.mark.parametrize("sent", [10, 7])
def test_a_transfer_fails_only_after_silence(monkeypatch: pytest.MonkeyPatch, sent: int) -> None:
    """One byte arrives every 50 simulated seconds, and the time-out is 60."""
    near, far = socket.socketpair()
    now_s, real_poll = 0, link.select.poll

    def simulated_poll() -> SimpleNamespace:
        poller = real_poll()

        def poll(_timeout_ms: float) -> list[tuple[int, int]]:
            nonlocal now_s
            now_s += 1
            if now_s % 50 == 0 and now_s <= 50 * sent:
                far.send(bytes([now_s // 50]))
            return poller.poll(0)

        return SimpleNamespace(register=poller.register, unregister=poller.unregister, poll=poll)

    monkeypatch.setattr(link, "select", SimpleNamespace(**{**vars(link.select), "poll": simulated_poll}))
    for module in (link, activity):
        monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: now_s))
    with near, far:
        far.send(Frame(0, 0, 0, 10).encode())
        end, progress = link.Link(near, "bob"), activity.Activity()
        receive = partial(link.move, [], [end], 60.0, lambda *_: None, activity=progress)
        if sent == 10:
            assert receive()[end][1].tolist() == [*range(1, 11)]
        else:
            with pytest.raises(link.LinkError, match="bob sent nothing for 60 s"):
                receive()
            assert now_s == 7 * 50 + 60
    assert [progress.poll(waiting=False) for _ in range(2)] == [True, False]


def test_nccl_bodies_arrive_whole_in_chunks(join: Join, monkeypatch: pytest.MonkeyPatch) -> None:  # noqa: F811
    monkeypatch.setattr(nccl, "_CHUNK_BYTES", 100_000)
    check_both_ways(join(Gloo(), Gloo()))


def test_local_work_counts_only_up_to_its_limit_and_not_while_waiting() -> None:
    progress = activity.Activity()
    with progress.busy(0.0):
        assert not progress.poll(waiting=False)
    with progress.busy(3600.0):
        assert progress.poll(waiting=False)
        assert not progress.poll(waiting=True)
    assert not progress.poll(waiting=False)


def test_only_the_progress_of_members_extends_a_wait() -> None:
    now_s, answers = 0.0, list[Message]()
    state = MembershipState(2, lambda: now_s)
    ada, bob, newcomer = (Gateway(name, 0, name, "", answers.append) for name in ("ada", "bob", "cyd"))
    for member in (ada, bob):
        state.register(member, rails=1)
        state.rendezvous(RendezvousRequest(None, Request(member, 1, 600.0)))
    state.register(newcomer, rails=1)
    answers.clear()
    state.all_gather(Request(ada, 2, 600.0, 600.0), "saved", None, ["ada", "bob"])
    now_s, bob.is_loading = 30.0, True
    assert state.silent(5.0) == [ada, newcomer]
    for worker in (bob, bob, bob, newcomer, newcomer):
        assert not answers
        now_s += 500.0
        state.record_progress(worker)
        state.resolve()
    assert [answer["said"] for answer in answers] == [["ada"]]
    assert bob in state.silent(5.0)


@pytest.mark.parametrize("cause", ["loading", "saving", "slow link"])
def test_peers_wait_for_a_cluster_that_makes_progress(monkeypatch: pytest.MonkeyPatch, cause: str) -> None:
    """The delay exceeds every time-out. With a slow link, the third cluster takes no part in the transfer."""
    unit_s = scale_wait(1.0)
    factors = {"heartbeat": 0.8, "exchange": 1.0, "quorum": 1.01, "join": 1.02}
    timeouts = {f"{name}_timeout": f"{factor * unit_s} s" for name, factor in factors.items()}
    monkeypatch.setattr(
        threads, "FabricConfig", partial(FabricConfig, emulate=cause == "slow link", **timeouts)
    )
    topology = Topology.load("three-local")
    size = int(1.6 * unit_s * 1000)
    slow = {"bandwidth": "8 kbit/s", "rtt": "1 ms"}
    first, second, third = topology.names
    links = [{"between": [*pair], **slow} for pair in ((first, second), (first, third), (second, third))]
    topology = Topology.from_dict({"clusters": topology.to_dict()["clusters"], "links": links})

    def act(fabric: Fabric) -> list[int]:
        if cause == "slow link":
            body, peers = torch.zeros(size, dtype=torch.uint8), () if fabric.cluster == 2 else (0, 1)
            fabric.run_on_rail(
                lambda rail: rail.exchange("trunk", [body] * 3, "trunk", to=peers, source=peers)
            )
        elif fabric.cluster == 1:
            with fabric.busy(3600.0, loading=cause == "loading"):
                time.sleep(1.6 * unit_s)
        if cause == "loading":
            return fabric.gather("index", fabric.cluster)
        return fabric.fleet_sum(torch.eye(3)[fabric.cluster] * fabric.cluster).tolist()

    assert [*threads.in_threads(topology, act).values()] == [[0, 1, 2]] * 3
