"""Clusters that come, go, fall silent and find another coordinator; and strangers at the door."""

from __future__ import annotations

import os
import socket
import time
from typing import Any

import pytest

from moe_fragment.coordination import Coordinator, FleetError, Meeting, Member, fleet_trains
from moe_fragment.coordination.coordinator import listen
from moe_fragment.coordination.membership_state import Caller, Question, Roll, Visit
from moe_fragment.coordination.protocol import HEAD
from tests.coordination.gateways import NAMES, at_once, member
from tests.patience import patient


def hear(gateway: Member, topic: str, value: Any, timeout_s: float = 10.0) -> Any:
    return gateway.hear(topic, value, patient(timeout_s), lacks="said nothing", setting="x")


def meet(gateway: Member, value: Any, timeout_s: float = 10.0, **options: Any) -> Meeting:
    return gateway.meet(value, patient(timeout_s), **{"least": 2, **options})


def end(coordinator: Coordinator, *members: Member) -> None:
    for each in members:
        each.leave()
    coordinator.close()


def kill(gateway: Member) -> None:
    """As when its process dies."""
    gateway._left = True  # or it would call again
    gateway._line.hang_up()


def test_all_hear_what_all_say_and_where_they_are() -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name, door=f"{name}:7") for name in ("ada", "bob"))
    assert (
        at_once(lambda: hear(ada, "x", [1.5, None]), lambda: hear(bob, "x", {"x": "ü"}))
        == [{"ada": [1.5, None], "bob": {"x": "ü"}}] * 2
    )
    for number in (1, 2):
        first, second = at_once(lambda: meet(ada, "a"), lambda: meet(bob, "b"))
        assert (
            first
            == second
            == Meeting(number, {"ada": "a", "bob": "b"}, {"ada": ["ada:7"], "bob": ["bob:7"]}, {})
        )
    end(coordinator, ada, bob)


@pytest.mark.parametrize(("how", "why"), [("leaves", "it has left"), ("dies", "its connection closed")])
def test_a_cluster_that_is_gone_is_named_at_once(how: str, why: str) -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name) for name in ("ada", "bob"))

    def go() -> None:
        time.sleep(0.2)
        bob.leave() if how == "leaves" else kill(bob)

    began = time.monotonic()
    error, _ = at_once(lambda: meet(ada, 1, 60.0), go)
    assert str(error) == f"cluster bob is gone: {why}"
    with pytest.raises(FleetError, match=f"^cluster bob is gone: {why}$"):
        hear(ada, "x", 1)
    assert time.monotonic() - began < patient(3.0)
    end(coordinator, ada)


def test_the_others_go_on_and_let_it_in_again() -> None:
    """A newcomer waits until members say that it is welcome; the facts of the beginning are its facts."""
    coordinator = Coordinator(3)
    ada, bob, cyd = members = [member(coordinator, name, names=NAMES) for name in NAMES]
    at_once(
        *(lambda each=each: each.hear("facts", 1, 10.0, kept=True, lacks="", setting="") for each in members)
    )
    at_once(*(lambda each=each: meet(each, 1) for each in members))
    kill(bob)
    first, second = at_once(lambda: meet(ada, 2), lambda: meet(cyd, 2))
    assert first == second
    assert sorted(first.heard) == ["ada", "cyd"]
    assert first.gone == {"bob": "its connection closed"}

    again = member(coordinator, "bob", names=NAMES, life="2")
    assert again.is_late
    assert again.hear("facts", 2, 10.0, kept=True, lacks="", setting="") == {"ada": 1, "bob": 1, "cyd": 1}

    def after(seconds: float, *meetings: dict[str, Any]) -> Any:
        def come(each: Member) -> list[Meeting]:
            time.sleep(seconds)
            assert each.is_awaited
            return [meet(each, 3, **options) for options in meetings]

        return come

    closed_then_open = after(0.5, {}, {"welcomes": True})
    *found, joined = at_once(
        lambda: closed_then_open(ada), lambda: closed_then_open(cyd), lambda: meet(again, 0, joins=True)
    )
    assert found[0] == found[1]
    assert [[*sorted(meeting.heard)] for meeting in found[0]] == [["ada", "cyd"], ["ada", "bob", "cyd"]]
    assert joined == found[0][1]
    assert not ada.is_awaited
    end(coordinator, ada, again, cyd)


def test_who_is_alive_and_does_not_come_is_left_out() -> None:
    """It may be stuck; the others have waited for it."""
    coordinator = Coordinator(3)
    told: list[str] = []
    ada, bob = (member(coordinator, name, names=NAMES) for name in ("ada", "bob"))
    cyd = member(coordinator, "cyd", names=NAMES, gone=lambda _, why: told.append(why))
    at_once(*(lambda each=each: meet(each, 1) for each in (ada, bob, cyd)))
    first, second = at_once(lambda: meet(ada, 2, 0.5), lambda: meet(bob, 2))
    assert first == second
    assert first.gone == {"cyd": "it did not come to meet the others in time"}
    why = "the others go on without cluster cyd: it did not come to meet the others in time"
    with pytest.raises(FleetError, match=why):
        meet(cyd, 2)
    end(coordinator, ada, bob, cyd)
    cyd._take({"refused": "the fleet went on without cluster cyd"})  # if its question crossed the news
    assert told == [why]
    with pytest.raises(FleetError, match=why):
        meet(cyd, 3)


def test_who_cannot_reach_the_others_is_left_out() -> None:
    """After a second chance; and it does not disturb them again at once."""
    coordinator = Coordinator(3)
    absent: list[tuple[str, str, int]] = []
    heard_by_ada: list[tuple[str, str, int]] = []
    ada = member(coordinator, "ada", names=NAMES, absent=lambda *said: heard_by_ada.append(said))
    bob = member(coordinator, "bob", names=NAMES, absent=lambda *said: absent.append(said))
    cyd = member(coordinator, "cyd", names=NAMES)
    members = ada, bob, cyd
    at_once(*(lambda each=each: meet(each, 1) for each in members))
    at_once(*(lambda each=each: meet(each, 1) for each in members))
    assert not absent, "who meets again may still be on its way"

    def miss(each: Member, *missed: str) -> Any:
        return lambda: meet(each, 1, misses=missed, gives_up=True)

    cut = [miss(ada, "cyd"), miss(bob), miss(cyd, "ada")]
    second_chance = at_once(*cut)
    assert [sorted(found.heard) for found in second_chance] == [[*NAMES]] * 3
    assert {found.cuts for found in second_chance} == {(("ada", "cyd"),)}, "nobody waits long for the other"
    told = [("ada", "it cannot reach cluster cyd", 2), ("cyd", "it cannot reach cluster ada", 2)]
    assert sorted(absent) == told, "nobody waits for their calls"
    assert ("bob", "it has given this up", 2) in heard_by_ada, "whom it misses has failed it before"
    first, second, refused = at_once(*cut)
    assert first == second
    assert first.gone == {"cyd": "it and cluster ada cannot reach each other"}
    assert str(refused) == (
        "the others go on without cluster cyd: it and cluster ada cannot reach each other"
    )
    kill(cyd)
    again = member(coordinator, "cyd", names=NAMES, life="2")
    (late,) = at_once(lambda: meet(again, 0, 1.0, joins=True))
    assert isinstance(late, FleetError)
    assert not ada.is_awaited
    assert sorted(at_once(miss(ada), miss(bob))[0].heard) == ["ada", "bob"]
    end(coordinator, ada, bob, again)


def test_of_two_halves_that_are_cut_apart_one_goes_on() -> None:
    """torchft#71: both went on, and met each other again and again."""
    roll = Roll(10, lambda: 0.0)
    names = [f"c{number}" for number in range(10)]
    told: dict[str, list[Any]] = {name: [] for name in names}
    callers = {name: Caller(name, 0, name, "1", told[name].append) for name in names}
    for caller in callers.values():
        roll.enter(caller, rails=1)
    for _ in range(3):
        for name in names:
            half = names[5:] if name in names[:5] else names[:5]
            roll.visit(Visit(0, Question(callers[name], 1, 60.0), least=2, misses=frozenset(half)))
    for name in names:
        last = told[name][-1]
        assert ("refused" in last) == (name in names[5:])
        assert "refused" in last or sorted(last["heard"]) == names[:5]


def test_some_begin_without_the_others() -> None:
    """When they have waited for long enough; who comes later is let in, also before they have met."""
    coordinator = Coordinator(3)
    ada, bob = members = [member(coordinator, name, names=NAMES) for name in ("ada", "bob")]

    def hear_facts(each: Member, wait_s: float) -> Any:
        return each.hear("facts", 1, wait_s, kept=True, least=2, lacks="", setting="")

    assert at_once(lambda: hear_facts(ada, 60.0), lambda: hear_facts(bob, 0.5)) == [{"ada": 1, "bob": 1}] * 2
    cyd = member(coordinator, "cyd", names=NAMES)
    assert (cyd.is_late, ada.is_late) == (True, False)
    assert hear_facts(cyd, 60.0) == {"ada": 1, "bob": 1}

    def begin(each: Member) -> list[list[str]]:
        time.sleep(0.5)
        first = meet(each, 1)
        deadline = time.monotonic() + patient(10.0)
        while not each.is_awaited and time.monotonic() < deadline:
            time.sleep(0.01)
        return [sorted(met.heard) for met in (first, meet(each, 2, welcomes=True))]

    *found, joined = at_once(lambda: begin(ada), lambda: begin(bob), lambda: meet(cyd, 0, joins=True))
    assert found == [[["ada", "bob"], ["ada", "bob", "cyd"]]] * 2
    assert sorted(joined.heard) == ["ada", "bob", "cyd"]
    end(coordinator, *members, cyd)


def test_all_are_told_to_stop() -> None:
    """Also who comes later."""
    coordinator = Coordinator(2)
    ada = member(coordinator, "ada")
    assert not ada.stops
    coordinator.stop()
    bob = member(coordinator, "bob")
    deadline = time.monotonic() + patient(10.0)
    while not (ada.stops and bob.stops) and time.monotonic() < deadline:
        time.sleep(0.01)
    assert ada.stops
    assert bob.stops
    end(coordinator, ada, bob)


def test_who_waits_for_a_fleet_that_is_told_to_stop_waits_no_more() -> None:
    coordinator = Coordinator(2)
    members = [member(coordinator, name) for name in ("ada", "bob")]
    bob = members[1]
    refused = pytest.raises(FleetError, match="told to stop before it could let this cluster in")

    def wait() -> None:
        with refused:
            meet(bob, 0, joins=True)

    at_once(wait, lambda: (time.sleep(0.3), coordinator.stop()))
    with refused:
        meet(bob, 0, joins=True)
    end(coordinator, *members)


def test_whoever_knows_the_secret_may_ask_whether_a_fleet_trains() -> None:
    coordinator = Coordinator(2)
    ada, bob = (member(coordinator, name) for name in ("ada", "bob"))
    assert not fleet_trains(coordinator.address, patient(10.0))
    at_once(lambda: meet(ada, 1), lambda: meet(bob, 1))
    bob.leave()
    assert fleet_trains(coordinator.address, patient(10.0))
    end(coordinator, ada)
    with pytest.raises(FleetError, match="no coordinator answers at"):
        fleet_trains(coordinator.address, 0.1)


def test_too_few_do_not_go_on() -> None:
    coordinator = Coordinator(3)
    ada, bob, cyd = members = [member(coordinator, name, names=NAMES) for name in NAMES]
    at_once(*(lambda each=each: meet(each, 1) for each in members))
    kill(bob)
    cyd.leave()
    with pytest.raises(
        FleetError, match=r"^cluster bob is gone: .* and cluster cyd is gone: .*; fewer than 2 are left"
    ):
        meet(ada, 1)
    end(coordinator, ada)


def test_gateways_speak_as_often_as_a_less_patient_coordinator_wants() -> None:
    """As one that is started by hand may be."""
    coordinator = Coordinator(2, heartbeat_timeout_s=(heartbeat_s := patient(1.0)))
    both = [member(coordinator, name, heartbeat_timeout_s=1e6) for name in NAMES[:2]]
    time.sleep(2 * heartbeat_s)
    assert at_once(*(lambda each=each: hear(each, "still", 1) for each in both)) == [{"ada": 1, "bob": 1}] * 2
    end(coordinator, *both)


def test_a_silent_gateway_is_given_up_and_told() -> None:
    """Others hear of it without asking, and it hears of it when it can listen again."""
    coordinator = Coordinator(2, heartbeat_timeout_s=0.5)
    heard: list[tuple[str, str]] = []
    ada = member(coordinator, "ada", heartbeat_timeout_s=0.5, gone=lambda *news: heard.append(news))
    bob = member(coordinator, "bob", heartbeat_timeout_s=1e6)
    bob._beat_s = 1e6  # speaks too seldom
    deadline = time.monotonic() + patient(10.0)
    while not heard and time.monotonic() < deadline:
        time.sleep(0.01)
    assert heard == [("bob", "rank 0 was silent for 500 ms")]
    with pytest.raises(FleetError, match="cluster bob is gone: rank 0 was silent"):
        meet(ada, 1)
    with pytest.raises(FleetError, match="cluster bob was given up: rank 0 was silent for 500 ms"):
        meet(bob, 1)
    end(coordinator, ada, bob)


def test_another_coordinator_takes_over() -> None:
    """It answers who had asked the first, counts on, and knows who was there."""
    first = Coordinator(3)
    port = int(first.address.rpartition(":")[2])
    ada, bob, cyd = members = [member(first, name, names=NAMES) for name in NAMES]
    at_once(*(lambda each=each: meet(each, 1) for each in members))
    fleet = ada.fleet
    second: list[Coordinator] = []

    def replace() -> None:
        time.sleep(0.2)
        kill(bob)
        first.close()
        time.sleep(0.5)
        second.append(Coordinator(3, port=port))

    waiting, late, _ = at_once(
        lambda: meet(ada, 2, 30.0), lambda: (time.sleep(1.5), meet(cyd, 2, 30.0))[1], replace
    )
    assert waiting == late
    assert waiting.number == 2
    assert [*waiting.gone] == ["bob"]
    assert ada.fleet == fleet
    end(second[0], ada, cyd)


def test_a_cluster_may_call_again_within_a_moment() -> None:
    now = [0.0]
    roll = Roll(2, lambda: now[0])
    told: list[Any] = []
    ada, bob, again = (Caller(name, 0, name, "1", told.append) for name in ("ada", "bob", "bob"))
    for each in (ada, bob):
        roll.enter(each, rails=1)
    roll.ask(Question(ada, 1, 60.0), "x", "a", ("ada", "bob"))
    roll.lose(bob, "its connection closed")
    now[0] += 0.9
    roll.settle()
    assert told == []
    roll.enter(again, rails=1)
    now[0] += 5.0
    roll.ask(Question(again, 1, 60.0), "x", "b", ("ada", "bob"))
    assert told == [{"answer": 1, "heard": {"ada": "a", "bob": "b"}}] * 2


def test_a_coordinator_serves_another_start() -> None:
    """Whoever comes first waits for the others, and what was said in the start before does not count."""
    now = [0.0]
    roll = Roll(2, lambda: now[0])
    told: list[Any] = []
    for life in ("1", "2"):
        ada, bob = (Caller(name, 0, f"{name}{life}", "1", told.append) for name in ("ada", "bob"))
        for each in (ada, bob):
            roll.enter(each, rails=1)
            assert not roll.trains
            roll.ask(Question(each, 1, now[0] + 60.0), "facts", life, ("ada", "bob"), kept=True)
            now[0] += 5.0
            roll.settle()
        for each in (ada, bob):
            roll.visit(Visit(life, Question(each, 2, now[0] + 60.0), least=2))
        for each in (ada, bob):
            roll.lose(each, "it has left", for_good=True)
        now[0] += 5.0
    assert [message["heard"] for message in told if "heard" in message] == [
        {"ada": life, "bob": life} for life in "11112222"
    ]


def test_a_new_coordinator_hears_what_has_been_said() -> None:
    """The last one answered bob and died before it could answer ada."""
    roll = Roll(2)
    told: list[Any] = []
    ada, bob = (Caller(name, 0, name, "1", told.append) for name in ("ada", "bob"))
    roll.enter(bob, rails=1, meetings=3, members=("ada", "bob"))
    roll.remind("bob", "x", "b", ("ada", "bob"))
    roll.enter(ada, rails=1, meetings=3, members=("ada", "bob"))
    roll.ask(Question(ada, 1, 60.0), "x", "a", ("ada", "bob"))
    assert told == [{"answer": 1, "heard": {"ada": "a", "bob": "b"}}]


STRANGERS = {
    "nothing": b"",
    "http": b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
    "zeros": bytes(4096),
    "noise": os.urandom(4096),
    "greeting": b"moe_fragment fleet 1\n" + bytes(64),
    "large": HEAD.pack(2**32 - 1) + bytes(100),
}


@pytest.mark.parametrize("said", STRANGERS.values(), ids=STRANGERS)
def test_strangers_disturb_nobody(said: bytes) -> None:
    coordinator = Coordinator(1)
    port = int(coordinator.address.rpartition(":")[2])
    with socket.create_connection(("localhost", port)) as stranger:
        stranger.sendall(said)
        ada = member(coordinator, "ada", names=("ada",))
        assert hear(ada, "x", 1) == {"ada": 1}
    ada.leave()
    coordinator.close()


def test_another_secret_is_refused(monkeypatch: pytest.MonkeyPatch, tmp_path: Any) -> None:
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "right")
    coordinator = Coordinator(1)
    monkeypatch.setenv("MOE_FRAGMENT_SECRET", "wrong")
    with pytest.raises(
        FleetError, match=r"is not the coordinator of this fleet: it refused this end's secret"
    ):
        member(coordinator, "ada")
    (tmp_path / "secret").write_text("right\n")
    monkeypatch.setenv("MOE_FRAGMENT_SECRET_FILE", str(tmp_path / "secret"))
    member(coordinator, "ada").leave()
    coordinator.close()


def test_it_listens_where_it_is_known_only(monkeypatch: pytest.MonkeyPatch) -> None:
    """Debian has 127.0.1.1 for a host's own name: others are told something else, and must get through."""
    with listen("localhost", 0) as listener:
        assert listener.getsockname()[0] in ("127.0.0.1", "::1")
    with listen("127.0.0.1", 0) as listener:
        assert listener.getsockname()[0] == "127.0.0.1"
    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.1.1", 0))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    with listen("oregon-1", 0) as listener:
        assert listener.getsockname()[0] == "0.0.0.0"


def test_a_tunnel_without_a_coordinator_behind_it_is_no_stranger() -> None:
    """It takes the call and hangs up, until the next coordinator is there."""
    coordinator: list[Coordinator] = []
    with socket.create_server(("localhost", 0)) as tunnel:
        port = tunnel.getsockname()[1]

        def hang_up_twice() -> None:
            for _ in range(2):
                tunnel.accept()[0].close()
            tunnel.close()
            coordinator.append(Coordinator(1, port=port))

        ada, _ = at_once(lambda: member(f"localhost:{port}", "ada", names=("ada",)), hang_up_twice)
    assert hear(ada, "x", 1) == {"ada": 1}
    end(coordinator[0], ada)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        (None, "No such file or directory"),
        (" \n", "it is empty"),
        ("\0" * 9, "there are NUL bytes in it"),
        ("\xff", "'utf-8' codec can't decode byte 0xff in position 0: invalid start byte"),
    ],
)
def test_a_secret_that_is_none_is_refused(
    text: str | None, why: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    """Or a fleet that was meant to have one would be open."""
    path = tmp_path / "secret"
    if text is not None:
        path.write_text(text, encoding="latin-1")
    monkeypatch.setenv("MOE_FRAGMENT_SECRET_FILE", str(path))
    with pytest.raises(FleetError, match=f"^MOE_FRAGMENT_SECRET_FILE: {path} gives no secret: {why}$"):
        Coordinator(1)
