"""Tests for the coordinator: rendezvous, eviction, rejoin, restart and authentication."""

from __future__ import annotations

import os
import socket
import time
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, FleetError, Member, Quorum, is_fleet_training
from moe_fragment.coordination.coordinator import listen
from moe_fragment.coordination.membership_state import MembershipState
from moe_fragment.coordination.protocol import HEAD
from moe_fragment.coordination.records import Gateway, RendezvousRequest, Request
from tests.coordination.gateways import NAMES, at_once, member
from tests.patience import scale_limit, scale_timeout, scale_wait


def all_gather(gateway: Member, topic: str, value: Any, timeout_s: float = 10.0) -> Any:
    return gateway.all_gather(topic, value, scale_timeout(timeout_s), lacks="sent no value", setting="x")


def rendezvous(gateway: Member, value: Any, timeout_s: float = 10.0, **options: Any) -> Quorum:
    return gateway.rendezvous(value, scale_limit(timeout_s), **{"least": 2, **options})


def shut_down(coordinator: Coordinator, *members: Member) -> None:
    for client in members:
        client.leave()
    coordinator.close()


def kill(gateway: Member) -> None:
    """Drop the gateway's connection as if its process had crashed."""
    gateway._left = True  # prevent reconnection
    gateway._channel.hang_up()


def test_all_gather_and_rendezvous_share_values_and_addresses() -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name, door=f"{name}:7") for name in ("ada", "bob"))
    assert (
        at_once(lambda: all_gather(ada, "x", [1.5, None]), lambda: all_gather(bob, "x", {"x": "ü"}))
        == [{"ada": [1.5, None], "bob": {"x": "ü"}}] * 2
    )
    for number in (1, 2):
        first, second = at_once(lambda: rendezvous(ada, "a"), lambda: rendezvous(bob, "b"))
        assert (
            first
            == second
            == Quorum(number, {"ada": "a", "bob": "b"}, {"ada": ["ada:7"], "bob": ["bob:7"]}, {})
        )
    shut_down(coordinator, ada, bob)


@pytest.mark.parametrize(("how", "reason"), [("leaves", "it has left"), ("dies", "its connection closed")])
def test_lost_cluster_is_reported_immediately(how: str, reason: str) -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name) for name in ("ada", "bob"))

    def go() -> None:
        time.sleep(0.2)
        bob.leave() if how == "leaves" else kill(bob)

    began = time.monotonic()
    error, _ = at_once(lambda: rendezvous(ada, 1, 60.0), go)
    assert str(error) == f"cluster bob is gone: {reason}"
    with pytest.raises(FleetError, match=f"^cluster bob is gone: {reason}$"):
        all_gather(ada, "x", 1)
    assert time.monotonic() - began < scale_timeout(3.0)
    shut_down(coordinator, ada)


def test_fleet_continues_without_a_lost_cluster_and_readmits_it() -> None:
    """The restarted cluster receives the original kept values, and waits until the members agree to admit it."""
    coordinator = Coordinator(3)
    ada, bob, cyd = members = [member(coordinator, name, names=NAMES) for name in NAMES]
    at_once(
        *(
            lambda client=client: client.all_gather("facts", 1, 10.0, kept=True, lacks="", setting="")
            for client in members
        )
    )
    at_once(*(lambda client=client: rendezvous(client, 1) for client in members))
    kill(bob)
    first, second = at_once(lambda: rendezvous(ada, 2), lambda: rendezvous(cyd, 2))
    assert first == second
    assert sorted(first.reports) == ["ada", "cyd"]
    assert first.gone == {"bob": "its connection closed"}

    again = member(coordinator, "bob", names=NAMES, life="2")
    assert again.is_late
    assert again.all_gather("facts", 2, 10.0, kept=True, lacks="", setting="") == {
        "ada": 1,
        "bob": 1,
        "cyd": 1,
    }

    def after(seconds: float, *requests: dict[str, Any]) -> Any:
        def come(client: Member) -> list[Quorum]:
            time.sleep(seconds)
            assert client.has_pending_joiner
            return [rendezvous(client, 3, **options) for options in requests]

        return come

    closed_then_open = after(0.5, {}, {"welcomes": True})
    *result, joined = at_once(
        lambda: closed_then_open(ada), lambda: closed_then_open(cyd), lambda: rendezvous(again, 0, joins=True)
    )
    assert result[0] == result[1]
    assert [[*sorted(quorum.reports)] for quorum in result[0]] == [["ada", "cyd"], ["ada", "bob", "cyd"]]
    assert joined == result[0][1]
    assert not ada.has_pending_joiner
    shut_down(coordinator, ada, again, cyd)


def test_live_cluster_that_misses_the_rendezvous_is_evicted() -> None:
    coordinator = Coordinator(3)
    messages: list[str] = []
    ada, bob = (member(coordinator, name, names=NAMES) for name in ("ada", "bob"))
    cyd = member(coordinator, "cyd", names=NAMES, gone=lambda _, reason: messages.append(reason))
    at_once(*(lambda client=client: rendezvous(client, 1) for client in (ada, bob, cyd)))
    first, second = at_once(lambda: rendezvous(ada, 2, 0.5), lambda: rendezvous(bob, 2))
    assert first == second
    assert first.gone == {"cyd": "it did not reach the rendezvous in time"}
    reason = "cluster cyd was evicted: it did not reach the rendezvous in time"
    with pytest.raises(FleetError, match=reason):
        rendezvous(cyd, 2)
    shut_down(coordinator, ada, bob, cyd)
    cyd._handle({"refused": "cluster cyd is no longer a member of the fleet"})  # a second, racing refusal
    assert messages == [reason]
    with pytest.raises(FleetError, match=reason):
        rendezvous(cyd, 3)


def test_unreachable_cluster_is_evicted() -> None:
    """Eviction follows the second link failure, and a backoff delays the rejoin."""
    coordinator = Coordinator(3)
    absent: list[tuple[str, str, int]] = []
    ada_notices: list[tuple[str, str, int]] = []
    ada = member(coordinator, "ada", names=NAMES, absent=lambda *text: ada_notices.append(text))
    bob = member(coordinator, "bob", names=NAMES, absent=lambda *text: absent.append(text))
    cyd = member(coordinator, "cyd", names=NAMES)
    members = ada, bob, cyd
    at_once(*(lambda client=client: rendezvous(client, 1) for client in members))
    at_once(*(lambda client=client: rendezvous(client, 1) for client in members))
    assert not absent, "a normal rendezvous must not abort link setup"

    def miss(client: Member, *missed: str) -> Any:
        return lambda: rendezvous(client, 1, misses=missed, gives_up=True)

    cut = [miss(ada, "cyd"), miss(bob), miss(cyd, "ada")]
    second_chance = at_once(*cut)
    assert [sorted(result.reports) for result in second_chance] == [[*NAMES]] * 3
    assert {result.cuts for result in second_chance} == {(("ada", "cyd"),)}, "both ends use a short timeout"
    messages = [("ada", "it cannot reach cluster cyd", 2), ("cyd", "it cannot reach cluster ada", 2)]
    assert sorted(absent) == messages, "peers stop waiting for their connections"
    assert ("bob", "it requested a new rendezvous", 2) in ada_notices, "bob abandoned link setup"
    first, second, refused = at_once(*cut)
    assert first == second
    assert first.gone == {"cyd": "it and cluster ada cannot reach each other"}
    assert str(refused) == ("cluster cyd was evicted: it and cluster ada cannot reach each other")
    kill(cyd)
    again = member(coordinator, "cyd", names=NAMES, life="2")
    (late,) = at_once(lambda: rendezvous(again, 0, 1.0, joins=True))
    assert isinstance(late, FleetError)
    assert not ada.has_pending_joiner
    assert sorted(at_once(miss(ada), miss(bob))[0].reports) == ["ada", "bob"]
    shut_down(coordinator, ada, bob, again)


def test_only_one_side_of_a_network_partition_continues() -> None:
    """In torchft#71, both sides continued and formed new quorums endlessly."""
    state = MembershipState(10, lambda: 0.0)
    names = [f"c{number}" for number in range(10)]
    messages: dict[str, list[Any]] = {name: [] for name in names}
    gateways = {name: Gateway(name, 0, name, "1", messages[name].append) for name in names}
    for gateway in gateways.values():
        state.register(gateway, rails=1)
    for _ in range(3):
        for name in names:
            half = names[5:] if name in names[:5] else names[:5]
            state.rendezvous(
                RendezvousRequest(0, Request(gateways[name], 1, 60.0), least=2, misses=frozenset(half))
            )
    for name in names:
        last = messages[name][-1]
        assert ("refused" in last) == (name in names[5:])
        assert "refused" in last or sorted(last["heard"]) == names[:5]


def test_fleet_starts_with_a_subset_after_the_timeout() -> None:
    """A late cluster is admitted afterwards, even if it connects before the first rendezvous."""
    coordinator = Coordinator(3)
    ada, bob = members = [member(coordinator, name, names=NAMES) for name in ("ada", "bob")]

    def gather_facts(client: Member, wait_s: float) -> Any:
        return client.all_gather("facts", 1, wait_s, kept=True, least=2, lacks="", setting="")

    assert (
        at_once(lambda: gather_facts(ada, 60.0), lambda: gather_facts(bob, 0.5)) == [{"ada": 1, "bob": 1}] * 2
    )
    cyd = member(coordinator, "cyd", names=NAMES)
    assert (cyd.is_late, ada.is_late) == (True, False)
    assert gather_facts(cyd, 60.0) == {"ada": 1, "bob": 1}

    def begin(client: Member) -> list[list[str]]:
        time.sleep(0.5)
        first = rendezvous(client, 1)
        deadline = time.monotonic() + scale_timeout(10.0)
        while not client.has_pending_joiner and time.monotonic() < deadline:
            time.sleep(0.01)
        return [sorted(met.reports) for met in (first, rendezvous(client, 2, welcomes=True))]

    *result, joined = at_once(lambda: begin(ada), lambda: begin(bob), lambda: rendezvous(cyd, 0, joins=True))
    assert result == [[["ada", "bob"], ["ada", "bob", "cyd"]]] * 2
    assert sorted(joined.reports) == ["ada", "bob", "cyd"]
    shut_down(coordinator, *members, cyd)


def test_stop_reaches_current_and_later_members() -> None:
    coordinator = Coordinator(2)
    ada = member(coordinator, "ada")
    assert not ada.stop_requested
    coordinator.stop()
    bob = member(coordinator, "bob")
    deadline = time.monotonic() + scale_timeout(10.0)
    while not (ada.stop_requested and bob.stop_requested) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert ada.stop_requested
    assert bob.stop_requested
    shut_down(coordinator, ada, bob)


def test_stop_cancels_a_pending_join() -> None:
    coordinator = Coordinator(2)
    members = [member(coordinator, name) for name in ("ada", "bob")]
    bob = members[1]
    refused = pytest.raises(FleetError, match="told to stop before this cluster could join")

    def wait() -> None:
        with refused:
            rendezvous(bob, 0, joins=True)

    at_once(wait, lambda: (time.sleep(0.3), coordinator.stop()))
    with refused:
        rendezvous(bob, 0, joins=True)
    shut_down(coordinator, *members)


def test_status_query_reports_whether_the_fleet_is_training() -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name) for name in ("ada", "bob"))
    assert not is_fleet_training(coordinator.address, scale_timeout(10.0))
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    bob.leave()
    assert is_fleet_training(coordinator.address, scale_timeout(10.0))
    shut_down(coordinator, ada)
    with pytest.raises(FleetError, match="no coordinator answers at"):
        is_fleet_training(coordinator.address, 0.1)


def test_status_query_tells_a_restarted_fleet_from_the_previous_one() -> None:
    coordinator = Coordinator(2)
    old = [member(coordinator, name) for name in ("ada", "bob")]
    at_once(*(lambda each=each: rendezvous(each, 1) for each in old))
    time.sleep(scale_timeout(0.5))  # longer than a query, by which a fleet's start may seem later
    restart_requested_at = time.time()
    assert is_fleet_training(coordinator.address, scale_timeout(10.0), restart_requested_at)
    for each in old:
        each.leave()
    new = [member(coordinator, name) for name in ("ada", "bob")]
    at_once(*(lambda each=each: rendezvous(each, 1) for each in new))
    assert is_fleet_training(coordinator.address, scale_timeout(10.0))
    assert not is_fleet_training(coordinator.address, scale_timeout(10.0), restart_requested_at)
    shut_down(coordinator, *new)


def test_rendezvous_fails_below_min_clusters() -> None:
    coordinator = Coordinator(3)
    ada, bob, cyd = members = [member(coordinator, name, names=NAMES) for name in NAMES]
    at_once(*(lambda client=client: rendezvous(client, 1) for client in members))
    kill(bob)
    cyd.leave()
    with pytest.raises(
        FleetError,
        match=r"^cluster bob is gone: .* and cluster cyd is gone: .*; fewer than 2 clusters remain",
    ):
        rendezvous(ada, 1)
    shut_down(coordinator, ada)


@pytest.mark.slow
def test_heartbeats_follow_a_shorter_coordinator_timeout() -> None:
    """A manually started coordinator can have a different timeout than the recipe."""
    coordinator = Coordinator(2, heartbeat_timeout_s=(heartbeat_s := scale_wait(1.0)))
    both = [member(coordinator, name, heartbeat_timeout_s=1e6) for name in NAMES[:2]]
    time.sleep(2 * heartbeat_s)
    assert (
        at_once(*(lambda client=client: all_gather(client, "still", 1) for client in both))
        == [{"ada": 1, "bob": 1}] * 2
    )
    shut_down(coordinator, *both)


def test_silent_gateway_is_evicted() -> None:
    """Both the peers and the evicted gateway are notified."""
    coordinator = Coordinator(2, heartbeat_timeout_s=0.5)
    losses: list[tuple[str, str]] = []
    ada = member(coordinator, "ada", heartbeat_timeout_s=0.5, gone=lambda *news: losses.append(news))
    bob = member(coordinator, "bob", heartbeat_timeout_s=1e6)
    bob._beat_s = 1e6  # suppress heartbeats
    deadline = time.monotonic() + scale_timeout(10.0)
    while not losses and time.monotonic() < deadline:
        time.sleep(0.01)
    assert losses == [("bob", "its gateway on rail 0 was silent for 500 ms")]
    with pytest.raises(FleetError, match="cluster bob is gone: its gateway on rail 0 was silent"):
        rendezvous(ada, 1)
    with pytest.raises(
        FleetError, match="cluster bob was evicted: its gateway on rail 0 was silent for 500 ms"
    ):
        rendezvous(bob, 1)
    shut_down(coordinator, ada, bob)


def test_restarted_coordinator_recovers_its_state() -> None:
    """Pending requests, the quorum number and the membership all survive the restart."""
    first = Coordinator(3)
    port = int(first.address.rpartition(":")[2])
    ada, bob, cyd = members = [member(first, name, names=NAMES) for name in NAMES]
    at_once(*(lambda client=client: rendezvous(client, 1) for client in members))
    fleet = ada.fleet
    second: list[Coordinator] = []

    def replace() -> None:
        time.sleep(0.2)
        kill(bob)
        first.close()
        time.sleep(0.5)
        second.append(Coordinator(3, port=port))

    waiting, late, _ = at_once(
        lambda: rendezvous(ada, 2, 30.0), lambda: (time.sleep(1.5), rendezvous(cyd, 2, 30.0))[1], replace
    )
    assert waiting == late
    assert waiting.number == 2
    assert [*waiting.gone] == ["bob"]
    assert ada.fleet == fleet
    shut_down(second[0], ada, cyd)


def test_cluster_may_reconnect_within_the_grace_period() -> None:
    now = [0.0]
    state = MembershipState(2, lambda: now[0])
    messages: list[Any] = []
    ada, bob, again = (Gateway(name, 0, name, "1", messages.append) for name in ("ada", "bob", "bob"))
    for client in (ada, bob):
        state.register(client, rails=1)
    state.all_gather(Request(ada, 1, 60.0), "x", "a", ("ada", "bob"))
    state.disconnect(bob, "its connection closed")
    now[0] += 0.9
    state.resolve()
    assert messages == []
    state.register(again, rails=1)
    now[0] += 5.0
    state.all_gather(Request(again, 1, 60.0), "x", "b", ("ada", "bob"))
    assert messages == [{"answer": 1, "heard": {"ada": "a", "bob": "b"}}] * 2


def test_coordinator_serves_a_relaunched_fleet() -> None:
    """The first cluster to return waits for its peers, and values from the previous launch are discarded."""
    now = [0.0]
    state = MembershipState(2, lambda: now[0])
    messages: list[Any] = []
    for attempt in ("1", "2"):
        ada, bob = (Gateway(name, 0, f"{name}{attempt}", "1", messages.append) for name in ("ada", "bob"))
        for client in (ada, bob):
            state.register(client, rails=1)
            assert not state.is_training
            state.all_gather(Request(client, 1, now[0] + 60.0), "facts", attempt, ("ada", "bob"), kept=True)
            now[0] += 5.0
            state.resolve()
        for client in (ada, bob):
            state.rendezvous(RendezvousRequest(attempt, Request(client, 2, now[0] + 60.0), least=2))
        for client in (ada, bob):
            state.disconnect(client, "it has left", permanent=True)
        now[0] += 5.0
    assert [message["heard"] for message in messages if "heard" in message] == [
        {"ada": attempt, "bob": attempt} for attempt in "11112222"
    ]


def test_restarted_coordinator_completes_a_partly_answered_all_gather() -> None:
    """The previous coordinator replied to bob and crashed before replying to ada."""
    state = MembershipState(2)
    messages: list[Any] = []
    ada, bob = (Gateway(name, 0, name, "1", messages.append) for name in ("ada", "bob"))
    state.register(bob, rails=1, quorum_id=3, members=("ada", "bob"))
    state.replay("bob", "x", "b", ("ada", "bob"))
    state.register(ada, rails=1, quorum_id=3, members=("ada", "bob"))
    state.all_gather(Request(ada, 1, 60.0), "x", "a", ("ada", "bob"))
    assert messages == [{"answer": 1, "heard": {"ada": "a", "bob": "b"}}]


INVALID_GREETINGS = {
    "nothing": b"",
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "zeros": bytes(4096),
    "noise": os.urandom(4096),
    "greeting": b"moe_fragment fleet 1\n" + bytes(64),
    "large": HEAD.pack(2**32 - 1) + bytes(100),
}


@pytest.mark.parametrize("text", INVALID_GREETINGS.values(), ids=INVALID_GREETINGS)
def test_invalid_clients_do_not_affect_members(text: bytes) -> None:
    coordinator = Coordinator(1)
    port = int(coordinator.address.rpartition(":")[2])
    with socket.create_connection(("localhost", port)) as stranger:
        stranger.sendall(text)
        ada = member(coordinator, "ada", names=("ada",))
        assert all_gather(ada, "x", 1) == {"ada": 1}
    ada.leave()
    coordinator.close()


def test_wrong_secret_is_rejected(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "right")
    coordinator = Coordinator(1)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "wrong")
    with pytest.raises(
        FleetError, match="is not the coordinator of this fleet: the peer has a different secret"
    ):
        member(coordinator, "ada")
    (tmp_path / "secret").write_text("right\n")
    monkeypatch.setenv("MOE_FRAGMENT_SECRET_FILE", str(tmp_path / "secret"))
    member(coordinator, "ada").leave()
    coordinator.close()


def test_bind_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian resolves its own hostname to 127.0.1.1, but remote hosts must still be able to connect."""
    with listen("localhost", 0) as listener:
        assert listener.getsockname()[0] in ("127.0.0.1", "::1")
    with listen("127.0.0.1", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
    result = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: result)
    with listen("oregon-1", 0) as listener:
        assert listener.getsockname()[0] == "0.0.0.0"


def test_client_retries_through_a_tunnel_that_has_no_backend_yet() -> None:
    """The tunnel accepts and closes connections, which must not count as an authentication failure."""
    coordinator: list[Coordinator] = []
    with socket.create_server(("localhost", 0)) as tunnel:
        port = tunnel.getsockname()[1]

        def hang_up_twice() -> None:
            for _ in range(2):
                tunnel.accept()[0].close()
            tunnel.close()
            coordinator.append(Coordinator(1, port=port))

        ada, _ = at_once(lambda: member(f"localhost:{port}", "ada", names=("ada",)), hang_up_twice)
    assert all_gather(ada, "x", 1) == {"ada": 1}
    shut_down(coordinator[0], ada)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (None, "No such file or directory"),
        (" \n", "it is empty"),
        ("\0" * 9, "there are NUL bytes in it"),
        ("\xff", "'utf-8' codec can't decode byte 0xff in position 0: invalid start byte"),
    ],
)
def test_unusable_secret_file_is_rejected(
    text: str | None, reason: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    """Ignoring the file would silently disable authentication."""
    path = tmp_path / "secret"
    if text is not None:
        path.write_text(text, encoding="latin-1")
    monkeypatch.setenv("MOE_FRAGMENT_SECRET_FILE", str(path))
    with pytest.raises(
        FleetError, match=f"^MOE_FRAGMENT_SECRET_FILE: cannot read a secret from {path}: {reason}$"
    ):
        Coordinator(1)


def test_published_values_reach_peers_and_survive_a_coordinator_restart() -> None:
    first = Coordinator(2)
    ada, bob = (member(first, name) for name in ("ada", "bob"))
    ada.publish("old")
    ada.publish("new")
    at_once(lambda: all_gather(ada, "x", 1), lambda: all_gather(bob, "x", 1))
    assert bob.published == {"ada": "new"}
    shut_down(first, bob)
    second = Coordinator(2, port=int(first.address.rpartition(":")[2]))
    ada.all_gather("reconnected", 1, scale_timeout(30), among=["ada"], lacks="", setting="")
    bob = member(second, "bob")
    assert bob.published == {"ada": "new"}
    shut_down(second, ada, bob)
