"""The coordinator's handling of the messages of gateways. This module does no I/O."""

from __future__ import annotations

import uuid
from collections.abc import Callable

from moe_fragment.coordination.membership_state import RECONNECT_GRACE_S, MembershipState
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.quorum_chain import QuorumLog, QuorumRecord
from moe_fragment.coordination.records import Gateway, RendezvousRequest, Request
from moe_fragment.units import format_duration


class CoordinatorService:
    """Registers gateways, answers their messages, and grants leases.

    Args:
        clusters: the initial number of clusters. The topology that the gateways report overrides it.
        heartbeat_timeout_s: how long a cluster may be silent before it is lost, and the duration of a lease.
        now: the clock for timeouts.
        log: the leader's log, if the fleet communicates through an object store.
    """

    def __init__(
        self,
        clusters: int,
        heartbeat_timeout_s: float,
        now: Callable[[], float],
        *,
        grace_s: float = RECONNECT_GRACE_S,
        log: QuorumLog | None = None,
    ) -> None:
        self.state = MembershipState(clusters, now, grace_s, lease_s=heartbeat_timeout_s, log=log)
        self.names: list[str] = []
        """The cluster list of the connected gateways."""
        self._heartbeat_s = heartbeat_timeout_s
        self._now = now
        self._log = log
        self._fleet_id = uuid.uuid4().hex
        self._published: Message = {}

    def register(self, gateway: Gateway, hello: Message) -> bool:
        """Reply to a gateway's greeting, and return whether the gateway was accepted.

        Gateways of other attempts of the same cluster must have disconnected first.
        """
        state = self.state
        names = list(map(str, hello.get("clusters", self.names)))
        if not state.addresses:
            self.names = names
            state.clusters = len(names) or state.clusters
        elif names != self.names:
            reason = (
                f"the recipe of cluster {gateway.cluster} lists the clusters {', '.join(names)}, but the connected "
                f"fleet has {', '.join(self.names)}; start every cluster with the same topology"
            )
            gateway.send({"refused": reason})
            return False
        if not state.is_training:
            self._fleet_id = str(hello["fleet"]) or self._fleet_id  # keep the previous coordinator's fleet id
        start = hello.get("start")
        state.register(
            gateway,
            rails=int(hello["rails"]),
            quorum_id=int(hello["meetings"]),
            members=hello["members"],
            reconnects=bool(hello["fleet"]),
            has_lease=bool(hello.get("has_lease", True)),
            start=QuorumRecord.parse(int(start["meetings"]), start["members"]) if start else None,
        )
        if self.refuse_if_dismissed(gateway):
            return False
        for topic, value, among, kept in hello["said"]:
            state.replay(gateway.cluster, topic, value, among, kept=kept)
        for topic, values in dict(hello.get("results", {})).items():
            state.restore_result(topic, dict(values))
        gateway.send(
            {
                "fleet": self._fleet_id,
                "late": state.is_late_joiner(gateway.cluster),
                "stops": state.stop_requested,
                "heartbeat_s": self._heartbeat_s,
                "published": self._published,
            }
        )
        if "publish" in hello:
            self._publish(gateway.cluster, hello["publish"])
        return True

    def refuse_if_dismissed(self, gateway: Gateway) -> bool:
        """Refuse the greeting of a gateway whose attempt has been dismissed, and return whether it has."""
        if reason := self.state.dismissal(gateway):
            gateway.send({"refused": reason, "dismissed": True})
        return bool(reason)

    def receive(self, gateway: Gateway, message: Message) -> None:
        """Handle a message of a registered gateway."""
        gateway.last_seen_s = self._now()
        if "confirm" in message:
            self._request_lease(gateway, int(message["ask"]))
        elif "ask" in message:
            self._handle_request(gateway, message)
        elif "publish" in message:
            self._publish(gateway.cluster, message["publish"])
        elif "released" in message:
            self.state.release_lease(gateway)
            self.state.resolve()
        else:
            gateway.is_loading = "loading" in message
            if "progress" in message:
                self.state.record_progress(gateway)
            self._request_lease(gateway, None)

    def disconnect(self, gateway: Gateway, *, has_left: bool) -> None:
        """Record that a gateway has closed its connection."""
        if has_left or self._log is None:  # a leader also closes connections itself
            self.state.release_lease(gateway)
        reason = "it has left" if has_left else "its connection closed"
        self.state.disconnect(gateway, reason, permanent=has_left, has_left=has_left)

    def tick(self) -> None:
        """Evict silent gateways, and answer what has become answerable. Must be called periodically."""
        state = self.state
        if self._log is not None and self._log.is_stalled:
            state.reset_heartbeats()
        for gateway in state.silent(self._heartbeat_s):
            limit_s = gateway.silence_limit_s(self._heartbeat_s)
            reason = f"its gateway on rail {gateway.rail} was silent for {format_duration(limit_s)}"
            state.disconnect(gateway, reason, permanent=True)
            state.broadcast(gateway.cluster, {"gone": gateway.cluster, "why": reason})
            gateway.send({"refused": f"cluster {gateway.cluster} was evicted: {reason}"})
        state.resolve()
        for gateway in state.gateways:
            self._acknowledge(gateway)

    def _request_lease(self, gateway: Gateway, request: int | None) -> None:
        """Acknowledge a heartbeat, or the request with the given number, as soon as that is safe."""
        gateway.unacknowledged.append((self._now() if self._log is None else self._log.now(), request))
        self._acknowledge(gateway)
        if gateway.unacknowledged and self._log is None:  # a leader that cannot write should seem dead
            gateway.send({"unconfirmed": True})

    def _acknowledge(self, gateway: Gateway) -> None:
        while gateway.unacknowledged:
            arrived_s, request = gateway.unacknowledged[0]
            if self._log is not None and arrived_s > self._log.granting_until_s:
                return
            if not self.state.grant_lease(gateway):
                return
            gateway.unacknowledged.popleft()
            if request is not None:
                gateway.send({"answer": request})
            else:
                gateway.send({"progress": True} if gateway.has_peer_progress else {})
                gateway.has_peer_progress = False

    def _publish(self, cluster: str, value: object) -> None:
        self._published[cluster] = value
        self.state.broadcast(cluster, {"published": {cluster: value}})

    def _handle_request(self, gateway: Gateway, message: Message) -> None:
        """Register a gateway's all-gather or rendezvous request."""
        timeout_s = float(message["timeout_s"])
        request = Request(gateway, int(message["ask"]), self._now() + timeout_s, timeout_s)
        if "topic" in message:
            self.state.all_gather(
                request,
                str(message["topic"]),
                message["value"],
                list(map(str, message["among"])),
                kept=bool(message["kept"]),
                least=int(message["least"]),
                spares=list(map(str, message["spares"])),
            )
            return
        self.state.rendezvous(
            RendezvousRequest(
                message["value"],
                request,
                joins=bool(message["joins"]),
                welcomes=bool(message["welcomes"]),
                least=int(message["least"]),
                misses=frozenset(map(str, message["misses"])),
                gives_up=bool(message["gives_up"]),
            )
        )
