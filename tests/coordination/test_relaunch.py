"""No cluster waits for a fleet that has ended, whatever the order in which clusters die and are replaced."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, FleetError
from moe_fragment.coordination.membership_state import RECONNECT_GRACE_S, MembershipState
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.records import Gateway, RendezvousRequest, Request
from moe_fragment.fabric.membership import join_fleet
from tests.coordination.gateways import NAMES, at_once, member
from tests.coordination.test_coordinator import all_gather, rendezvous, shut_down
from tests.patience import scale_timeout

NEVER_S = 1e9
"""The deadline of every request, so that no timeout can end a wait."""
_ids = itertools.count()


class Fleet:
    """A coordinator's state on a simulated clock."""

    def __init__(self) -> None:
        self.now_s = 0.0
        self.state = MembershipState(len(NAMES), lambda: self.now_s)

    def wait(self, duration_s: float = 5.0) -> None:
        self.now_s += duration_s
        self.state.resolve()

    def start(self, facts: str = "old") -> list[Attempt]:
        attempts = [Attempt(self, name) for name in NAMES]
        for attempt in attempts:
            attempt.gather("facts", facts, kept=True)
        return attempts

    def train(self) -> list[Attempt]:
        attempts = self.start()
        for attempt in attempts:
            attempt.rendezvous()
        return attempts


class Attempt:
    """One start of a cluster. `reply` is the answer to its latest request, or None while it waits."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self.state = fleet.state
        self.reply: Any = None
        self.refusal = ""
        self.is_member = False
        self.gateway = Gateway(name, 0, str(next(_ids)), "1", self._receive)
        self.state.register(self.gateway, rails=1)
        self.is_late = self.state.is_late_joiner(name)

    def _receive(self, message: Message) -> None:
        if "answer" in message:
            self.reply = message
        self.refusal = message.get("refused", self.refusal)

    def _request(self) -> Request:
        self.reply = None
        return Request(self.gateway, next(_ids), NEVER_S)

    def gather(self, topic: str, value: str = "", *, kept: bool = False) -> None:
        self.state.all_gather(self._request(), topic, value, NAMES, kept=kept)

    def rendezvous(self, *, joins: bool = False) -> None:
        self.state.rendezvous(RendezvousRequest(joins, self._request(), joins=joins, welcomes=not joins))

    def die(self) -> None:
        self.state.disconnect(self.gateway, "its connection closed")

    def requests(self) -> Iterator[None]:
        """Make the requests of a real cluster, one per iteration."""
        self.gather("facts", kept=True)
        yield
        self.gather("data", kept=True)
        yield
        for topic in () if self.is_late else ("checkpoints", "begin"):
            self.gather(topic)
            yield
        self.rendezvous(joins=self.is_late)
        yield
        assert not all(self.reply["heard"].values()), "no member of the quorum has a model"
        self.is_member = True
        while True:
            self.rendezvous()
            yield


def waiting_joiner(fleet: Fleet) -> tuple[Attempt, Attempt, Attempt]:
    """Return two members, and a third cluster that has connected late."""
    ada, bob, cyd = fleet.train()
    cyd.die()
    fleet.wait()
    joiner = Attempt(fleet, "cyd")
    assert joiner.is_late
    return ada, bob, joiner


def test_cluster_that_is_lost_before_all_have_arrived_is_awaited_again() -> None:
    fleet = Fleet()
    ada = Attempt(fleet, "ada")
    bob = Attempt(fleet, "bob")
    ada.gather("facts", "new", kept=True)
    bob.gather("facts", "old", kept=True)
    bob.die()
    fleet.wait()
    Attempt(fleet, "cyd").gather("facts", "new", kept=True)
    assert ada.reply is None
    Attempt(fleet, "bob").gather("facts", "new", kept=True)
    assert ada.reply["heard"] == dict.fromkeys(NAMES, "new")


def test_replacement_does_not_enter_a_start_halfway() -> None:
    """The replacement would wait at the first all-gather, and its peers at the second."""
    fleet = Fleet()
    ada, bob, cyd = fleet.start()
    for attempt in (ada, bob, cyd):
        attempt.gather("checkpoints")
    cyd.die()
    ada.gather("begin")
    Attempt(fleet, "cyd")
    assert "cluster cyd has restarted" in ada.refusal
    assert bob.refusal == ada.refusal


def test_members_do_not_wait_for_the_value_of_a_peer_that_was_replaced() -> None:
    ada, bob, joiner = waiting_joiner(Fleet())
    joiner.rendezvous(joins=True)
    for attempt in (ada, bob):
        attempt.gather("log status")
        assert attempt.reply["gone"] == {"cyd": "it has restarted"}


def test_relaunch_ignores_a_joiner_of_the_previous_fleet() -> None:
    fleet = Fleet()
    ada, bob, joiner = waiting_joiner(fleet)
    ada.die()
    bob.die()
    fleet.wait()
    ada = Attempt(fleet, "ada")
    ada.gather("facts", "new", kept=True)
    assert joiner.refusal
    joiner.gather("facts", "old", kept=True)  # sent before the refusal arrived
    joiner.rendezvous(joins=True)
    Attempt(fleet, "bob").gather("facts", "new", kept=True)
    assert ada.reply is None
    joiner.die()
    Attempt(fleet, "cyd").gather("facts", "new", kept=True)
    assert ada.reply["heard"] == dict.fromkeys(NAMES, "new")


def test_joiner_that_outlives_the_fleet_and_its_coordinator_is_told() -> None:
    """With an object store, the joiner becomes the leader and repeats its request to an empty coordinator."""
    fleet = Fleet()
    joiner = Attempt(fleet, "cyd")
    joiner.rendezvous(joins=True)
    assert not joiner.refusal, "members may still reconnect"
    fleet.wait()
    assert joiner.refusal == "the fleet ended before it admitted cluster cyd"


def test_cluster_that_reaches_a_restarted_coordinator_before_the_members_is_told() -> None:
    fleet = Fleet()
    cyd = Attempt(fleet, "cyd")
    assert not cyd.is_late
    fleet.state.register(Gateway("ada", 0, "ada", "1", lambda _: None), rails=1, quorum_id=4, members=["ada"])
    cyd.gather("checkpoints")
    assert "already training" in cyd.refusal


@pytest.mark.parametrize("first_seed", [0, pytest.param(1000, marks=pytest.mark.slow)])
def test_fleet_forms_after_random_kills_without_any_timeout(first_seed: int) -> None:
    for seed in range(first_seed, 5 * first_seed + 100):
        assert forms_after_kills(random.Random(seed)), f"seed {seed}"


def forms_after_kills(rng: random.Random) -> bool:
    """Interleave the clusters at random, kill some, and replace each one that fails. Return whether all train."""
    fleet = Fleet()
    running: dict[str, tuple[Attempt, Iterator[None]]] = {}
    last_kill = rng.randrange(150)
    for tick in range(last_kill + 300):
        fleet.wait(rng.choice((0.0, 0.1, 0.6)))
        name = rng.choice(NAMES)
        if name not in running:
            attempt = Attempt(fleet, name)
            running[name] = (attempt, attempt.requests())
            next(running[name][1])
            continue
        attempt, requests = running[name]
        has_failed = attempt.refusal or (attempt.reply and "heard" not in attempt.reply)
        if has_failed or (tick < last_kill and rng.random() < 0.1):
            attempt.die()
            del running[name]
        elif attempt.reply:
            next(requests)
        if tick > last_kill and sum(other.is_member for other, _ in running.values()) == len(NAMES):
            return True
    return False


def test_answer_that_is_lost_with_its_connection_is_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise ada would wait for an all-gather that bob has completed."""
    coordinator = Coordinator(2)
    ada = member(coordinator, "ada")
    bob = member(coordinator, "bob")

    def lose_answer(message: Message) -> None:
        if "answer" in message:
            monkeypatch.undo()
            raise ConnectionError("reset")

    monkeypatch.setattr(ada, "_handle", lose_answer)
    results = at_once(lambda: all_gather(ada, "x", 1), lambda: all_gather(bob, "x", 2))
    shut_down(coordinator, ada, bob)
    assert results == [{"ada": 1, "bob": 2}] * 2


def test_restarted_coordinator_admits_a_cluster_while_another_is_absent() -> None:
    first = Coordinator(3)
    members = {name: member(first, name, names=NAMES) for name in NAMES}

    def start(name: str) -> None:
        join_fleet(members[name], name, NAMES, {}, scale_timeout(10.0))
        rendezvous(members[name], 1)

    at_once(*(lambda name=name: start(name) for name in NAMES))
    shut_down(first, members["bob"], members["cyd"])
    second = Coordinator(3, port=int(first.address.rpartition(":")[2]))
    members["ada"].all_gather("reconnected", 1, scale_timeout(30), among=["ada"], lacks="", setting="")
    bob = member(second, "bob", names=NAMES, life="2")
    try:
        assert join_fleet(bob, "bob", NAMES, {}, scale_timeout(10.0)) == (NAMES, ())
    finally:
        shut_down(second, members["ada"], bob)


def test_lost_peer_is_an_interruption_but_a_timeout_is_not() -> None:
    coordinator = Coordinator(2)
    reasons: list[str] = []
    ada = member(coordinator, "ada", interrupted=reasons.append)
    with pytest.raises(FleetError, match="did not join"):
        join_fleet(ada, "ada", NAMES[:2], {}, 0.0)
    member(coordinator, "bob").leave()
    with pytest.raises(FleetError, match="is gone"):
        all_gather(ada, "x", 1)
    shut_down(coordinator, ada)
    assert reasons == ["cluster bob is gone: it has left"]


def test_peer_that_leaves_a_quorum_is_an_interruption() -> None:
    """No link fails when a preempted donor leaves, but a cluster that is catching up cannot continue."""
    coordinator = Coordinator(2)
    reasons: list[str] = []
    ada = member(coordinator, "ada", interrupted=reasons.append)
    bob = member(coordinator, "bob")
    at_once(lambda: rendezvous(ada, 1), lambda: rendezvous(bob, 1))
    bob.leave()
    rendezvous(ada, 2, least=1)
    shut_down(coordinator, ada)
    assert reasons == ["cluster bob is gone: it has left"]


@pytest.mark.parametrize("order", list(itertools.permutations(NAMES)), ids="-".join)
def test_new_coordinator_tells_all_survivors_that_a_member_was_replaced(order: tuple[str, ...]) -> None:
    """Bob hosted the coordinator. The others wait for its messages in an object store."""
    fleet = Fleet()
    inboxes: dict[str, list[Message]] = {"ada": [], "cyd": []}
    for name in order:
        if name == "bob":
            bob = Attempt(fleet, name)
        else:
            gateway = Gateway(name, 0, "old-" + name, name, inboxes[name].append)
            fleet.state.register(gateway, rails=1, quorum_id=3, members=NAMES, reconnects=True)
            assert not inboxes[name], "a gateway's first message must be the reply to its registration"
        fleet.wait(0.1)
    for inbox in inboxes.values():
        assert {(message["absent"], message["meeting"], message["silent"]) for message in inbox} == {
            ("bob", 3, True)
        }
    # A replacement that arrived first expects a new start, so it must begin again to join.
    assert bob.is_late == (order[0] != "bob")
    assert bool(bob.refusal) == (order[0] == "bob")


def train_with_inbox() -> tuple[Fleet, list[Attempt], list[Message]]:
    """Return a fleet that trains, its attempts, and the messages that ada receives from now on."""
    fleet = Fleet()
    attempts = fleet.train()
    inbox: list[Message] = []
    attempts[0].gateway.send = inbox.append
    return fleet, attempts, inbox


def silent_clusters(inbox: list[Message]) -> list[str]:
    """Return the clusters whose links a gateway closes on an object store."""
    return [message["absent"] for message in inbox if message.get("silent")]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_peers_stop_waiting_for_a_member_that_dies_while_it_reconnects(is_replaced: bool) -> None:
    """It has no connection whose heartbeats could stop, and an object store does not close its links."""
    fleet, (_, bob, _), inbox = train_with_inbox()
    fleet.state.disconnect(bob.gateway, "its connection closed")
    fleet.wait(1.5 * RECONNECT_GRACE_S)
    assert silent_clusters(inbox) == []
    if is_replaced:
        Attempt(fleet, "bob")
    fleet.wait(0.0 if is_replaced else RECONNECT_GRACE_S)
    assert silent_clusters(inbox) == ["bob"]
    fleet.wait()
    assert silent_clusters(inbox) == ["bob"]


def test_member_that_reconnects_learns_of_an_eviction_that_it_has_missed() -> None:
    fleet, (ada, bob, _), inbox = train_with_inbox()
    fleet.state.disconnect(ada.gateway, "its connection closed")
    fleet.state.disconnect(bob.gateway, "it was silent", permanent=True)
    fleet.wait(1.5 * RECONNECT_GRACE_S)
    fleet.state.register(ada.gateway, rails=1, quorum_id=1, members=NAMES, reconnects=True)
    fleet.wait()
    assert silent_clusters(inbox) == ["bob"]


def test_links_of_a_member_that_has_left_stay_open_for_its_last_messages() -> None:
    fleet, (_, bob, _), inbox = train_with_inbox()
    fleet.state.disconnect(bob.gateway, "it has left", permanent=True, has_left=True)
    fleet.wait()
    Attempt(fleet, "bob")
    fleet.wait()
    assert [(message["absent"], message["silent"]) for message in inbox] == [("bob", False)]
