"""The coordinator's state machine for membership, rendezvous and all-gathers. It does no networking.

A cluster is connected while all its gateways are. Membership changes only at a rendezvous, which members request
when they lose contact with a peer. Clusters that are lost by then are removed. A cluster that joins a running fleet
waits for a rendezvous at which all members agree to admit it. A disconnected cluster gets a short grace period to
reconnect, because only its link to the coordinator may have failed.

A start is a sequence of all-gathers, and a replacement cannot enter it halfway. Three rules keep clusters from waiting
for each other at different points:

1. Until all clusters have arrived, a lost cluster is awaited like one that has not arrived yet.
2. After that, a new attempt that finds no fleet to join begins a new start. All earlier attempts are dismissed, and
   their launchers restart them. Those restarts fall under rule 1, so they dismiss no cluster.
3. A cluster is also dismissed if it asks to join a fleet that has ended, or to start one that is training.

`QuorumChain` decides which quorum is the latest, and when a new one may take effect. An attempt that has been a member,
but is not in the latest quorum, is dismissed.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

from moe_fragment.coordination.cluster_registry import ClusterRegistry
from moe_fragment.coordination.protocol import Message
from moe_fragment.coordination.quorum_chain import QuorumChain, QuorumLog, QuorumRecord
from moe_fragment.coordination.records import AllGather, ClusterState, Gateway, RendezvousRequest, Request
from moe_fragment.prose import join_names

RECONNECT_GRACE_S = 1.0
"""How long a cluster may be disconnected before it is considered lost."""
_OPTIONAL_WAIT_S = 10.0
"""How long the fleet waits at startup for a cluster that is optional because its experts have failed over."""
_MAX_LINK_FAILURES = 2
"""The number of consecutive quorums in which two clusters may fail to connect before one of them is evicted."""
_BACKOFF_S, _MAX_BACKOFF_S = 30.0, 1800.0
"""The initial and maximum delay before an evicted cluster may rejoin, since each failed rejoin stalls the fleet."""


class MembershipState(ClusterRegistry):
    """Tracks the membership of a fleet of `clusters` clusters, and answers rendezvous and all-gather requests.

    Each request is answered as soon as it completes, fails or times out. `QuorumChain` explains `lease_s` and `log`.
    """

    def __init__(
        self,
        clusters: int,
        now: Callable[[], float] = time.monotonic,
        grace_s: float = RECONNECT_GRACE_S,
        *,
        lease_s: float = 0.0,
        log: QuorumLog | None = None,
    ) -> None:
        super().__init__(now, grace_s)
        self.clusters = clusters
        self._topics: dict[str, AllGather] = {}
        self._pending: dict[str, RendezvousRequest] = {}
        self._initial_members: frozenset[str] | None = None
        """The initial members, if the fleet starts without some of its clusters."""
        self._start: QuorumRecord | None = None
        """Until the first rendezvous, the attempts that start together, with the number of the previous quorum."""
        self._has_started = False
        """Whether the clusters have stopped waiting for each other to arrive."""
        self._link_failures: dict[frozenset[str], int] = {}
        """The pairs of clusters that failed to connect, with their number of consecutive failures."""
        self.stop_requested = False
        """Whether all clusters, including any that join later, must save and exit."""
        self._chain = QuorumChain(now, lease_s, log)
        self._unannounced: tuple[dict[str, Request], Message] | None = None
        """The requests and the result of a rendezvous whose quorum has not taken effect yet."""

    @property
    def quorum_id(self) -> int:
        """The sequence number of the latest rendezvous, also of an earlier coordinator."""
        return self._chain.current.number

    def is_late_joiner(self, cluster: str) -> bool:
        """Return whether `cluster` is connecting too late to start together with the other clusters.

        This is the case if training is already running, or if the fleet has decided to start without this cluster.
        """
        return self.is_training or (
            self._initial_members is not None and cluster not in self._initial_members
        )

    def register(
        self,
        gateway: Gateway,
        *,
        rails: int,
        quorum_id: int = 0,
        members: Collection[str] = (),
        reconnects: bool = False,
        has_lease: bool = True,
        start: QuorumRecord | None = None,
    ) -> None:
        """Register a gateway that has connected to the coordinator, unless that results in its `dismissal`.

        Gateways from other launches of the same cluster must have disconnected first.

        Args:
            rails: the cluster's number of gateways.
            quorum_id, members: the gateway's last rendezvous, as `QuorumRecord.parse` takes it.
            reconnects: whether the gateway has been registered before, possibly with another coordinator.
            has_lease: whether the gateway's lease is still valid.
            start: the start that the gateway takes part in, if it has not had a rendezvous yet.
        """
        cluster = gateway.cluster
        reported = QuorumRecord.parse(quorum_id, members)
        is_adopted = self._chain.report(cluster, gateway.attempt, reported, has_lease=has_lease)
        is_member = (reconnects or bool(quorum_id)) and self._is_in_quorum(gateway)
        if is_member:
            if is_adopted or not any(state.member for state in self._states.values()):
                self._recover_quorum()
            self._repeat_announcements(reported.attempts)
        elif quorum_id or (start is not None and not self._recover_start(start)):
            self._dismissed[gateway.attempt] = f"the fleet has continued without cluster {cluster}"
            return
        elif self._begins_new_start(gateway, reconnects):
            self._reset(f"cluster {cluster} has restarted, so the fleet starts again")
        state = self._states.setdefault(gateway.cluster, ClusterState())
        if state.attempt != gateway.attempt:
            if state.member and not is_member and not state.has_left:
                self._replaced.add(gateway.cluster)
            state.member = is_member
            state.is_first_connection = not reconnects and not quorum_id
            state.attempt = gateway.attempt
            state.gateways = {}
            state.rails = rails
            state.lost_at_s = None
            state.loss_announced = False
            state.silence_announced = False
            state.has_left = False
            state.last_gather = {}
            self._pending.pop(gateway.cluster, None)
            for topic in self._topics.values():
                topic.requests.pop(gateway.cluster, None)
                if not (topic.kept and self._has_started):
                    topic.submitted.pop(gateway.cluster, None)
        state.gateways[gateway.rail] = gateway
        gateway.last_seen_s = self._now()
        if len(state.gateways) == state.rails:
            state.lost_at_s = None
        if is_member and reconnects and not gateway.rail and quorum_id < self.quorum_id:
            reason = "it has missed the result of the last rendezvous"
            self.broadcast(cluster, {"absent": cluster, "why": reason, "meeting": self.quorum_id})

    def _is_in_quorum(self, gateway: Gateway) -> bool:
        return self._chain.current.includes(gateway.cluster, gateway.attempt)

    def _recover_quorum(self) -> None:
        """Continue the latest quorum, one of whose members has reconnected."""
        quorum = self._chain.current
        was_training = any(state.member for state in self._states.values())
        for name, state in self._states.items():
            has_connected = bool(state.attempt)
            is_member = quorum.includes(name, state.attempt) if has_connected else name in quorum.attempts
            is_member &= not state.is_first_connection
            is_starting = self._start is not None and self._start.includes(name, state.attempt)
            if state.member and not is_member:
                self._dismiss(name, f"the fleet has continued without cluster {name}")
            elif not (is_member or was_training) and (is_starting or state.is_first_connection):
                self._dismiss(name, f"the fleet is already training without cluster {name}")
            state.member = is_member
        self._has_started = True
        self._initial_members = None
        self._start = None
        for name in sorted(quorum.attempts.keys() - self._states.keys()):
            # Members that are alive will reconnect shortly.
            self._states[name] = ClusterState(
                member=True,
                lost_at_s=self._now() + self._grace_s,
                reason="it did not reconnect to the coordinator",
            )

    def _recover_start(self, start: QuorumRecord) -> bool:
        """Continue a start that an earlier coordinator may have begun. Return False if another one has overtaken it."""
        if start == self._start:
            return True
        has_others = any(
            state.gateways and not start.includes(name, state.attempt) for name, state in self._states.items()
        )
        if has_others or self._start is not None or start.number < self.quorum_id:
            return False
        self._start = start
        self._has_started = True
        if len(start.attempts) < self.clusters:
            self._initial_members = frozenset(start.attempts)
        return True

    def _begins_new_start(self, gateway: Gateway, reconnects: bool) -> bool:
        known = self._states.get(gateway.cluster)
        if known is not None and known.attempt == gateway.attempt:
            return False
        starters = {} if self._start is None else self._start.attempts
        replaces_starter = starters.get(gateway.cluster, gateway.attempt) != gateway.attempt
        return (replaces_starter or not reconnects) and self._needs_new_start(gateway.cluster)

    def _needs_new_start(self, cluster: str) -> bool:
        """Return whether a new attempt of `cluster` can neither take part in the current start nor join later."""
        if not self.addresses:
            return True
        if self.is_training or not self._has_started:
            return False
        if self._initial_members is None or cluster in self._initial_members:
            return True
        has_trained = any(state.member for state in self._states.values())
        return has_trained or not self._initial_members.isdisjoint(self._lost_clusters())

    def _reset(self, reason: str) -> None:
        """Forget the previous start, and dismiss the clusters that are still connected."""
        for name, state in self._states.items():
            if state.gateways:
                self._dismiss(name, reason)
        self._states = {}
        self._topics = {}
        self._pending = {}
        self._replaced = set()
        self._initial_members = None
        self._start = None
        self._has_started = False

    def _dismiss(self, cluster: str, reason: str) -> None:
        super()._dismiss(cluster, reason)
        self._pending.pop(cluster, None)

    def disconnect(
        self, gateway: Gateway, reason: str, *, permanent: bool = False, has_left: bool = False
    ) -> None:
        """Record that a gateway disconnected, and answer the requests that were waiting for its cluster."""
        super().disconnect(gateway, reason, permanent=permanent, has_left=has_left)
        self.resolve()

    def grant_lease(self, gateway: Gateway) -> bool:
        """Renew the lease of a gateway from its last message, and return True, unless its membership is in doubt."""
        if not self._is_connected(gateway) or self.dismissal(gateway):
            return False
        if gateway.rail:
            return True
        if self._is_in_quorum(gateway) and not self._chain.is_proven:
            return False
        self._chain.grant_lease(gateway.attempt, gateway.last_seen_s)
        return True

    def release_lease(self, gateway: Gateway) -> None:
        """Record that a gateway has given up its cluster's lease."""
        if not gateway.rail and self._is_connected(gateway):
            self._chain.release_lease(gateway.attempt)

    def record_progress(self, gateway: Gateway) -> None:
        """Record that `gateway` is making progress.

        Other gateways may be waiting for this one. Their timeouts restart, so that a slow peer is not treated as
        failed.
        """
        sender = self._states.get(gateway.cluster)
        if sender is None or (self.is_late_joiner(gateway.cluster) and not sender.member):
            return  # no member waits for a cluster that has not been admitted
        for state in self._states.values():
            for other in state.gateways.values():
                other.has_peer_progress |= other is not gateway
        requests = [request for topic in self._topics.values() for request in topic.requests.values()]
        for request in (*requests, *(entry.request for entry in self._pending.values())):
            if request.gateway is not gateway:
                request.expires_at_s = max(request.expires_at_s, self._now() + request.timeout_s)

    def stop(self) -> None:
        """Tell all clusters to save a checkpoint and exit."""
        self.stop_requested = True
        self.broadcast("", {"stops": True})

    def all_gather(
        self,
        request: Request,
        topic: str,
        value: Any,
        among: Sequence[str],
        *,
        kept: bool = False,
        least: int = 0,
        spares: Collection[str] = (),
    ) -> None:
        """Add one cluster's value to an all-gather, and reply once all participants have sent theirs.

        Args:
            request: the cluster's request, which receives the reply.
            topic: name of the all-gather.
            value: the cluster's contribution.
            among: names of the participating clusters.
            kept: whether to store the first complete result for clusters that join later.
            least: at startup, the number of clusters that is enough once the timeout expires. 0 requires all.
            spares: at startup, optional clusters that are awaited only briefly.
        """
        if self.dismissal(request.gateway) or not self._is_connected(request.gateway):
            return
        cluster = request.gateway.cluster
        state = self._states[cluster]
        if state.last_gather.get("answer") == request.number and state.last_gather["topic"] == topic:
            request.gateway.send(state.last_gather)
            return
        if self.is_training and not state.member and not kept:
            self._dismiss(cluster, f"the fleet is already training without cluster {cluster}")
            return
        gather = self._topics.setdefault(topic, AllGather(frozenset(among), kept, least))
        if not (gather.kept and gather.among <= gather.submitted.keys()):
            gather.submitted[request.gateway.cluster] = value
        gather.requests[request.gateway.cluster] = request
        gather.spares.update(spares)
        self.resolve()

    def replay(
        self, cluster: str, topic: str, value: Any, among: Sequence[str], *, kept: bool = False
    ) -> None:
        """Restore a value that `cluster` sent to an all-gather before the coordinator restarted.

        Other clusters may still be waiting for the result. `topic` names the all-gather and `among` lists its
        participants. With `kept`, the result is stored for clusters that join later.
        """
        self._topics.setdefault(topic, AllGather(frozenset(among), kept)).submitted[cluster] = value
        self._has_started = True

    def restore_result(self, topic: str, values: dict[str, Any]) -> None:
        """Restore the result of a kept all-gather, including the values of clusters that have since been lost."""
        gather = self._topics.setdefault(topic, AllGather(frozenset(values), kept=True))
        gather.among = frozenset(values)
        gather.submitted = values

    def rendezvous(self, entry: RendezvousRequest) -> None:
        """Register a member or a joining cluster for the next rendezvous."""
        if self.dismissal(entry.request.gateway) or not self._is_connected(entry.request.gateway):
            return
        entry.received_at_s = self._now()
        cluster = entry.request.gateway.cluster
        if self.is_training and not self._states[cluster].member and not entry.joins:
            entry.request.gateway.send({"refused": f"cluster {cluster} is no longer a member of the fleet"})
            return
        self._pending[cluster] = entry
        if (entry.misses or entry.gives_up) and not entry.joins:
            # Peers may still be waiting for this cluster to connect its links for the last quorum.
            missed = join_names(sorted(entry.misses))
            reason = f"it cannot reach cluster {missed}" if missed else "it requested a new rendezvous"
            self.broadcast(cluster, {"absent": cluster, "why": reason, "meeting": self.quorum_id})
        self.resolve()

    def resolve(self) -> None:
        """Reply to every request that has completed, failed or timed out. Must be called periodically."""
        self._announce_quorum()
        gone = self._lost_clusters()
        self._announce(gone)
        for name, topic in list(self._topics.items()):
            awaits_arrivals = topic.kept and not self._has_started
            if awaits_arrivals:
                for cluster in gone:
                    topic.submitted.pop(cluster, None)
                    topic.requests.pop(cluster, None)
            missing = topic.among - topic.submitted.keys()
            departed = gone if topic.kept else self._restarted_clusters() | gone
            lost = {cluster: departed[cluster] for cluster in sorted(missing) if cluster in departed}
            if not missing:
                if not topic.requests and topic.kept and self._has_started:
                    continue
                if awaits_arrivals:
                    self._begin_start(topic)
                for cluster, request in topic.requests.items():
                    reply = {"answer": request.number, "topic": name, **self._result_of(topic)}
                    self._states[cluster].last_gather = reply
                self._reply_all(topic.requests, self._result_of(topic))
                if not topic.kept:
                    del self._topics[name]
            elif lost and not awaits_arrivals:
                self._reply_all(topic.requests, {"gone": lost})
            elif elsewhere := sorted(
                name for name in missing if name in self._pending and not self._pending[name].joins
            ):
                self._reply_all(
                    topic.requests, {"gone": dict.fromkeys(elsewhere, "it requested a new rendezvous")}
                )
            elif self._can_start_without(topic, missing):
                self._initial_members = topic.among = frozenset(topic.submitted)
                self._begin_start(topic)
                self._reply_all(topic.requests, self._result_of(topic))
            else:
                for cluster in self._expired(topic.requests, topic.submitted):
                    del topic.requests[cluster]
        self._dismiss_stranded_joiners(gone)
        if self._unannounced is None and self._pending:
            self._try_form_quorum(gone)
            self._announce_quorum()

    def _begin_start(self, arrivals: AllGather) -> None:
        attempts = {name: self._states[name].attempt for name in arrivals.submitted if name in self._states}
        self._start = QuorumRecord(self.quorum_id, attempts)
        self._has_started = True

    def _result_of(self, topic: AllGather) -> Message:
        if self._start is None or not topic.kept:
            return {"heard": topic.submitted}
        start = {"meetings": self._start.number, "members": self._start.attempts}
        return {"heard": topic.submitted, "start": start}

    def _dismiss_stranded_joiners(self, gone: Collection[str]) -> None:
        """Dismiss the clusters that wait for admission if no member is left to admit them."""
        members = {name for name, state in self._states.items() if state.member}
        if any(name not in gone for name in members or self._initial_members or ()):
            return
        for name, entry in list(self._pending.items()):
            # A restarted coordinator knows no members until they reconnect.
            if entry.joins and self._now() - entry.received_at_s > 2 * self._grace_s:
                self._dismiss(name, f"the fleet ended before it admitted cluster {name}")

    def _can_start_without(self, topic: AllGather, missing: Collection[str]) -> bool:
        """Return whether the fleet may start without the `missing` clusters.

        `topic` is the all-gather at which clusters wait for each other at startup. If all missing clusters are
        optional, the fleet starts after a short wait.

        Otherwise the all-gather must have timed out, with at least `topic.least` clusters present. If `topic.least` is
        0, the fleet never starts without a required cluster.
        """
        if topic.spares.issuperset(missing):
            topic.required_ready_at_s = min(topic.required_ready_at_s, self._now())
            return bool(topic.submitted) and self._now() - topic.required_ready_at_s > _OPTIONAL_WAIT_S
        return bool(topic.least) and len(topic.submitted) >= topic.least and bool(self._late(topic.requests))

    def _announce(self, gone: dict[str, str]) -> None:
        """Notify the fleet of newly lost clusters and of clusters that are waiting to join."""
        self._announce_losses(gone, self.quorum_id)
        for name, entry in self._pending.items():
            if entry.joins and not entry.announced and self.is_training and self._may_rejoin(name):
                entry.announced = True
                self.broadcast(name, {"waits": name})

    def _may_rejoin(self, name: str) -> bool:
        return self._now() >= self._states[name].rejoin_at_s

    def _try_form_quorum(self, gone: dict[str, str]) -> None:
        """Complete the pending rendezvous if enough clusters have arrived.

        The rendezvous decides which clusters train together. It normally waits for every member of the fleet. After a
        timeout, late members are evicted, provided that the fleet keeps its minimum size.

        `gone` maps the names of lost clusters to why they were lost. These clusters are not awaited.
        """
        pending = {name: entry for name, entry in self._pending.items() if name not in gone}
        members = {name for name, state in self._states.items() if state.member}
        awaited = {name for name in members if name not in gone}
        if not awaited:  # the first rendezvous
            members = awaited = set(self._initial_members or self._states)
            enough = len(self._initial_members or range(self.clusters))
            if sum(name in awaited and not entry.joins for name, entry in pending.items()) < enough:
                self._fail_rendezvous(gone, members, enough)
                return
        elif not self._chain.is_proven:
            self._wait_for_proof(members)
            return
        present = {name: entry for name, entry in pending.items() if name in awaited}
        least = max((entry.least for entry in present.values()), default=1)
        if late := sorted(awaited - present.keys()):
            if len(present) < least or not self._late(
                {name: entry.request for name, entry in present.items()}
            ):
                self._expire_pending()
                return
            gone = gone | dict.fromkeys(late, "it did not reach the rendezvous in time")
            for name in late:
                self._dismiss(name, f"cluster {name} was evicted: {gone[name]}")
        gone = gone | self._evict_unreachable(present)
        if all(entry.welcomes for entry in present.values()):
            present |= {
                name: entry for name, entry in pending.items() if entry.joins and self._may_rejoin(name)
            }
        if len(present) < least:
            self._fail_rendezvous(gone, members, least)
            return
        self._form_quorum(present, {name: gone[name] for name in sorted(members) if name in gone})
        self._pending = {
            name: entry for name, entry in self._pending.items() if name not in present and name not in gone
        }

    def _wait_for_proof(self, members: Collection[str]) -> None:
        """Let the members wait for their missing peers, which may know a later quorum. A replaced peer never will."""
        if replaced := [name for name in self._chain.current.attempts if name not in members]:
            self._reset(
                f"the coordinator and cluster {join_names(replaced)} have restarted while the other clusters could "
                "not reach the coordinator, so the fleet starts again from its checkpoints"
            )
        else:
            self._expire_pending()

    def _form_quorum(self, present: dict[str, RendezvousRequest], gone: dict[str, str]) -> None:
        """Make the clusters in `present` the members, and drop those in `gone`."""
        self._chain.extend({name: self._states[name].attempt for name in present})
        self._has_started = True
        self._start = None
        for name, state in self._states.items():
            is_dropped = state.member and name not in present
            if is_dropped and 0 in state.gateways and state.attempt not in self._dismissed:
                self._dismiss(name, f"cluster {name} was evicted: {gone[name]}")
            state.member = name in present
        addresses = {
            name: [state.gateways[rail].address for rail in sorted(state.gateways)]
            for name, state in self._states.items()
            if name in present
        }
        reply = {
            "heard": {name: entry.value for name, entry in present.items()},
            "doors": addresses,
            "meeting": self.quorum_id,
            "members": self._chain.current.attempts,
            "gone": gone,
            "cuts": [sorted(pair) for pair in self._link_failures if pair <= present.keys()],
        }
        self._unannounced = ({name: entry.request for name, entry in present.items()}, reply)

    def _announce_quorum(self) -> None:
        """Answer the last rendezvous, once its quorum has taken effect."""
        if self._unannounced is None or not self._chain.try_activate():
            return
        self._reply_all(*self._unannounced)
        self._unannounced = None
        for entry in self._pending.values():  # members clear their list of joiners at each rendezvous
            entry.announced = False

    def _evict_unreachable(self, present: dict[str, RendezvousRequest]) -> dict[str, str]:
        """Evict clusters from the fleet to resolve links that repeatedly fail to connect.

        The cluster with the most broken links is evicted, and this repeats until no broken link remains. Evicted
        clusters are removed from `present`, which holds the clusters at this rendezvous.

        Returns a mapping from each evicted cluster's name to the reason.
        """
        missed = {
            frozenset((name, other))
            for name, entry in present.items()
            for other in entry.misses
            if other in present
        }
        self._link_failures = {pair: self._link_failures.get(pair, 0) + 1 for pair in missed}
        broken = [
            sorted(pair) for pair, failures in self._link_failures.items() if failures >= _MAX_LINK_FAILURES
        ]
        reasons: dict[str, str] = {}
        order = list(self._states)
        while broken:
            # Evict the cluster with the most broken links. On a tie, evict the one that joined later.
            evicted = max(present, key=lambda name: (sum(name in pair for pair in broken), order.index(name)))
            others = join_names(
                sorted(name for pair in broken if evicted in pair for name in pair if name != evicted)
            )
            reasons[evicted] = f"it and cluster {others} cannot reach each other"
            broken = [pair for pair in broken if evicted not in pair]
            state = self._states[evicted]
            state.evictions += 1
            wait_s = min(_BACKOFF_S * 2 ** (state.evictions - 1), _MAX_BACKOFF_S)
            state.rejoin_at_s = self._now() + wait_s
            del present[evicted]
            self._dismiss(evicted, f"cluster {evicted} was evicted: {reasons[evicted]}")
        return reasons

    def _fail_rendezvous(self, gone: dict[str, str], members: Collection[str], least: int) -> None:
        """Fail a rendezvous that has fewer than the required `least` clusters.

        If a cluster in `members` was lost, all waiting requests fail immediately. Otherwise each request waits until
        its own timeout. `gone` maps the names of lost clusters to why they were lost.
        """
        lost = {name: gone[name] for name in sorted(members) if name in gone}
        if not lost:
            self._expire_pending()
            return
        self._reply_all(
            {name: entry.request for name, entry in self._pending.items()}, {"gone": lost, "least": least}
        )
        self._pending = {}

    def _expire_pending(self) -> None:
        requests = {name: entry.request for name, entry in self._pending.items()}
        for cluster in self._expired(requests, self._pending):
            del self._pending[cluster]

    def _reply_all(self, requests: dict[str, Request], reply: Message) -> None:
        for request in requests.values():
            request.gateway.send({"answer": request.number, **reply})
        requests.clear()

    def _late(self, requests: dict[str, Request]) -> list[str]:
        return [name for name, request in requests.items() if self._now() > request.expires_at_s]

    def _expired(self, requests: dict[str, Request], submitted: Collection[str]) -> list[str]:
        """Send a timeout reply to each expired request, and return the names of the clusters that timed out.

        `submitted` lists the clusters that have reached the all-gather or rendezvous. The reply includes this list so
        that the receiver can report which clusters are missing.
        """
        late = self._late(requests)
        present = sorted(cluster for cluster, state in self._states.items() if state.lost_at_s is None)
        for name in late:
            request = requests[name]
            request.gateway.send({"answer": request.number, "said": sorted(submitted), "here": present})
        return late
