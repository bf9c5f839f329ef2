"""Runs the product's coordinator, election and sessions on the simulated network.

These classes stand in for the threads and sockets of `Coordinator`, `LeaderElection` and `Member`. Every decision about
membership and leases is made by the product's code.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Sequence

from moe_fragment.coordination.election_log import Leadership, LeaderWatch, give_up_lease, read_latest
from moe_fragment.coordination.lease import Lease
from moe_fragment.coordination.membership_state import RECONNECT_GRACE_S
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.records import Gateway
from moe_fragment.coordination.service import CoordinatorService
from moe_fragment.coordination.session import Session
from tests.simulation.network import CLOSED, INBOX, Channel, Host, Store
from tests.simulation.scheduler import HEARTBEAT_S, Machine, Scheduler, Task

_BEAT_S = HEARTBEAT_S / 4


class Failure(Exception):
    """Ends an attempt, as a `FleetError` does."""


class Server:
    """One life of a coordinator."""

    def __init__(self, host: Host, clusters: int, log: Leadership | None = None) -> None:
        self.host = host
        grace_s = RECONNECT_GRACE_S if log is None else HEARTBEAT_S / 2
        self.service = CoordinatorService(clusters, HEARTBEAT_S, host.clock.now, grace_s=grace_s, log=log)
        self.is_open = True
        self._replies: list[Channel] = []
        self._registered: set[Gateway] = set()
        self._waiting: dict[Gateway, tuple[Message, float]] = {}
        """The greetings that wait until another attempt of their cluster has shown to be alive or dead."""
        host.spawn(self._watch())

    def connect(self, client: Host, hello: Message, on_message: Callable[[Message | None], None]) -> Channel:
        """Open a connection, send the greeting, and return the client's end."""
        replies = Channel(self.host, client, on_message)
        self._replies.append(replies)
        gateway = Gateway(hello["cluster"], 0, hello["life"], hello["life"], replies.send)
        requests = Channel(client, self.host, lambda message: self._receive(gateway, message))
        requests.send(hello)
        return requests

    def close(self) -> None:
        self.is_open = False
        for replies in self._replies:
            replies.send(CLOSED)

    def _receive(self, gateway: Gateway, message: Message | None) -> None:
        if not self.is_open:
            return
        if message is CLOSED or "leave" in message:
            self._waiting.pop(gateway, None)
            if gateway in self._registered:
                self._registered.remove(gateway)
                self.service.disconnect(gateway, has_left=message is not CLOSED)
        elif gateway in self._registered:
            self.service.receive(gateway, message)
        elif "life" in message and not self.service.refuse_if_dismissed(gateway):
            self._admit(gateway, message, self.host.clock.now())

    def _admit(self, gateway: Gateway, hello: Message, since_s: float) -> None:
        holder = self.service.state.other_attempt(gateway.cluster, gateway.attempt)
        if holder is None:
            if self.service.register(gateway, hello):
                self._registered.add(gateway)
        elif holder.last_seen_s > since_s:
            gateway.send({"refused": "another launcher is running this cluster"})
        else:
            self._waiting[gateway] = (hello, since_s)

    def _watch(self) -> Task[None]:
        scheduler = self.host.scheduler
        while self.is_open:
            self.service.tick()
            for gateway in [*self._waiting]:
                self._admit(gateway, *self._waiting.pop(gateway))
            checked_s = scheduler.now_s
            yield _BEAT_S
            if scheduler.now_s - checked_s > HEARTBEAT_S / 2:
                self.service.state.reset_heartbeats()


class ControlPlane:
    """Where the gateways of one fleet find their coordinator."""

    def __init__(self, scheduler: Scheduler, names: Sequence[str], *, uses_store: bool) -> None:
        self.scheduler = scheduler
        self.names = names
        self.uses_store = uses_store
        self.store = Store(scheduler)
        self.leaders: dict[str, Server] = {}
        self.machine = Machine()
        """The host of the TCP coordinator."""
        self.server: Server | None = None
        if not uses_store:
            self.start_coordinator()

    def start_coordinator(self) -> None:
        if self.server is None:
            host = Host(self.scheduler, self.machine, uses_store=False)
            host.is_coordinator = True
            self.server = Server(host, len(self.names))

    def kill_coordinator(self) -> None:
        if self.server is not None:
            self.server.host.exit(closes_connections=True)
            self.server = None


class Election:
    """Finds the leader in the object store, or hosts the coordinator."""

    def __init__(self, plane: ControlPlane, host: Host) -> None:
        self._plane = plane
        self._host = host
        self._watch = LeaderWatch(HEARTBEAT_S, host.clock.now)
        self._hosted: Server | None = None
        self._is_closing = False
        host.spawn(self._follow_log())

    def find_server(self) -> Task[Server | None]:
        plane = self._plane
        host = self._host
        if self._hosted is not None:
            return self._hosted
        try:
            latest = yield from host.run_requests(plane.store, read_latest())
        except ConnectionError:
            return None
        if self._watch.has_leader(latest):
            return None if self._watch.is_overdue(latest) else plane.leaders.get(latest.leader)
        address = f"{plane.scheduler.rng.getrandbits(64):x}"
        leadership = Leadership(latest, address, HEARTBEAT_S, plane.scheduler.now)
        if not self._is_closing and (yield from host.run_requests(plane.store, leadership.renew())):
            self._hosted = Server(host, len(plane.names), leadership)
            plane.leaders[address] = self._hosted
            leadership.on_proposal = host.notify
            host.spawn(self._lead(leadership, self._hosted))
        return self._hosted

    def close(self, attempt: str) -> Task[None]:
        yield from self._host.run_requests(self._plane.store, give_up_lease(attempt))
        self._is_closing = True
        self._host.notify()
        yield (lambda: self._hosted is None), HEARTBEAT_S

    def _follow_log(self) -> Task[None]:
        while not self._is_closing:
            yield HEARTBEAT_S / 2
            if self._hosted is None:
                yield from self._host.run_requests(self._plane.store, self._watch.poll())

    def _lead(self, leadership: Leadership, server: Server) -> Task[None]:
        host = self._host
        store = self._plane.store

        def wait_s() -> float:
            return leadership.renewal_wait_s(host.clock.longest_failure_s)

        while not self._is_closing:
            if not (yield (lambda: self._is_closing or wait_s() <= 0), max(wait_s(), 0.0) + 1e-6):
                continue
            quorum = leadership.quorum
            if self._is_closing or not (yield from host.run_requests(store, leadership.renew())):
                break
            if leadership.quorum != quorum:
                server.service.tick()
            store.remove(leadership.obsolete_objects())
        yield from host.run_requests(store, leadership.resign())
        server.close()
        self._hosted = None
        host.notify()


class Client:
    """The connection of one attempt to the coordinator."""

    def __init__(self, plane: ControlPlane, host: Host, cluster: str, attempt: str) -> None:
        self._plane = plane
        self._host = host
        self._attempt = attempt
        self._election = Election(plane, host) if plane.uses_store else None
        self._lease = Lease(plane.scheduler.now)
        self.session = Session(cluster, attempt, plane.names, self._lease, uses_store=plane.uses_store)
        self.rejection = ""
        self.has_pending_joiner = False
        self.absent: dict[str, int] = {}
        """The last quorum from which each cluster has dropped out."""
        self._channel: Channel | None = None
        self._connection = 0
        self._is_registered = False
        self._last_seen_s = 0.0
        self._numbers = itertools.count(1)
        self._request: Message = {}
        self._reply: Message | None = None
        host.spawn(self._run())

    def wait_for_registration(self, timeout_s: float) -> Task[None]:
        yield (lambda: self.session.fleet or self.rejection), timeout_s
        if not self.session.fleet:
            raise Failure(self.rejection or "no coordinator answers")

    def all_gather(
        self, topic: str, value: object, among: Sequence[str], timeout_s: float, *, least: int | None = None
    ) -> Task[Message]:
        """With `least`, this is the kept all-gather at which clusters wait for each other."""
        kept = least is not None
        fields = {"topic": topic, "among": among, "kept": kept, "least": least or 0, "spares": ()}
        reply = yield from self._ask({"value": value, **fields}, timeout_s)
        self.session.record_gather(topic, reply, kept=kept)
        return reply["heard"]

    def rendezvous(
        self, report: Message, timeout_s: float, *, welcomes: bool = False, misses: Sequence[str] = ()
    ) -> Task[Message]:
        fields = {"joins": "joins" in report, "welcomes": welcomes, "least": 1, "misses": misses}
        reply = yield from self._ask({"value": report, "gives_up": False, **fields}, timeout_s)
        self.session.record_quorum(reply)
        return reply["heard"]

    def wait_for_lease(self, timeout_s: float) -> Task[None]:
        while not self.session.may_commit:
            sent_at_s = self._lease.now()
            yield from self._ask({"confirm": True}, timeout_s)
            self._lease.renew(sent_at_s)

    def leave(self) -> Task[None]:
        if self._channel is not None:
            self._channel.send({"leave": True})
        self._reject("this cluster has left")
        if self._election is not None:
            yield from self._election.close(self._attempt)

    def _ask(self, message: Message, timeout_s: float) -> Task[Message]:
        self._request = {**message, "ask": next(self._numbers), "timeout_s": timeout_s}
        self._reply = None
        if self._channel is not None and self._is_registered:
            self._channel.send(self._request)
        yield (lambda: self._reply or self.rejection), timeout_s + HEARTBEAT_S
        self._request = {}
        if self._reply is None:
            raise Failure(self.rejection or "the coordinator has not answered")
        if "heard" not in self._reply and "confirm" not in message:
            raise Failure(f"the request has failed: {self._reply}")
        return self._reply

    def _run(self) -> Task[None]:
        while not self.rejection:
            server = yield from self._find_server()
            if server is None or self.rejection:
                yield HEARTBEAT_S / 8
                continue
            connection = self._connection
            self._channel = server.connect(
                self._host,
                self.session.greeting(),
                lambda message, connection=connection: self._receive(connection, message),
            )
            yield (lambda: self._is_registered or self._channel is None), HEARTBEAT_S
            yield from self._send_heartbeats()
            if not self.rejection:
                self._disconnect()

    def _find_server(self) -> Task[Server | None]:
        if self._election is not None:
            return (yield from self._election.find_server())
        now_s = self._plane.scheduler.now_s
        if now_s < max(self._host.machine.no_coordinator_until_s, self._plane.machine.no_coordinator_until_s):
            return None
        if self._plane.server is None:
            self._lease.record_no_coordinator(now_s)
        return self._plane.server

    def _send_heartbeats(self) -> Task[None]:
        host = self._host
        while self._is_registered and self._channel is not None and not self.rejection:
            self._lease.record_heartbeat()
            self._channel.send({})
            sent_at_s = host.scheduler.now_s
            yield _BEAT_S
            if host.uses_store:
                host.try_store(INBOX, is_write=False)
            if host.scheduler.now_s - sent_at_s > 2 * _BEAT_S:  # this process was frozen
                self._last_seen_s = host.clock.now()
            elif host.clock.now() - self._last_seen_s > HEARTBEAT_S + _BEAT_S:
                return

    def _disconnect(self) -> None:
        if self._channel is not None:
            self._channel.send(CLOSED)
        self._channel = None
        self._connection += 1
        self._is_registered = False
        self._host.clock.record_end(INBOX)

    def _receive(self, connection: int, message: Message | None) -> None:
        if connection != self._connection or self.rejection:
            return
        self._last_seen_s = self._host.clock.now()
        if message is CLOSED:
            self._disconnect()
        elif not message:
            self._lease.acknowledge_heartbeat()
            return
        else:
            self._handle(message)
        self._host.notify()

    def _handle(self, message: Message) -> None:
        assert self._channel is not None
        if "refused" in message:
            self._reject(message["refused"])
            self._channel.send({"released": True})
        elif not self._is_registered:
            self._is_registered = True
            self.session.record_registration(message)
            self._lease.begin_connection(message["heartbeat_s"])
            if self._request and self._reply is None:
                self._channel.send(self._request)
        elif "answer" in message:
            self.has_pending_joiner &= "meeting" not in message
            if message["answer"] == self._request.get("ask"):
                self._reply = message
        elif "waits" in message:
            self.has_pending_joiner = True
        elif "absent" in message:
            self.absent[message["absent"]] = message["meeting"]

    def _reject(self, reason: str) -> None:
        self.rejection = self.rejection or reason
        self._lease.revoke()
