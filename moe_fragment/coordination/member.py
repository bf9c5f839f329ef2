"""The client that connects a gateway to the coordinator."""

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

from moe_fragment._attribute_alias import Alias
from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.connect import CONNECT_TIMEOUT_S, TcpTransport, Transport, connect_with_retry
from moe_fragment.coordination.coordinator import HEARTBEATS_PER_TIMEOUT
from moe_fragment.coordination.errors import FleetTimeoutError
from moe_fragment.coordination.lease import Lease
from moe_fragment.coordination.protocol import FleetError, Message, MessageSocket, enable_keepalive
from moe_fragment.coordination.secret import authenticate, fleet_secret
from moe_fragment.coordination.session import Session
from moe_fragment.coordination.tls_socket import Connection
from moe_fragment.prose import join_names
from moe_fragment.topology.address import join_address
from moe_fragment.units import format_duration

log = logging.getLogger(__name__)

_STOPPED = "the fleet was told to stop before this cluster could join"
_LEFT = "this cluster has left the fleet"


@dataclass(frozen=True)
class Quorum:
    """The result of a rendezvous: the clusters that train together until the next one."""

    number: int
    heard: Mapping[str, Any]
    """The value that each participating cluster submitted, by cluster name."""
    doors: Mapping[str, Sequence[str]]
    """The listener addresses of the participants' gateways, by cluster name and rail."""
    gone: Mapping[str, str]
    """The clusters lost since the previous rendezvous, each with the reason."""
    cuts: Sequence[Sequence[str]] = ()
    """The pairs of participants that failed to connect to each other after the previous rendezvous."""

    reports = Alias("heard")
    addresses = Alias("doors")
    broken_links = Alias("cuts")


@dataclass(frozen=True)
class _Request:
    message: Message
    sent_at_s: float
    timeout_s: float
    reply: Future[Message]

    def to_message(self, number: int, activity: Activity) -> Message:
        left_s = max(0.0, activity.remaining_s(self.sent_at_s, self.timeout_s))
        return {**self.message, "ask": number, "timeout_s": left_s}


class Member:
    """A gateway's coordinator client. It sends heartbeats and reconnects if the coordinator restarts.

    Args:
        way: a transport to the coordinator, or its `host:port`.
        cluster, names: the name of this cluster, and the names of all clusters.
        rail, rails: this gateway's rail index, and the number of rails.
        life: an id that all gateways of this cluster share. It changes each time the cluster is launched.
        door: the address at which other gateways reach this one: `host:port`, an object-store endpoint, or a port. A
            port alone refers to the network interface that connects to the coordinator, and to the address that the
            coordinator sees, which differs behind NAT.
        heartbeat_timeout_s: how long a gateway may be silent before it is considered lost.
        patience_s: the timeout for the initial connection.
        gone: called with (cluster, reason) when a cluster's heartbeats stop, or when this cluster is dismissed.
        absent: called with (cluster, reason, rendezvous number) when a cluster drops out between a rendezvous and
            connecting to its peers.
        activity: tracks when this gateway and its peers last made progress. Heartbeats carry this information.
        interrupted: called with the reason when a request shows that a peer is lost, or when this cluster is
            evicted or dismissed.

    Raises:
        FleetError: the coordinator does not respond, or rejects this cluster.
    """

    def __init__(
        self,
        way: Transport | str,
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
        interrupted: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._on_interrupted = interrupted
        self._activity = activity or Activity()
        self._transport = TcpTransport(way) if isinstance(way, str) else way
        self.address = self._transport.address
        self._names = names
        self._cluster = cluster
        self._lease = Lease()
        self._session = Session(
            cluster,
            life,
            names,
            self._lease,
            rail=rail,
            rails=rails,
            uses_store=not self._transport.detects_exit,
        )
        self._listen_address = door
        self._heartbeat_s = heartbeat_timeout_s
        self._on_lost, self._on_absent = gone, absent
        self._lock = threading.Lock()
        self._requests: dict[int, _Request] = {}
        self._waiting: set[str] = set()
        self.stop_requested = False
        """Whether the fleet has been told to save a checkpoint and exit."""
        self.retiring: list[str] | None = None
        """The clusters that a requested topology change removes, or None if no change has been requested."""
        self.published: Mapping[str, Any] = {}
        """The latest value that has arrived from each cluster's `publish`, by cluster name."""
        self._publication: Message = {}
        self._last_request = 0
        self._rejection = ""
        self._is_dismissed = False
        self._left = False
        self._lost_at_s: float | None = None
        self._outages_s: list[float] = []
        self._secret = fleet_secret()
        self._channel = self._connect(patience_s)
        self._lease.begin_connection(self._lease_s)
        self._activity.send_heartbeat = self._try_heartbeat
        self._thread = threading.Thread(target=self._run, name="member", daemon=True)
        self._thread.start()

    @property
    def fleet(self) -> str:
        """The unique id that the coordinator assigned to this fleet."""
        return self._session.fleet

    @property
    def is_late(self) -> bool:
        """Whether the fleet had already started, or chosen its initial members, when this process connected."""
        return self._session.is_late

    def all_gather(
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
        """All-gather a JSON-serializable `value` through the coordinator, and return the values by cluster name.

        Args:
            topic: a unique key for this exchange.
            among: the participating clusters; all clusters if empty.
            kept: keep the result, so that late or restarted clusters receive the original values.
            least: the minimum number of clusters needed to proceed after the timeout; 0 requires all.
            spares: optional clusters, which are awaited only briefly.
            lacks: the phrase with which the timeout error says what a missing cluster failed to do.
            setting: the recipe field that sets `timeout_s`, named in the timeout error.

        Raises:
            FleetError: a participant was lost or timed out.
        """
        among = [*(among or self._names)]
        request = {
            "topic": topic,
            "value": value,
            "among": among,
            "kept": kept,
            "least": least,
            "spares": [*spares],
        }
        reply = self._request(request, timeout_s)
        if "heard" not in reply:
            raise self._missing_error(reply, among, lacks, timeout_s, setting)
        values: dict[str, Any] = reply["heard"]
        with self._lock:
            self._session.record_gather(topic, reply, kept=kept)
        return values

    def rendezvous(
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
    ) -> Quorum:
        """Agree on which clusters train together from now on, and all-gather `value` among them.

        Args:
            joins: whether this cluster is asking to join a fleet that may already be training.
            welcomes: whether clusters that are waiting to join may be admitted now.
            least: the minimum number of clusters needed to train.
            misses: the clusters that this cluster could not reach since the previous rendezvous.
            gives_up: whether a peer's failure made this cluster stop opening links after the previous rendezvous.
            setting: the name of the config field that sets `timeout_s`, for the error message.

        Raises:
            FleetError: too few clusters remain, or a required cluster timed out.
        """
        request = {
            "value": value,
            "joins": joins,
            "welcomes": welcomes,
            "least": least,
            "misses": [*misses],
            "gives_up": gives_up,
        }
        reply = self._request(request, timeout_s)
        if "heard" not in reply:
            raise self._missing_error(reply, self._names, "did not reach the rendezvous", timeout_s, setting)
        with self._lock:
            self._session.record_quorum(reply)
        for name, reason in reply["gone"].items():  # this cluster may still need weights from that peer
            self._on_interrupted(f"cluster {name} is gone: {reason}")
        cuts = tuple(map(tuple, reply.get("cuts", ())))
        return Quorum(reply["meeting"], reply["heard"], reply["doors"], reply["gone"], cuts)

    @property
    def may_commit(self) -> bool:
        """Whether this cluster can show that it still belongs to the fleet."""
        return self._session.may_commit

    def wait_for_lease(self, timeout_s: float) -> None:
        """Wait until this cluster `may_commit`. While heartbeats are acknowledged, this returns at once.

        Raises:
            FleetError: the fleet has dropped this cluster, or the coordinator does not answer.
        """
        while not self.may_commit:
            sent_at_s = self._lease.now()
            self._request({"confirm": True}, timeout_s)
            with self._lock:
                self._lease.renew(sent_at_s)

    def publish(self, value: Any) -> None:
        """Send a JSON-serializable value to the other clusters, including those that connect later. Does not wait."""
        self._publication = {"publish": value}
        with contextlib.suppress(OSError):  # it is resent after reconnecting
            self._channel.send(self._publication)

    @property
    def is_evicted(self) -> bool:
        """Whether the coordinator has removed this cluster from the fleet or refused to admit it."""
        return bool(self._rejection) and self._rejection != self._transport.failure

    @property
    def has_pending_joiner(self) -> bool:
        """Whether a cluster is waiting to be admitted at the next rendezvous."""
        return bool(self._waiting)

    def take_outages(self, *, ongoing: bool = False) -> list[float]:
        """Return the durations of recent coordinator outages, in seconds.

        The list covers the outages that ended since the last call. If `ongoing` is True, the current outage is included
        too. Outages shorter than the heartbeat timeout are omitted.
        """
        with self._lock:
            outages_s, self._outages_s = self._outages_s, []
            if ongoing and self._lost_at_s is not None:
                outages_s.append(time.monotonic() - self._lost_at_s)
        return [seconds for seconds in outages_s if seconds > self._heartbeat_s]

    def _request(self, message: Message, timeout_s: float) -> Message:
        request = _Request(message, time.monotonic(), timeout_s, Future())
        # A live coordinator replies by the time the request expires.
        patience_s = timeout_s + self._transport.answer_s
        with self._lock:
            if self._rejection or self._left:
                raise FleetError(self._rejection or _LEFT)
            if self.stop_requested and message.get("joins"):
                raise FleetError(_STOPPED)
            self._last_request += 1
            number, channel = self._last_request, self._channel
            self._requests[number] = request
        with contextlib.suppress(OSError):  # the request is resent after reconnecting
            channel.send(request.to_message(number, self._activity))
        while (left_s := self._activity.remaining_s(request.sent_at_s, patience_s)) > 0:
            if wait([request.reply], left_s).done:
                break
        try:
            reply = request.reply.result(0)
        except TimeoutError:
            with self._lock:
                self._requests.pop(number, None)
            raise FleetError(
                f"the coordinator at {self.address} has not answered for {format_duration(patience_s)}; "
                "check that it is running and reachable"
            ) from None
        if self._transport.failure:  # a coordinator in this process would blame the other clusters
            raise FleetError(self._transport.failure)
        if "refused" in reply:
            raise FleetError(reply["refused"])
        return reply

    def _missing_error(
        self, reply: Message, among: Sequence[str], lacks: str, timeout_s: float, setting: str
    ) -> FleetError:
        """Build the error for an exchange that failed because clusters were lost or did not respond in time.

        `among` names the clusters that were expected. For a timeout, the phrase `lacks` says what they failed to do,
        and `setting` names the config field that sets `timeout_s`.
        """
        if "gone" in reply:
            lost = " and ".join(f"cluster {name} is gone: {reason}" for name, reason in reply["gone"].items())
            least = reply.get("least", len(self._names))
            few = (
                ""
                if least == len(self._names)
                else f"; fewer than {least} clusters remain (fabric.min_clusters)"
            )
            self._on_interrupted(lost)
            return FleetError(f"{lost}{few}")
        missing = [name for name in among if name not in reply["said"]]
        return FleetTimeoutError(
            f"cluster {join_names(missing)} {lacks} within {timeout_s:g} s ({setting}); "
            f"{len(reply['here'])} of {len(self._names)} clusters are connected"
        )

    def _connect(self, patience_s: float) -> MessageSocket:
        return connect_with_retry(
            self._transport, patience_s, self._register, lambda: self._left, self._lease.record_no_coordinator
        )

    def _register(self, connection: Connection, timeout_s: float) -> MessageSocket:
        connection.settimeout(min(self._transport.answer_s, timeout_s))
        authenticate(connection, self._secret, connecting=True)
        enable_keepalive(connection, self._heartbeat_s)
        channel = MessageSocket(connection)
        has_port_only = connection.family != socket.AF_UNIX and ":" not in self._listen_address
        address = (
            join_address(connection.getsockname()[0], self._listen_address)
            if has_port_only
            else self._listen_address
        )
        with self._lock:
            greeting = self._session.greeting()
        channel.send({**greeting, "door": address, "discovered": has_port_only, **self._publication})
        # The coordinator may first have to wait for an earlier attempt of this cluster to time out.
        reply = channel.receive(2 * self._heartbeat_s + self._transport.answer_s)
        if reply is None:
            raise ConnectionError("the coordinator did not reply to this gateway's registration")
        if "refused" in reply:
            channel.close()
            if reply.get("dismissed"):
                self._is_dismissed = True
                self._on_interrupted(reply["refused"])
            raise FleetError(reply["refused"])
        self._session.record_registration(reply)
        self._lease_s: float = reply["heartbeat_s"]
        self.stop_requested = self.stop_requested or reply["stops"]
        self.published = {**self.published, **reply.get("published", {})}
        # A manually started coordinator has no recipe, so its timeout may be shorter than ours.
        self._beat_s = min(self._heartbeat_s, reply["heartbeat_s"]) / HEARTBEATS_PER_TIMEOUT
        return channel

    def _heartbeat(self) -> None:
        flags = {
            "progress": self._activity.poll(waiting=bool(self._requests)),
            "loading": self._activity.is_loading,
        }
        with self._lock:
            channel = self._channel
            self._lease.record_heartbeat()
        channel.send({name: True for name, is_set in flags.items() if is_set})

    def _try_heartbeat(self) -> None:
        with contextlib.suppress(OSError):  # `_run` reconnects
            self._heartbeat()

    def _run(self) -> None:
        """Receive coordinator messages, send heartbeats and reconnect as needed, until leaving or being evicted."""
        next_beat_s, last_seen_s = time.monotonic(), self._transport.now()
        while True:
            try:
                if self._transport.failure:  # a coordinator in this process would keep answering
                    raise ConnectionError(self._transport.failure)
                if time.monotonic() >= next_beat_s:
                    self._heartbeat()
                    next_beat_s = time.monotonic() + self._beat_s
                message = self._channel.receive(next_beat_s - time.monotonic())
                if message is not None:
                    last_seen_s = self._transport.now()
                    self._handle(message)
                elif time.monotonic() - next_beat_s > self._beat_s:
                    last_seen_s = self._transport.now()  # this thread was stalled, not the coordinator
                elif self._transport.now() - last_seen_s > self._heartbeat_s + self._beat_s:
                    raise ConnectionError(
                        f"the coordinator was silent for {format_duration(self._heartbeat_s)}"
                    )
            except OSError as error:
                self._channel.close()
                if self._left or self._rejection:
                    return
                log.warning(
                    "lost the connection to the coordinator at %s (%s); reconnecting", self.address, error
                )
                self._lost_at_s = time.monotonic() - (self._transport.now() - last_seen_s)
                try:
                    self._reconnect()
                except FleetError as refused:
                    self._reject(str(refused))
                    # A cluster that was cut off may have missed that its peers closed their links.
                    if self._transport.failure or self._is_dismissed:
                        self._on_lost(self._cluster, str(refused))
                    return
                next_beat_s, last_seen_s = time.monotonic(), self._transport.now()

    def _handle(self, message: Message) -> None:
        if "answer" in message:
            with self._lock:
                request = self._requests.pop(message["answer"], None)
                if "meeting" in message:
                    self._waiting.clear()  # clusters that are still waiting are announced again
            if request is not None:
                request.reply.set_result(message)
        elif not message or "progress" in message:
            with self._lock:
                self._lease.acknowledge_heartbeat()
            if message:
                self._activity.peer_progress_at_s = time.monotonic()
        elif "stops" in message:
            self.stop_requested = True
            with self._lock:
                joins = [number for number, entry in self._requests.items() if entry.message.get("joins")]
                cancelled = [self._requests.pop(number) for number in joins]
            for request in cancelled:
                request.reply.set_result({"refused": _STOPPED})
        elif "published" in message:
            self.published = {**self.published, **message["published"]}
        elif "retiring" in message:
            self.retiring = message["retiring"]
        elif "waits" in message:
            with self._lock:
                self._waiting.add(message["waits"])
        elif "gone" in message:
            self._on_lost(message["gone"], message["why"])
        elif "absent" in message:
            self._on_absent(message["absent"], message["why"], message["meeting"])
            if message.get("silent") and not self._transport.detects_exit:
                self._on_lost(message["absent"], message["why"])
        elif "refused" in message and not self._rejection:  # only the first refusal names the cause
            self._on_interrupted(message["refused"])
            self._reject(message["refused"])
            self._on_lost(self._cluster, message["refused"])
            self._channel.send({"released": True})  # the next quorum need not wait for the lease to expire

    def _reject(self, reason: str) -> None:
        with self._lock:
            self._rejection = reason
            self._lease.revoke()
            requests, self._requests = self._requests, {}
        for request in requests.values():
            request.reply.set_result({"refused": reason})

    def _reconnect(self) -> None:
        channel = self._connect(float("inf"))
        with self._lock:
            if self._lost_at_s is not None:
                self._outages_s.append(time.monotonic() - self._lost_at_s)
            self._channel = channel
            self._lost_at_s = None
            self._lease.begin_connection(self._lease_s)
            if self._left:  # `leave` was called while reconnecting
                channel.hang_up()
            requests = dict(self._requests)
        with contextlib.suppress(OSError):  # `_run` notices and reconnects
            for number, request in requests.items():
                channel.send(request.to_message(number, self._activity))

    def leave(self) -> None:
        """Tell the coordinator that this gateway is leaving, and disconnect. Pending requests fail."""
        with self._lock:
            self._left = True
            self._lease.revoke()
            requests = self._requests
            self._requests = {}
        for request in requests.values():
            request.reply.set_result({"refused": _LEFT})
        with contextlib.suppress(OSError):
            self._channel.send({"leave": True})
        self._channel.hang_up()
        self._thread.join(CONNECT_TIMEOUT_S)

    hear = Alias("all_gather")
    meet = Alias("rendezvous")
    stops = Alias("stop_requested")
    is_awaited = Alias("has_pending_joiner")
    is_given_up = Alias("is_evicted")
