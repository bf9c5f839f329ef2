"""Test fabrics whose single-rank clusters are threads connected by socket pairs, with a fake coordinator."""

from __future__ import annotations

import faulthandler
import gc
import socket
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch

from moe_fragment.coordination import FleetError, Quorum
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.fabric import Fabric
from moe_fragment.fabric.lanes import Lane, LaneLayout
from moe_fragment.fabric.link import Link
from moe_fragment.fabric.rails import Rail
from moe_fragment.fabric.wire import Frame
from moe_fragment.topology import Topology
from tests.patience import scale_limit, scale_timeout

NAMES = ("ada", "bob", "cyd", "dan", "eve", "fay", "gus", "hal")
LARGE = 1 << 20
"""A message size that exceeds the socket buffer."""
Intercept = Callable[[bytes], bytes | None]


class TamperedLink(Link):
    """A link whose outgoing messages can be modified or dropped."""

    intercept: Intercept | None = None

    def __init__(self, connection: socket.socket, name: str) -> None:
        super().__init__(connection, name)
        weakref.finalize(self, connection.close)  # no test closes its fabrics

    def put(self, frame: Frame, body: torch.Tensor) -> None:
        """Queue the message after passing it through `intercept`."""
        super().put(frame, body)
        if self.intercept is not None:
            message = self.intercept(b"".join(self._first.outgoing))
            self._first.outgoing.clear()
            if message is not None:
                self._first.outgoing.append(memoryview(message))


class Network:
    """An in-memory stand-in for the coordinator and the network."""

    def __init__(self, size: int) -> None:
        self.quorum_id = 0
        self._members = {*NAMES[:size]}
        self._gone: dict[str, str] = {}
        self._changed = threading.Condition()
        self._values: dict[str, dict[str, Any]] = {}
        self._results: dict[int, Quorum | None] = {}
        self._kept: list[dict[str, Any]] = []
        """References to completed exchanges, so that their `id` is never reused."""
        self._pairs: dict[tuple[int, int, int, int], tuple[socket.socket, socket.socket]] = {}

    def all_gather(self, topic: str, name: str, value: Any, timeout_s: float) -> Quorum:
        """Wait for a value from every member. A rendezvous also includes the clusters that are waiting to join."""
        with self._changed:
            values = self._values.setdefault(topic, {})
            values[name] = value
            self._settle()
            if not self._changed.wait_for(lambda: id(values) in self._results, scale_timeout(timeout_s)):
                raise FleetError("the rendezvous timed out")
            if (result := self._results[id(values)]) is None:
                raise FleetError("another cluster was lost or requested a rendezvous")
            return result

    def lose(self, name: str) -> None:
        """Remove a cluster from the membership."""
        with self._changed:
            self._members.discard(name)
            self._gone[name] = "it was lost"
            self._settle()

    @property
    def has_pending_joiner(self) -> bool:
        """Whether a cluster is waiting to join."""
        return bool(self._values.get("rendezvous", {}).keys() - self._members)

    def _settle(self) -> None:
        meets = self._values.get("rendezvous", {}).keys() & self._members
        for topic, values in list(self._values.items()):
            if self._members <= values.keys():
                self.quorum_id += topic == "rendezvous"
                self._results[id(values)] = Quorum(self.quorum_id, values, {}, dict(self._gone))
                if topic == "rendezvous":
                    self._members, self._gone = {*values}, {}
            elif topic != "rendezvous" and (self._gone or meets - values.keys()):
                self._results[id(values)] = None
            else:
                continue
            del self._values[topic]
            self._kept.append(values)
        self._changed.notify_all()

    def end(self, quorum_id: int, kind: int, own: int, peer: int) -> socket.socket:
        """Return cluster `own`'s end of its socket pair with `peer`."""
        first, second = sorted((own, peer))
        with self._changed:
            key = quorum_id, kind, first, second
            if key not in self._pairs:
                self._pairs[key] = socket.socketpair()
                return self._pairs[key][own > peer]
            return self._pairs.pop(key)[own > peer]


class FakeMembership:
    """A stand-in for both `Membership` and its coordinator client."""

    def __init__(self, network: Network, index: int) -> None:
        self.network, self._index = network, index
        self.client = self
        self.links: list[dict[int, TamperedLink]] = [{}, {}]
        """The main and side links of the current quorum."""
        self.next: list[Intercept | None] = [None, None]
        """The interceptors to install on the next quorum's main and side links."""

    stop_requested = is_evicted = False
    retiring = None

    @property
    def has_pending_joiner(self) -> bool:
        return self.network.has_pending_joiner

    def wait_for_lease(self) -> None:
        """Return at once, because this network never drops a cluster."""

    def all_gather(self, topic: str, value: Any, timeout_s: float, **_options: Any) -> Any:
        return self.network.all_gather(topic, NAMES[self._index], value, timeout_s).reports

    def rendezvous(self, value: Any, timeout_s: float, **_options: Any) -> Quorum:
        return self.network.all_gather("rendezvous", NAMES[self._index], value, timeout_s)

    def connect(self, quorum: Quorum) -> list[dict[int, TamperedLink]]:
        """Create new main and side links to the quorum's clusters."""
        peers = [peer for peer, name in enumerate(NAMES) if name in quorum.reports and peer != self._index]
        self.links = [
            {
                peer: TamperedLink(self.network.end(quorum.number, kind, self._index, peer), NAMES[peer])
                for peer in peers
            }
            for kind in (0, 1)
        ]
        for links, intercept in zip(self.links, self.next, strict=True):
            for link in links.values():
                link.intercept = intercept
        self.next = [None, None]
        return self.links

    def leave(self) -> None:
        self.network.lose(NAMES[self._index])

    def close(self) -> None:
        """Do nothing; there is no object store to flush."""


def fabrics(
    size: int,
    *,
    timeout_s: float = 10.0,
    patience_s: float = 0.0,
    topology: Topology | None = None,
    key: str = "",
) -> list[Fabric]:
    """Create connected fabrics for `size` clusters. Links are emulated if a topology is given."""
    network = Network(size)
    emulators = [
        LinkEmulator(topology, index, key=key) if topology is not None else None for index in range(size)
    ]
    return [
        _fabric(network, index, size, timeout_s, emulator, patience_s)
        for index, emulator in enumerate(emulators)
    ]


def back(lost: Fabric, *, timeout_s: float = 10.0) -> Fabric:
    """Create a new fabric for a cluster that has left. Call its `join` to rejoin the fleet."""
    membership: Any = lost._gateway.member
    return _fabric(membership.network, lost.cluster, lost.clusters, timeout_s, None)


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
            timeout_s=scale_limit(timeout_s),
            patience_s=scale_limit(patience_s),
            emulator=emulator,
        )
        for _ in range(2)
    )
    fabric.attach(rail, FakeMembership(network, index), (emulator,), side)  # type: ignore[arg-type]
    return fabric


def together(fabrics_C: list[Fabric], act: Callable[[Fabric], Any]) -> list[Any]:
    """Run `act` concurrently on every cluster. Return the results in order, or raise the first error."""
    results: list[Any] = [None] * len(fabrics_C)
    errors: list[BaseException] = []

    def run(index: int) -> None:
        try:
            results[index] = act(fabrics_C[index])
        except BaseException as error:
            errors.append(error)

    threads = [threading.Thread(target=run, args=(index,), daemon=True) for index in range(len(fabrics_C))]
    # `torch.get_rng_state` allocates while it holds the generator's lock. A garbage collection there can pass the GIL
    # to a thread that waits for this lock without releasing the GIL, and then not even a timeout fires.
    gc.disable()
    try:
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(scale_timeout(60.0))
    finally:
        gc.enable()
    if errors:
        raise errors[0]
    if any(thread.is_alive() for thread in threads):
        faulthandler.dump_traceback(2)
        raise AssertionError("the clusters deadlocked")
    return results


class FaultInjector:
    """Injects faults into one cluster's links."""

    def __init__(self, fabric: Fabric, *, side: bool) -> None:
        self._rail: Any = fabric._gateway.side if side else fabric._gateway.rail
        self._membership: Any = fabric._gateway.member
        self._side = side

    def tamper(self, intercept: Intercept) -> None:
        """Modify or drop outgoing messages on the current links, or on the first links if none exist yet."""
        if not (links := self._membership.links[self._side]):
            self._membership.next[self._side] = intercept
        for link in links.values():
            link.intercept = intercept

    def drop(self) -> None:
        """Close the links."""
        self._rail.drop()


def ends_of(fabric: Fabric, *, side: bool = False) -> FaultInjector:
    """Return a fault injector for the fabric's main or side rail."""
    return FaultInjector(fabric, side=side)
