"""Who is in a fleet, and what its clusters have said to all: what a coordinator knows, without the network.

A cluster is there while every gateway of it is. On a topic, all hear what everybody has said once everybody has. Who is
in the fleet changes at meetings only: its members come together as soon as one of them misses another, and who is gone
by then is a member no more. A cluster that comes to a fleet that trains already waits until the members meet to welcome
it. One whose connection closes has a moment to call again, as it does when only the coordinator's link was cut.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from typing import Any

from moe_fragment.coordination.protocol import Message

CALL_AGAIN_S = 1.0
"""How long a cluster may be without a connection before it counts as gone."""
_LOADING_SILENCE_S = 60.0
"""The minimum heartbeat time-out of a gateway that is loading a model or a checkpoint."""
_SPARE_S = 10.0
"""How long a fleet waits for a cluster that it can begin without."""
_CHANCES = 2
"""Meetings in a row after which two clusters have missed each other when one of them is left out."""
_LEFT_OUT_S, _LONGEST_OUT_S = 30.0, 1800.0
"""How long a cluster waits that was left out, at first and at most: each try costs the others time."""


@dataclass(eq=False)
class Caller:
    """A gateway's connection, which `tell` sends to."""

    cluster: str
    rail: int
    life: str
    door: str
    """`host:port` where the gateways of other clusters reach this one."""
    tell: Callable[[Message], None]
    heard_at_s: float = 0.0
    is_loading: bool = False
    has_peer_progress: bool = False
    """Whether another gateway has reported progress since this one's last heartbeat."""

    def silence_limit_s(self, timeout_s: float) -> float:
        """Return the heartbeat time-out that applies to this gateway now."""
        return max(timeout_s, _LOADING_SILENCE_S) if self.is_loading else timeout_s


@dataclass
class Place:
    """A cluster of the fleet, by name; it keeps the place when it is gone."""

    life: str = ""
    callers: dict[int, Caller] = field(default_factory=dict)
    rails: int = 1
    member: bool = False
    """Whether it took part in the last meeting."""
    lost_at_s: float | None = None
    """Since when a gateway is missing; None while all are there."""
    why: str = "it has not joined"
    left_out: int = 0
    """How often others could not reach it."""
    waits_until_s: float = 0.0
    """When it may be let in again."""
    told: bool = False
    """Whether the others know that it is gone."""


@dataclass
class Question:
    """Of one cluster, which waits for the answer."""

    caller: Caller
    number: int
    expires_at_s: float
    timeout_s: float = 0.0
    """The time-out that restarts when a member reports progress."""


@dataclass
class Topic:
    """What clusters are about to hear from each other."""

    among: frozenset[str]
    """Whom they want to hear."""
    kept: bool = False
    """Whether it stays for those who come later."""
    least: int = 0
    """How many suffice when one of them has waited for long enough; 0 if all must speak."""
    spares: set[str] = field(default_factory=set)
    """For whom the others wait a moment only."""
    spared_at_s: float = math.inf
    """Since when nobody else is missing."""
    said: dict[str, Any] = field(default_factory=dict)
    askers: dict[str, Question] = field(default_factory=dict)


@dataclass
class Visit:
    """A cluster that comes to a meeting, or waits to be let in."""

    value: Any
    question: Question
    joins: bool = False
    """Whether it wants to be let in."""
    welcomes: bool = False
    """Whether newcomers may come to this meeting."""
    least: int = 1
    """How many clusters it wants to be there."""
    misses: frozenset[str] = frozenset()
    """Whom it could not reach after the last meeting."""
    gives_up: bool = False
    """Whether it makes no links after the last meeting any more, though it misses nobody itself."""
    announced: bool = False
    """Whether the members know that it waits."""


class Roll:
    """Answers questions as soon as they can be answered.

    Args:
        clusters: how many the fleet begins with.
        now: the time, in seconds.
        call_again_s: see `CALL_AGAIN_S`.
    """

    def __init__(
        self, clusters: int, now: Callable[[], float] = time.monotonic, call_again_s: float = CALL_AGAIN_S
    ) -> None:
        self._clusters = clusters
        self._call_again_s = call_again_s
        self._now = now
        self._places: dict[str, Place] = {}
        self._topics: dict[str, Topic] = {}
        self._visits: dict[str, Visit] = {}
        self._first: frozenset[str] | None = None
        """Who begins, where that is not everybody."""
        self._cuts: dict[frozenset[str], int] = {}
        """Pairs of clusters that have not reached each other, and after how many meetings in a row."""
        self.stops = False
        """Whether everybody is to end, whoever comes later too."""
        self.meetings = 0
        """How many the fleet has had. A coordinator that is started anew hears it from the clusters."""

    # -- coming and going --------------------------------------------------------------------------------------

    @property
    def trains(self) -> bool:
        """Whether the fleet has begun."""
        return any(place.member and place.lost_at_s is None for place in self._places.values())

    def comes_late(self, cluster: str) -> bool:
        """Whether it comes to a fleet that has begun, or is about to without it."""
        return self.trains or (self._first is not None and cluster not in self._first)

    def holder(self, cluster: str, life: str) -> Caller | None:
        """A gateway of another life of a cluster that is still connected."""
        place = self._places.get(cluster)
        if place is None or place.life == life:
            return None
        return next(iter(place.callers.values()), None)

    def enter(self, caller: Caller, *, rails: int, meetings: int = 0, members: Collection[str] = ()) -> None:
        """A gateway has called, and nobody else holds its place.

        Args:
            caller: the gateway.
            rails: how many its cluster has.
            meetings, members: the last meeting that it has been at, and who else was there.
        """
        known = self._places.get(caller.cluster)
        begins = not meetings and (known is None or known.life != caller.life)
        if begins and not any(place.callers for place in self._places.values()):
            # Another start of the fleet: who took part in the one before is not missing from it.
            self._places, self._topics, self._visits, self._first = {}, {}, {}, None
        if meetings > self.meetings:  # this coordinator is new
            self.meetings = meetings
            for name in members:
                # Who is alive calls soon.
                missing = Place(lost_at_s=self._now() + self._call_again_s, why="it has not called again")
                self._places.setdefault(name, missing).member = True
        place = self._places.setdefault(caller.cluster, Place())
        if place.life != caller.life:
            place.member = place.member and not place.life and bool(meetings)
            place.life, place.callers, place.rails = caller.life, {}, rails
            place.lost_at_s, place.told = None, False
            self._visits.pop(caller.cluster, None)
            for topic in self._topics.values():
                topic.askers.pop(caller.cluster, None)
                if not topic.kept:
                    topic.said.pop(caller.cluster, None)
        place.callers[caller.rail] = caller
        caller.heard_at_s = self._now()
        if len(place.callers) == place.rails:
            place.lost_at_s = None

    def lose(self, caller: Caller, why: str, *, for_good: bool = False) -> None:
        """Its connection has ended.

        Args:
            caller: of this connection.
            why: part of a sentence about the cluster.
            for_good: it will not call again.
        """
        place = self._places.get(caller.cluster)
        if place is None or place.callers.get(caller.rail) is not caller:
            return  # it has called again already
        del place.callers[caller.rail]
        if place.lost_at_s is None or for_good:
            place.lost_at_s = self._now() - (self._call_again_s if for_good else 0.0)
            place.why = why
        self.settle()

    def silent(self, timeout_s: float) -> list[Caller]:
        """Gateways that nothing was heard of for so long."""
        return [
            caller
            for place in self._places.values()
            for caller in place.callers.values()
            if self._now() - caller.heard_at_s > caller.silence_limit_s(timeout_s)
        ]

    def record_progress(self, caller: Caller) -> None:
        """Restart the time-outs of the gateways that may be waiting for this one; see `Activity`."""
        own = self._places.get(caller.cluster)
        if own is None or (self.comes_late(caller.cluster) and not own.member):
            return  # no member waits for a cluster that has not been admitted
        for place in self._places.values():
            for other in place.callers.values():
                other.has_peer_progress |= other is not caller
        questions = [question for topic in self._topics.values() for question in topic.askers.values()]
        for question in (*questions, *(visit.question for visit in self._visits.values())):
            if question.caller is not caller:
                question.expires_at_s = max(question.expires_at_s, self._now() + question.timeout_s)

    def forgive(self) -> None:
        """Count everybody as heard just now: it was this process that did not listen."""
        for place in self._places.values():
            for caller in place.callers.values():
                caller.heard_at_s = self._now()

    @property
    def doors(self) -> frozenset[str]:
        """Of all gateways that are connected."""
        return frozenset(caller.door for place in self._places.values() for caller in place.callers.values())

    def stop(self) -> None:
        """Tell everybody to end."""
        self.stops = True
        self.tell_others("", {"stops": True})

    def tell_others(self, cluster: str, message: Message) -> None:
        """Tell all other clusters."""
        for name, place in self._places.items():
            if name != cluster:
                for caller in place.callers.values():
                    caller.tell(message)

    # -- questions ---------------------------------------------------------------------------------------------

    def ask(
        self,
        question: Question,
        topic: str,
        value: Any,
        among: Sequence[str],
        *,
        kept: bool = False,
        least: int = 0,
        spares: Collection[str] = (),
    ) -> None:
        """A cluster says `value` and wants to hear what all of `among` have to say on the same topic.

        Of what is kept for those who come later, what was said first holds. With `least` so many suffice in the end;
        after a moment all but `spares` do: then the fleet begins with them.
        """
        found = self._topics.setdefault(topic, Topic(frozenset(among), kept, least))
        if not (found.kept and found.among <= found.said.keys()):
            found.said[question.caller.cluster] = value
        found.askers[question.caller.cluster] = question
        found.spares.update(spares)
        self.settle()

    def remind(
        self, cluster: str, topic: str, value: Any, among: Sequence[str], *, kept: bool = False
    ) -> None:
        """What a cluster has told an earlier coordinator, and was answered; others may not have been."""
        self._topics.setdefault(topic, Topic(frozenset(among), kept)).said[cluster] = value

    def visit(self, visit: Visit) -> None:
        """A member comes to meet the others, or a newcomer waits to be let in."""
        cluster = visit.question.caller.cluster
        if self.trains and not self._places[cluster].member and not visit.joins:
            visit.question.caller.tell({"refused": f"the fleet went on without cluster {cluster}"})
            return
        self._visits[cluster] = visit
        if (visit.misses or visit.gives_up) and not visit.joins:
            # Others may still wait for it to call them after the last meeting.
            missed = " and ".join(sorted(visit.misses))
            why = f"it cannot reach cluster {missed}" if missed else "it has given this up"
            self.tell_others(cluster, {"absent": cluster, "why": why, "meeting": self.meetings})
        self.settle()

    def settle(self) -> None:
        """Answer what can be answered now; to be called now and then."""
        gone = self._gone()
        self._announce(gone)
        for name, topic in list(self._topics.items()):
            missing = topic.among - topic.said.keys()
            if not missing:
                self._answer_all(topic.askers, {"heard": topic.said})
                if not topic.kept:
                    del self._topics[name]
            elif lost := {cluster: gone[cluster] for cluster in sorted(missing) if cluster in gone}:
                self._answer_all(topic.askers, {"gone": lost})
            elif elsewhere := sorted(
                name for name in missing if name in self._visits and not self._visits[name].joins
            ):
                self._answer_all(topic.askers, {"gone": dict.fromkeys(elsewhere, "it has given this up")})
            elif self._suffices(topic, missing):
                self._first = topic.among = frozenset(topic.said)
                self._answer_all(topic.askers, {"heard": topic.said})
            else:
                for cluster in self._expired(topic.askers, topic.said):
                    del topic.askers[cluster]
        self._meet(gone)

    def _suffices(self, topic: Topic, missing: Collection[str]) -> bool:
        """Whether the fleet begins with those who have spoken."""
        if topic.spares.issuperset(missing):
            topic.spared_at_s = min(topic.spared_at_s, self._now())
            return bool(topic.said) and self._now() - topic.spared_at_s > _SPARE_S
        return bool(topic.least) and len(topic.said) >= topic.least and bool(self._late(topic.askers))

    def _announce(self, gone: dict[str, str]) -> None:
        """Tell the others who is gone, and whom they are to let in."""
        for name, why in gone.items():
            if not self._places[name].told:
                self._places[name].told = True
                never_called = not self._places[name].life
                absent = {"absent": name, "why": why, "meeting": self.meetings, "silent": never_called}
                self.tell_others(name, absent)
        for name, visit in self._visits.items():
            if visit.joins and not visit.announced and self.trains and self._may_come(name):
                visit.announced = True
                self.tell_others(name, {"waits": name})

    def _may_come(self, name: str) -> bool:
        return self._now() >= self._places[name].waits_until_s

    def _meet(self, gone: dict[str, str]) -> None:
        """Hold the meeting if everybody who is to come has come."""
        visits = {name: visit for name, visit in self._visits.items() if name not in gone}
        members = {name for name, place in self._places.items() if place.member}
        awaited = {name for name in members if name not in gone}
        if not awaited:  # the fleet begins
            members = awaited = set(self._first or self._places)
            enough = len(self._first or range(self._clusters))
            if len(awaited & visits.keys()) < enough:
                self._meet_in_vain(gone, members, enough)
                return
        here = {name: visit for name, visit in visits.items() if name in awaited}
        least = max((visit.least for visit in here.values()), default=1)
        if late := sorted(awaited - here.keys()):
            if len(here) < least or not self._late({name: visit.question for name, visit in here.items()}):
                self._expire_visits()
                return
            gone = gone | dict.fromkeys(late, "it did not come to meet the others in time")
            for name in late:
                for caller in self._places[name].callers.values():
                    caller.tell({"refused": f"the others go on without cluster {name}: {gone[name]}"})
        gone = gone | self._leave_out(here)
        if all(visit.welcomes for visit in here.values()):
            here |= {name: visit for name, visit in visits.items() if visit.joins and self._may_come(name)}
        if len(here) < least:
            self._meet_in_vain(gone, members, least)
            return
        self.meetings += 1
        for name, place in self._places.items():
            place.member = name in here
        doors = {
            name: [place.callers[rail].door for rail in sorted(place.callers)]
            for name, place in self._places.items()
            if name in here
        }
        answer = {
            "heard": {name: visit.value for name, visit in here.items()},
            "doors": doors,
            "meeting": self.meetings,
            "gone": {name: gone[name] for name in sorted(members) if name in gone},
            "cuts": [sorted(pair) for pair in self._cuts if pair <= here.keys()],
        }
        self._visits = {name: visit for name, visit in visits.items() if name not in here}
        self._answer_all({name: visit.question for name, visit in here.items()}, answer)
        for visit in self._visits.values():  # whoever has just met has forgotten it
            visit.announced = False

    def _leave_out(self, here: dict[str, Visit]) -> dict[str, str]:
        """Take clusters out of those that are here until all that are left reach each other; returns why, by name."""
        missed = {
            frozenset((name, other))
            for name, visit in here.items()
            for other in visit.misses
            if other in here
        }
        self._cuts = {pair: self._cuts.get(pair, 0) + 1 for pair in missed}
        cuts = [sorted(pair) for pair, meetings in self._cuts.items() if meetings >= _CHANCES]
        why: dict[str, str] = {}
        order = list(self._places)
        while cuts:
            # Who misses most; of two that miss each other the one that has joined later.
            out = max(here, key=lambda name: (sum(name in pair for pair in cuts), order.index(name)))
            others = " and ".join(
                sorted(name for pair in cuts if out in pair for name in pair if name != out)
            )
            why[out] = f"it and cluster {others} cannot reach each other"
            cuts = [pair for pair in cuts if out not in pair]
            place = self._places[out]
            place.left_out += 1
            wait_s = min(_LEFT_OUT_S * 2 ** (place.left_out - 1), _LONGEST_OUT_S)
            place.waits_until_s = self._now() + wait_s
            here.pop(out).question.caller.tell(
                {"refused": f"the others go on without cluster {out}: {why[out]}"}
            )
            del self._visits[out]
        return why

    def _meet_in_vain(self, gone: dict[str, str], members: Collection[str], least: int) -> None:
        """Too few are there: say who is gone, or when it is too late who has not come."""
        lost = {name: gone[name] for name in sorted(members) if name in gone}
        if not lost:
            self._expire_visits()
            return
        self._answer_all(
            {name: visit.question for name, visit in self._visits.items()}, {"gone": lost, "least": least}
        )
        self._visits = {}

    def _expire_visits(self) -> None:
        questions = {name: visit.question for name, visit in self._visits.items()}
        for cluster in self._expired(questions, self._visits):
            del self._visits[cluster]

    def _gone(self) -> dict[str, str]:
        """Clusters that were there and will not be back in a moment, and why."""
        latest = self._now() - self._call_again_s
        return {
            cluster: place.why
            for cluster, place in self._places.items()
            if place.lost_at_s is not None and place.lost_at_s <= latest
        }

    def _answer_all(self, questions: dict[str, Question], answer: Message) -> None:
        for question in questions.values():
            question.caller.tell({"answer": question.number, **answer})
        questions.clear()

    def _late(self, questions: dict[str, Question]) -> list[str]:
        return [name for name, question in questions.items() if self._now() > question.expires_at_s]

    def _expired(self, questions: dict[str, Question], said: Collection[str]) -> list[str]:
        """Clusters that have waited for long enough; they are told who has spoken."""
        late = self._late(questions)
        here = sorted(cluster for cluster, place in self._places.items() if place.lost_at_s is None)
        for name in late:
            question = questions[name]
            question.caller.tell({"answer": question.number, "said": sorted(said), "here": here})
        return late
