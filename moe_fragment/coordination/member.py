"""A gateway's end of its connection to the coordinator."""

from __future__ import annotations

import contextlib
import logging
import socket
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, wait
from dataclasses import dataclass
from typing import Any

from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.connect import DIAL_S, Direct, Way, dial
from moe_fragment.coordination.coordinator import BEATS
from moe_fragment.coordination.protocol import FleetError, Line, Message, watch_link
from moe_fragment.coordination.secret import fleet_secret, prove
from moe_fragment.units import format_duration

log = logging.getLogger(__name__)

_REMEMBERED = 2
"""Answered topics that a new coordinator hears: nobody can be further behind."""


_STOPPED = "the fleet was told to stop before it could let this cluster in"


@dataclass(frozen=True)
class Meeting:
    """Who takes part in a fleet's exchanges until the next meeting."""

    number: int
    heard: Mapping[str, Any]
    """What those who take part have said, by cluster."""
    doors: Mapping[str, Sequence[str]]
    """Where their gateways are, by cluster and rail."""
    gone: Mapping[str, str]
    """Clusters that took part before and do not any more, and why."""
    cuts: Sequence[Sequence[str]] = ()
    """Pairs of those who take part of which one could not reach the other before."""


@dataclass(frozen=True)
class _Question:
    message: Message
    asked_at_s: float
    timeout_s: float
    answer: Future[Message]

    def asked(self, number: int, activity: Activity) -> Message:
        left_s = max(0.0, activity.remaining_s(self.asked_at_s, self.timeout_s))
        return {**self.message, "ask": number, "timeout_s": left_s}


class Member:
    """Speaks now and then, so that the coordinator knows that this process is alive, and calls the next one.

    Args:
        way: to the coordinator, or its `host:port`.
        cluster: name of this one.
        names: of all clusters.
        rail, rails: which gateway this is, and of how many.
        life: what the gateways of one start of the cluster have in common.
        door: port at which other clusters reach this gateway, on the address that the coordinator is called from,
            `host:port`, or its office's address.
        heartbeat_timeout_s: silence after which a gateway counts as gone.
        patience_s: longest wait for the coordinator here.
        gone: called with the name of a cluster that others can no longer hear, and why.
        absent: called with the name of a cluster that calls nobody after the last meeting, why, and its number.
        activity: the progress that heartbeats report and receive.

    Raises:
        FleetError: no coordinator answers, or it refuses this cluster.
    """

    def __init__(
        self,
        way: Way | str,
        *,
        cluster: str,
        names: Sequence[str],
        rail: int,
        rails: int,
        life: str,
        door: str,
        heartbeat_timeout_s: float,
        patience_s: float,
        gone: Callable[[str, str], None],
        absent: Callable[[str, str, int], None] = lambda *_: None,
        activity: Activity | None = None,
    ) -> None:
        self._activity = activity or Activity()
        self._way = Direct(way) if isinstance(way, str) else way
        self.address = self._way.address
        self.fleet = ""
        """What all gateways of a coordinator's fleet have in common."""
        self._names = names
        self._cluster = cluster
        self._hello = {"cluster": cluster, "rail": rail, "rails": rails, "life": life}
        self._door = door
        self._heartbeat_s = heartbeat_timeout_s
        self._gone, self._absent = gone, absent
        self._meetings = 0
        self._lock = threading.Lock()
        self._questions: dict[int, _Question] = {}
        self._said: list[tuple[str, Any, list[str], bool]] = []
        self._members: list[str] = []
        self._waiting: set[str] = set()
        self.stops = False
        """Whether the fleet has been told to save and end."""
        self.is_late = False
        """Whether the fleet had begun, or was about to, when this process came."""
        self._asked = 0
        self._refused = ""
        self._left = False
        self._secret = fleet_secret()
        self._line = self._dial(patience_s)
        self._activity.send_heartbeat = self._try_heartbeat
        self._attends = threading.Thread(target=self._attend, name="member", daemon=True)
        self._attends.start()

    # -- questions ---------------------------------------------------------------------------------------------

    def hear(
        self,
        topic: str,
        value: Any,
        timeout_s: float,
        *,
        among: Sequence[str] = (),
        kept: bool = False,
        least: int = 0,
        spares: Sequence[str] = (),
        lacks: str,
        setting: str,
    ) -> dict[str, Any]:
        """Say `value` and hear what others say on the topic, by cluster.

        Args:
            topic: a name that is used once.
            value: anything that JSON can say.
            timeout_s: longest wait.
            among: who speaks; all clusters if empty.
            kept: clusters that come later hear what was said first, also what an earlier life of theirs has said.
            least: how many suffice when the time is over; 0 if all must speak.
            spares: clusters for which the others wait a moment only.
            lacks: what a cluster has not done that is not heard in time, for the error.
            setting: of the recipe that holds `timeout_s`, for the error.

        Raises:
            FleetError: a cluster is gone, or not heard in time.
        """
        among = [*(among or self._names)]
        question = {
            "topic": topic,
            "value": value,
            "among": among,
            "kept": kept,
            "least": least,
            "spares": [*spares],
        }
        answer = self._ask(question, timeout_s)
        if "heard" not in answer:
            raise self._missing(answer, among, lacks, timeout_s, setting)
        heard: dict[str, Any] = answer["heard"]
        with self._lock:
            self._said = [said for said in self._said if said[3]] + [
                said for said in self._said if not said[3]
            ][1 - _REMEMBERED :]
            if self._cluster in heard:  # else the others have begun without it
                self._said.append((topic, heard[self._cluster], [*heard], kept))
        return heard

    def meet(
        self,
        value: Any,
        timeout_s: float,
        *,
        joins: bool = False,
        welcomes: bool = False,
        least: int = 1,
        misses: Sequence[str] = (),
        gives_up: bool = False,
        setting: str = "fabric.quorum_timeout",
    ) -> Meeting:
        """Come together with the other clusters; whoever is gone takes part no more.

        Args:
            value: what the others are to hear.
            timeout_s: longest wait.
            joins: this cluster comes to a fleet that may train already, and waits to be let in.
            welcomes: newcomers may be let in now.
            least: how many clusters must be there.
            misses: clusters that this one could not reach since the last meeting.
            gives_up: whether it makes no links after the last meeting any more, as another one has failed to.
            setting: see `hear`.

        Raises:
            FleetError: too few are there, or one that is alive does not come in time.
        """
        visit = {
            "value": value,
            "joins": joins,
            "welcomes": welcomes,
            "least": least,
            "misses": [*misses],
            "gives_up": gives_up,
        }
        answer = self._ask(visit, timeout_s)
        if "heard" not in answer:
            raise self._missing(answer, self._names, "did not come to meet the others", timeout_s, setting)
        with self._lock:
            self._members = [*answer["heard"]]
            self._meetings = answer["meeting"]
        cuts = tuple(map(tuple, answer.get("cuts", ())))
        return Meeting(answer["meeting"], answer["heard"], answer["doors"], answer["gone"], cuts)

    @property
    def is_given_up(self) -> bool:
        """Whether the others have gone on without this cluster, or never let it in."""
        return bool(self._refused)

    @property
    def is_awaited(self) -> bool:
        """Whether a newcomer waits for the members to meet."""
        return bool(self._waiting)

    def _ask(self, message: Message, timeout_s: float) -> Message:
        question = _Question(message, time.monotonic(), timeout_s, Future())
        patience_s = (
            timeout_s + self._way.answer_s
        )  # the coordinator answers when the time is over, at the latest
        with self._lock:
            if self._refused:
                raise FleetError(self._refused)
            if self.stops and message.get("joins"):
                raise FleetError(_STOPPED)
            self._asked += 1
            number, line = self._asked, self._line
            self._questions[number] = question
        with contextlib.suppress(OSError):  # else the next coordinator is asked
            line.send(question.asked(number, self._activity))
        while (left_s := self._activity.remaining_s(question.asked_at_s, patience_s)) > 0:
            if wait([question.answer], left_s).done:
                break
        try:
            answer = question.answer.result(0)
        except TimeoutError:
            with self._lock:
                self._questions.pop(number, None)
            raise FleetError(
                f"the coordinator at {self.address} has not answered for {format_duration(patience_s)}"
            ) from None
        if "refused" in answer:
            raise FleetError(answer["refused"])
        return answer

    def _missing(
        self, answer: Message, among: Sequence[str], lacks: str, timeout_s: float, setting: str
    ) -> FleetError:
        """Who is not there, and why."""
        if "gone" in answer:
            lost = " and ".join(f"cluster {name} is gone: {why}" for name, why in answer["gone"].items())
            least = answer.get("least", len(self._names))
            few = "" if least == len(self._names) else f"; fewer than {least} are left (fabric.min_clusters)"
            return FleetError(f"{lost}{few}")
        missing = [name for name in among if name not in answer["said"]]
        return FleetError(
            f"cluster {' and '.join(missing)} {lacks} within {timeout_s:g} s ({setting}); "
            f"{len(answer['here'])} of {len(self._names)} clusters are here"
        )

    # -- the connection ----------------------------------------------------------------------------------------

    def _dial(self, patience_s: float) -> Line:
        return dial(self._way, patience_s, self._introduce, lambda: self._left)

    def _introduce(self, connection: socket.socket, timeout_s: float) -> Line:
        connection.settimeout(min(self._way.answer_s, timeout_s))
        prove(connection, self._secret, connecting=True)
        watch_link(connection, self._heartbeat_s)
        line = Line(connection)
        has_port_only = connection.family != socket.AF_UNIX and ":" not in self._door
        door = f"{connection.getsockname()[0]}:{self._door}" if has_port_only else self._door
        with self._lock:
            known = {
                "door": door,
                "meetings": self._meetings,
                "members": self._members,
                "said": self._said,
                "fleet": self.fleet,
            }
        line.send({**self._hello, **known})
        # A place that an earlier life seems to hold is free when that one has been silent for long enough.
        answer = line.receive(2 * self._heartbeat_s + self._way.answer_s)
        if answer is None:
            raise ConnectionError("it does not answer")
        if "refused" in answer:
            line.close()
            raise FleetError(answer["refused"])
        if not self.fleet:
            self.fleet, self.is_late = answer["fleet"], answer["late"]
        self.stops = self.stops or answer["stops"]
        # One that was started by hand knows no recipe.
        self._beat_s = min(self._heartbeat_s, answer["heartbeat_s"]) / BEATS
        return line

    def _heartbeat(self) -> None:
        flags = {
            "progress": self._activity.poll(waiting=bool(self._questions)),
            "loading": self._activity.is_loading,
        }
        self._line.send({name: True for name, is_set in flags.items() if is_set})

    def _try_heartbeat(self) -> None:
        with contextlib.suppress(OSError):  # `_attend` reconnects
            self._heartbeat()

    def _attend(self) -> None:
        """Listens, and speaks when it is time."""
        next_beat_s, heard_at_s = time.monotonic(), self._way.now()
        while True:
            try:
                if time.monotonic() >= next_beat_s:
                    self._heartbeat()
                    next_beat_s = time.monotonic() + self._beat_s
                message = self._line.receive(next_beat_s - time.monotonic())
                if message is not None:
                    heard_at_s = self._way.now()
                    self._take(message)
                elif time.monotonic() - next_beat_s > self._beat_s:
                    heard_at_s = self._way.now()  # this thread was stalled, not the coordinator
                elif self._way.now() - heard_at_s > self._heartbeat_s + self._beat_s:
                    raise ConnectionError(f"silent for {format_duration(self._heartbeat_s)}")
            except OSError as error:
                self._line.close()
                if self._left or self._refused:
                    return
                log.warning("the coordinator at %s is gone (%s); it is called again", self.address, error)
                try:
                    self._call_again()
                except FleetError as refused:
                    self._refuse(str(refused))
                    return
                next_beat_s, heard_at_s = time.monotonic(), self._way.now()

    def _take(self, message: Message) -> None:
        if "answer" in message:
            with self._lock:
                question = self._questions.pop(message["answer"], None)
                if "meeting" in message:
                    self._waiting.clear()  # who still waits is named again
            if question is not None:
                question.answer.set_result(message)
        elif "progress" in message:
            self._activity.peer_progress_at_s = time.monotonic()
        elif "stops" in message:
            self.stops = True
            with self._lock:
                waits = [number for number, each in self._questions.items() if each.message.get("joins")]
                let_in = [self._questions.pop(number) for number in waits]
            for question in let_in:
                question.answer.set_result({"refused": _STOPPED})
        elif "waits" in message:
            with self._lock:
                self._waiting.add(message["waits"])
        elif "gone" in message:
            self._gone(message["gone"], message["why"])
        elif "absent" in message:
            self._absent(message["absent"], message["why"], message["meeting"])
            if message.get("silent") and not self._way.shows_ends:
                self._gone(message["absent"], message["why"])
        elif "refused" in message and not self._refused:  # only the first refusal names the cause
            self._refuse(message["refused"])
            self._gone(self._cluster, message["refused"])

    def _refuse(self, why: str) -> None:
        with self._lock:
            self._refused = why
            questions, self._questions = self._questions, {}
        for question in questions.values():
            question.answer.set_result({"refused": why})

    def _call_again(self) -> None:
        line = self._dial(float("inf"))
        with self._lock:
            self._line = line
            if self._left:  # while it called
                line.hang_up()
            questions = dict(self._questions)
        with contextlib.suppress(OSError):  # `_attend` notices, and calls the next one
            for number, question in questions.items():
                line.send(question.asked(number, self._activity))

    def leave(self) -> None:
        """Say goodbye."""
        with self._lock:
            self._left = True
        with contextlib.suppress(OSError):
            self._line.send({"leave": True})
        self._line.hang_up()
        self._attends.join(DIAL_S)
