"""Two or more clusters of one rank each as threads of one process, joined by socket pairs, with no coordinator."""

from __future__ import annotations

import faulthandler
import socket
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch

from moe_fragment.coordination import FleetError, Meeting
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.lanes import Lane, LaneLayout
from moe_fragment.fabric.link import Link
from moe_fragment.fabric.rails import Rail
from moe_fragment.fabric.wire import Frame
from moe_fragment.topology import Topology
from tests.patience import patient

NAMES = ("ada", "bob", "cyd", "dan", "eve", "fay", "gus", "hal")
LARGE = 1 << 20
"""More bytes than a socket holds."""
Intercept = Callable[[bytes], bytes | None]


class TamperedLink(Link):
    """Its outgoing messages may be changed or swallowed."""

    intercept: Intercept | None = None

    def __init__(self, connection: socket.socket, name: str) -> None:
        super().__init__(connection, name)
        weakref.finalize(self, connection.close)  # no test closes its fabrics

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        """Have what has become of the message sent."""
        super().put(frame, body)
        if self.intercept is not None:
            message = self.intercept(b"".join(self._first.outgoing))
            self._first.outgoing.clear()
            if message is not None:
                self._first.outgoing.append(memoryview(message))


class Network:
    """Where the threads meet."""

    def __init__(self, size: int) -> None:
        self.meetings = 0
        self._members = {*NAMES[:size]}
        self._gone: dict[str, str] = {}
        self._changed = threading.Condition()
        self._said: dict[str, dict[str, Any]] = {}
        self._heard: dict[int, Meeting | None] = {}
        self._kept: list[dict[str, Any]] = []
        """So that no two have the same `id`."""
        self._pairs: dict[tuple[int, int, int, int], tuple[socket.socket, socket.socket]] = {}

    def hear(self, topic: str, name: str, value: Any, timeout_s: float) -> Meeting:
        """What all members say, once they have; at a meeting those who join them too."""
        with self._changed:
            said = self._said.setdefault(topic, {})
            said[name] = value
            self._settle()
            if not self._changed.wait_for(lambda: id(said) in self._heard, patient(timeout_s)):
                raise FleetError("the clusters did not meet")
            if (heard := self._heard[id(said)]) is None:
                raise FleetError("another cluster is gone, or meets the others")
            return heard

    def lose(self, name: str) -> None:
        """A cluster is gone."""
        with self._changed:
            self._members.discard(name)
            self._gone[name] = "it was lost"
            self._settle()

    @property
    def is_awaited(self) -> bool:
        """Whether somebody waits to join the members."""
        return bool(self._said.get("meeting", {}).keys() - self._members)

    def _settle(self) -> None:
        meets = self._said.get("meeting", {}).keys() & self._members
        for topic, said in list(self._said.items()):
            if self._members <= said.keys():
                self.meetings += topic == "meeting"
                self._heard[id(said)] = Meeting(self.meetings, said, {}, dict(self._gone))
                if topic == "meeting":
                    self._members, self._gone = {*said}, {}
            elif topic != "meeting" and (self._gone or meets - said.keys()):
                self._heard[id(said)] = None
            else:
                continue
            del self._said[topic]
            self._kept.append(said)
        self._changed.notify_all()

    def end(self, meeting: int, place: int, own: int, peer: int) -> socket.socket:
        """This cluster's end of a connection."""
        first, second = sorted((own, peer))
        with self._changed:
            key = meeting, place, first, second
            if key not in self._pairs:
                self._pairs[key] = socket.socketpair()
                return self._pairs[key][own > peer]
            return self._pairs.pop(key)[own > peer]


class Attendance:
    """What a fabric needs of its membership."""

    def __init__(self, network: Network, index: int) -> None:
        self.network, self._index = network, index
        self.links: list[dict[int, TamperedLink]] = [{}, {}]
        """Those of the last meeting."""
        self.next: list[Intercept | None] = [None, None]
        """What happens to the messages of those of the next one."""

    stops = False

    @property
    def is_awaited(self) -> bool:
        """Whether somebody waits to join."""
        return self.network.is_awaited

    def hear(self, topic: str, value: Any, timeout_s: float, **_options: Any) -> Any:
        """What all clusters say."""
        return self.network.hear(topic, NAMES[self._index], value, timeout_s).heard

    def meet(self, value: Any, timeout_s: float, **_options: Any) -> Meeting:
        """Who is there."""
        return self.network.hear("meeting", NAMES[self._index], value, timeout_s)

    def connect(self, meeting: Meeting) -> list[dict[int, TamperedLink]]:
        """New links, for steps and for what outlasts them."""
        peers = [peer for peer, name in enumerate(NAMES) if name in meeting.heard and peer != self._index]
        self.links = [
            {
                peer: TamperedLink(self.network.end(meeting.number, place, self._index, peer), NAMES[peer])
                for peer in peers
            }
            for place in (0, 1)
        ]
        for links, intercept in zip(self.links, self.next, strict=True):
            for link in links.values():
                link.intercept = intercept
        self.next = [None, None]
        return self.links

    def leave(self) -> None:
        """The others hear it."""
        self.network.lose(NAMES[self._index])

    def close(self) -> None:
        """There is nothing to wait for."""


def fabrics(
    size: int,
    *,
    timeout_s: float = 10.0,
    patience_s: float = 0.0,
    topology: Topology | None = None,
    key: str = "",
) -> list[Fabric]:
    """Connected fabrics of `size` clusters; with a topology their links are emulated."""
    network = Network(size)
    emulators = [
        LinkEmulator(topology, index, key=key) if topology is not None else None for index in range(size)
    ]
    return [
        _fabric(network, index, size, timeout_s, emulator, patience_s)
        for index, emulator in enumerate(emulators)
    ]


def back(lost: Fabric, *, timeout_s: float = 10.0) -> Fabric:
    """Another life of a cluster that has left: `join` it to the others."""
    attendance: Any = lost._member
    return _fabric(attendance.network, lost.cluster, lost.clusters, timeout_s, None)


def _fabric(
    network: Network,
    index: int,
    size: int,
    timeout_s: float,
    emulator: LinkEmulator | None,
    patience_s: float = 0.0,
) -> Fabric:
    names, meter = NAMES[:size], ByteMeter()
    fabric = Fabric(
        cluster=index,
        names=names,
        lane=Lane(LaneLayout(0, (0,)), 0, None),
        control=None,
        meter=meter,
        emulated=emulator is not None,
        min_clusters=1,
    )
    rail, side = (
        Rail(
            names=names,
            meter=meter,
            timeout_s=patient(timeout_s),
            patience_s=patient(patience_s),
            emulator=emulator,
        )
        for _ in range(2)
    )
    fabric.attach(rail, Attendance(network, index), (emulator,), side)  # type: ignore[arg-type]
    return fabric


def together(fabrics_C: list[Fabric], act: Callable[[Fabric], Any]) -> list[Any]:
    """Run `act` on every cluster at once, each in a thread of its own; returns results in order, or raises."""
    results: list[Any] = [None] * len(fabrics_C)
    errors: list[BaseException] = []

    def run(index: int) -> None:
        try:
            results[index] = act(fabrics_C[index])
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(index,), daemon=True) for index in range(len(fabrics_C))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(patient(60.0))
    if errors:
        raise errors[0]
    if any(thread.is_alive() for thread in threads):
        faulthandler.dump_traceback(2)
        raise AssertionError("the clusters wait for each other")
    return results


class Ends:
    """A cluster's ends of its links."""

    def __init__(self, fabric: Fabric, *, side: bool) -> None:
        self._rail: Any = fabric._side if side else fabric._rail
        self._attendance: Any = fabric._member
        self._side = side

    def tamper(self, intercept: Intercept) -> None:
        """Change or swallow what is sent, until the clusters meet anew; before they have met, after that."""
        if not (links := self._attendance.links[self._side]):
            self._attendance.next[self._side] = intercept
        for link in links.values():
            link.intercept = intercept

    def drop(self) -> None:
        """Close them."""
        self._rail.drop()


def ends_of(fabric: Fabric, *, side: bool = False) -> Ends:
    """Those of a fabric's rail, or of its side rail."""
    return Ends(fabric, side=side)
