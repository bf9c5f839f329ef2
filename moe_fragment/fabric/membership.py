"""A gateway's membership in the fleet: its coordinator client, and the setup of its links to other clusters."""

from __future__ import annotations

import json
import logging
import os
import socket
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from moe_fragment.coordination import LeaderElection, Member, Quorum
from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.errors import FleetConfigError
from moe_fragment.coordination.instance import INSTANCE
from moe_fragment.coordination.network import is_loopback
from moe_fragment.coordination.object_store import StoreEndpoint, is_store
from moe_fragment.coordination.secret import NO_SECRET, SECRET_HINT
from moe_fragment.coordination.tls import Credentials
from moe_fragment.coordination.tls_socket import Connection
from moe_fragment.fabric.gateway_address import open_gateway_port
from moe_fragment.fabric.link import Link
from moe_fragment.fabric.listener import Listener, PeerUnreachableError
from moe_fragment.fabric.nccl import Nccl, NcclLink
from moe_fragment.launch.interruption import announce_interruption
from moe_fragment.settings.fabric import FabricConfig

log = logging.getLogger(__name__)

_ADOPTED = "adopted"
"""The key, in the metadata that clusters compare at startup, that lists clusters whose experts have failed over.
It is the only entry that may differ between clusters.
"""
MAIN, SIDE, BACKUP, REPLICA = 0, 1, 2, 3
_LINK_KINDS = 4
"""The number of link kinds: main (per-step traffic), side (transfers that span steps), expert backup and replica."""


class Membership:
    """Connects a gateway to the coordinator and to the other clusters.

    The coordinator tracks which clusters are in the fleet. The constructor registers the gateway there. Call `connect`
    after each rendezvous to open the links to the other clusters.

    Args:
        coordinator: `host:port`, or the fleet's folder in an object store.
        names, index: the names of all clusters, and this cluster's index.
        rail, rails: this gateway's rail index, and the number of rails.
        attempt: an id shared by all gateways of one launch of this cluster.
        address: the cluster's configured address. The gateway listens there if it belongs to this machine.
        port, advertised_address: the cluster's settings of these names.
        streams: the number of parallel connections to each cluster.
        side: whether to open extra links for trunk syncs that overlap with training.
        copies: whether to open extra links for expert backups.
        replicas: whether to open extra links for updating read-only copies of other clusters' experts.
        on_lost: called with (cluster index, reason) when a cluster's heartbeats stop.
        activity: tracks when this gateway and its peers last made progress. Heartbeats carry this information.

    Raises:
        FleetError: the coordinator does not respond, or rejects this cluster.
    """

    def __init__(
        self,
        config: FabricConfig,
        coordinator: str,
        *,
        names: Sequence[str],
        index: int,
        rail: int,
        rails: int,
        attempt: str,
        address: str,
        streams: Sequence[int],
        side: bool,
        copies: bool,
        replicas: bool = False,
        port: int | None = None,
        advertised_address: str | None = None,
        on_lost: Callable[[int, str], None],
        activity: Activity | None = None,
    ) -> None:
        self._config, self._names, self._index, self._rail = config, names, index, rail
        self._streams = streams
        self._attempt = attempt
        self._nccl = Nccl() if config.nccl else None
        self._kinds = (MAIN, *(SIDE,) * side, *(BACKUP,) * copies, *(REPLICA,) * replicas)
        self._election: LeaderElection | None = None
        credentials = Credentials.load()
        if credentials.admits_anyone and not rail and not is_loopback(coordinator.rpartition(":")[0]):
            log.warning("%s; %s", NO_SECRET, SECRET_HINT)
        source: socket.socket | StoreEndpoint
        if is_store(coordinator):
            self._election = LeaderElection(
                coordinator,
                clusters=len(names),
                heartbeat_timeout_s=config.heartbeat_timeout_s,
                refusal_timeout_s=config.quorum_timeout_s,
                startup_timeout_s=config.join_timeout_s,
            )
            source, advertised = self._election.endpoint, self._election.endpoint.address
        else:
            source, advertised = open_gateway_port(address, coordinator, rail, port, advertised_address)
        self._listener = Listener(
            source, credentials, cluster=index, rail=rail, heartbeat_timeout_s=config.heartbeat_timeout_s
        )
        try:
            self.client = Member(
                self._election or coordinator,
                cluster=names[index],
                names=names,
                rail=rail,
                rails=rails,
                life=attempt,
                door=advertised,
                heartbeat_timeout_s=config.heartbeat_timeout_s,
                patience_s=config.exchange_timeout_s,
                gone=lambda cluster, reason: on_lost(names.index(cluster), reason),
                absent=lambda cluster, reason, quorum_id: self._listener.mark_absent(
                    names.index(cluster), reason, quorum_id
                ),
                activity=activity,
                interrupted=announce_interruption,
            )
        except BaseException:
            self._listener.close()
            self.close()
            raise
        if self._election is not None:
            self._election.finish_startup()

    def connect(self, quorum: Quorum) -> dict[int, dict[int, Link]]:
        """Open links to the other clusters in `quorum`, the group of clusters that will train together.

        Return the links as `links[kind][cluster_index]`. `MAIN` links carry transfers within a step, and `SIDE` links
        carry transfers that span steps. `BACKUP` links carry expert backups. `REPLICA` links update read-only copies of
        experts.

        Raises:
            PeerUnreachableError: a cluster cannot be reached.
        """
        addresses = {
            peer: quorum.addresses[name][self._rail]
            for peer, name in enumerate(self._names)
            if name in quorum.reports
        }
        near = backup_partners(self._index, sorted(addresses))
        local = self._names[self._index]
        suspects = {self._names.index(name) for pair in quorum.broken_links if local in pair for name in pair}
        del addresses[self._index]
        wanted = {
            peer: [kind for kind in self._kinds if kind != BACKUP or peer in near] for peer in addresses
        }
        slots = {
            peer: [slot for kind in kinds for slot in self._slots(peer, kind)]
            for peer, kinds in wanted.items()
        }
        timeout_s = self._config.exchange_timeout_s
        connections = self._listener.connect(quorum.number, addresses, slots, timeout_s, suspects)
        links = {
            kind: {
                peer: self._build_link(quorum.number, peer, kind, by_slot)
                for peer, by_slot in connections.items()
                if kind in by_slot
            }
            for kind in self._kinds
        }
        if self._nccl is not None:
            self._negotiate_nccl(self._nccl, links)
        return links

    def _slots(self, peer: int, kind: int) -> list[int]:
        """Return the connection slot of each stream of a link."""
        return [kind + _LINK_KINDS * stream for stream in range(self._num_streams(peer, kind))]

    def _build_link(self, quorum_id: int, peer: int, kind: int, by_slot: dict[int, Connection]) -> Link:
        slots = self._slots(peer, kind)
        first, *extra = (by_slot[slot] for slot in slots)
        link_class = NcclLink if self._nccl and kind == MAIN else Link
        link = link_class(first, self._names[peer], self._config.heartbeat_timeout_s, extra)
        ids = [(quorum_id, slot, peer) for slot in slots]
        link.enable_rekeying(self._listener, ids, self._config.exchange_timeout_s)
        return link

    def _negotiate_nccl(self, nccl: Nccl, links: dict[int, dict[int, Link]]) -> None:
        """Switch the main link to each peer cluster to NCCL, if the peer supports NCCL.

        The main link carries the data that is exchanged within each training step. Other links are left unchanged.
        """
        for peer, link in sorted(links[MAIN].items()):
            assert isinstance(link, NcclLink)
            try:
                link.negotiate(nccl, first=self._index < peer, timeout_s=self._config.exchange_timeout_s)
            except (OSError, RuntimeError) as error:
                for by_peer in links.values():
                    for opened in by_peer.values():
                        opened.close()
                raise PeerUnreachableError(
                    f"NCCL cannot connect to cluster {link.name}: {error}", []
                ) from None

    def _num_streams(self, peer: int, kind: int) -> int:
        """Return the number of parallel connections to open to cluster `peer`.

        `kind` is the purpose of the link. A link for expert backups gets a single connection, to limit its bandwidth.
        """
        return self._streams[peer] if kind != BACKUP else 1

    def wait_for_lease(self) -> None:
        """Wait until this cluster can show that it still belongs to the fleet, or raise FleetError."""
        self.client.wait_for_lease(self._config.quorum_timeout_s)

    def leave(self) -> None:
        """Deregister from the coordinator and stop accepting connections."""
        self.client.leave()
        self._listener.close()

    def close(self) -> None:
        """Flush outgoing messages if the clusters communicate through an object store.

        Call `leave` and close all links before calling this method.
        """
        if self._election is not None:
            self._election.close("" if self._rail else self._attempt)


def backup_partners(cluster: int, present: Sequence[int]) -> list[int]:
    """Return the clusters with which `cluster` exchanges expert backups.

    The first cluster in the result stores the backup of `cluster`.

    `present` lists the live clusters in ascending order. Neighbours in this list form pairs that back each other up. If
    the count is odd, `present[-1]` backs up to `present[0]`. With pairs, losing two clusters at once is unlikely to
    destroy both an expert and its backup.
    """
    at, last = present.index(cluster), len(present) - 1
    if not last:
        return []
    odd = last % 2 == 0
    if odd and at == last:
        return [present[0]]
    return [present[at ^ 1], *((present[last],) if odd and at == 0 else ())]


def new_attempt_id() -> str:
    """Return a unique id that distinguishes this launch of a cluster from earlier ones."""
    return os.environ.get(INSTANCE, "") + uuid.uuid4().hex


def join_fleet(
    member: Member,
    name: str,
    names: Sequence[str],
    facts: dict[str, Any],
    timeout_s: float,
    least: int = 0,
    adopted: Sequence[str] = (),
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Wait for all clusters to join, and check that their configurations match.

    Args:
        name: the name of this cluster.
        names: the names of all clusters.
        facts: named JSON-serializable values that must match, such as the recipe, versions, tokenizer and data.
        least: the minimum number of clusters needed to start once the timeout expires; 0 requires all.
        adopted: failed clusters whose experts other clusters have taken over. The wait for these is brief.

    Returns:
        The names of the clusters that joined, and all names that those clusters passed as `adopted`.

    Raises:
        FleetError: a cluster did not join in time, or one of the `facts` differs.
    """
    facts = json.loads(json.dumps(facts))
    reports = member.all_gather(
        "facts",
        {**facts, _ADOPTED: [*adopted]},
        timeout_s,
        kept=True,
        least=least,
        spares=adopted,
        lacks="did not join",
        setting="fabric.join_timeout",
    )
    for other in (peer for peer in names if peer in reports and peer != name):
        for fact, ours in facts.items():
            if (theirs := reports[other].get(fact)) != ours:
                raise FleetConfigError(
                    f"clusters {name} and {other} differ in {fact}: {ours!r} on {name}, {theirs!r} on {other}"
                )
    known = {peer for report in reports.values() for peer in report[_ADOPTED]}
    return tuple(peer for peer in names if peer in reports), tuple(peer for peer in names if peer in known)
