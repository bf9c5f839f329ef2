"""One gateway's place in the fleet: its line to the coordinator, and its links to the gateways of other clusters."""

from __future__ import annotations

import contextlib
import json
import socket
import uuid
from collections.abc import Callable, Sequence
from typing import Any

from moe_fragment.coordination import FleetError, Lead, Meeting, Member
from moe_fragment.coordination.activity import Activity
from moe_fragment.coordination.network import address_towards
from moe_fragment.coordination.object_store import is_store
from moe_fragment.fabric.link import Link
from moe_fragment.fabric.listener import Door, MissedError
from moe_fragment.fabric.nccl import Nccl, NcclLink
from moe_fragment.settings.fabric import FabricConfig

_ADOPTED = "adopted"
"""What clusters need not agree on when they join."""
MAIN, SIDE, COPIES = 0, 1, 2
_PLACES = 3
"""Places of a meeting: links for steps, for what outlasts them, and for copies that clusters keep for each other."""


class Membership:
    """Joins when it is made.

    Args:
        config: time-outs.
        coordinator: `host:port`, or the fleet's folder in a store.
        names: of all clusters.
        index: of this one.
        rail, rails: which gateway this is, and of how many.
        life: what the gateways of one start of the cluster have in common.
        address: configured for this cluster; other clusters reach this gateway there if it is this machine's.
        streams: connections that a link to each cluster has, by index.
        side: connect side links too.
        copies: connect links to `partners` too.
        gone: told the index of a cluster that can no longer be heard, and why.
        activity: the progress that heartbeats report and receive.

    Raises:
        FleetError: the coordinator does not answer, or refuses this cluster.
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
        life: str,
        address: str,
        streams: Sequence[int],
        side: bool,
        copies: bool,
        gone: Callable[[int, str], None],
        activity: Activity | None = None,
    ) -> None:
        self._config, self._names, self._index, self._rail = config, names, index, rail
        self._streams = streams
        self._nccl = Nccl() if config.nccl else None
        self._places = (MAIN, *(SIDE,) * side, *(COPIES,) * copies)
        self._lead: Lead | None = None
        if is_store(coordinator):
            self._lead = Lead(
                coordinator, clusters=len(names), heartbeat_timeout_s=config.heartbeat_timeout_s
            )
            self._door = Door("", config.heartbeat_timeout_s, self._lead.office)
            door = self._lead.office.address
        else:
            listens_at, known_as = door_address(address, coordinator)
            self._door = Door(listens_at, config.heartbeat_timeout_s)
            door = f"{known_as}:{self._door.port}" if known_as else str(self._door.port)
        try:
            self._member = Member(
                self._lead or coordinator,
                cluster=names[index],
                names=names,
                rail=rail,
                rails=rails,
                life=life,
                door=door,
                heartbeat_timeout_s=config.heartbeat_timeout_s,
                patience_s=config.exchange_timeout_s,
                gone=lambda cluster, why: gone(names.index(cluster), why),
                absent=lambda cluster, why, meeting: self._door.give_up(names.index(cluster), why, meeting),
                activity=activity,
            )
        except BaseException:
            self._door.close()
            self.close()
            raise

    @property
    def fleet(self) -> str:
        """What all gateways of the fleet have in common."""
        return self._member.fleet

    @property
    def is_given_up(self) -> bool:
        """See `Member.is_given_up`."""
        return self._member.is_given_up

    @property
    def is_awaited(self) -> bool:
        """See `Member.is_awaited`."""
        return self._member.is_awaited

    @property
    def stops(self) -> bool:
        """See `Member.stops`."""
        return self._member.stops

    @property
    def is_late(self) -> bool:
        """See `Member.is_late`."""
        return self._member.is_late

    def hear(self, topic: str, value: Any, timeout_s: float, **options: Any) -> dict[str, Any]:
        """See `Member.hear`."""
        return self._member.hear(topic, value, timeout_s, **options)

    def meet(self, value: Any, timeout_s: float, **options: Any) -> Meeting:
        """See `Member.meet`."""
        return self._member.meet(value, timeout_s, **options)

    def connect(self, meeting: Meeting) -> dict[int, dict[int, Link]]:
        """New links to those who take part in a meeting, by place and cluster index.

        Raises:
            MissedError: some cannot be reached.
        """
        doors = {
            peer: meeting.doors[name][self._rail]
            for peer, name in enumerate(self._names)
            if name in meeting.heard
        }
        near = partners(self._index, sorted(doors))
        own = self._names[self._index]
        doubted = {self._names.index(name) for pair in meeting.cuts if own in pair for name in pair}
        del doors[self._index]
        wanted = {
            peer: [place for place in self._places if place != COPIES or peer in near] for peer in doors
        }
        # The first connection of a place has its number, those beside it follow in steps of `_PLACES`.
        connections = self._door.connect(
            meeting.number,
            self._index,
            doors,
            {
                peer: [place + _PLACES * way for place in places for way in range(self._ways(peer, place))]
                for peer, places in wanted.items()
            },
            self._config.exchange_timeout_s,
            doubted,
        )
        links = {
            place: {
                peer: (NcclLink if self._nccl and place == MAIN else Link)(
                    by_place[place],
                    self._names[peer],
                    self._config.heartbeat_timeout_s,
                    [by_place[place + _PLACES * way] for way in range(1, self._ways(peer, place))],
                )
                for peer, by_place in connections.items()
                if place in by_place
            }
            for place in self._places
        }
        if self._nccl is not None:
            self._agree(self._nccl, links)
        return links

    def _agree(self, nccl: Nccl, links: dict[int, dict[int, Link]]) -> None:
        """Have NCCL carry what steps send, where the other end can too."""
        for peer, link in sorted(links[MAIN].items()):
            assert isinstance(link, NcclLink)
            try:
                link.agree(nccl, first=self._index < peer, timeout_s=self._config.exchange_timeout_s)
            except (OSError, RuntimeError) as error:
                for each in (each for by_peer in links.values() for each in by_peer.values()):
                    each.close()
                raise MissedError(f"NCCL does not reach cluster {link.name}: {error}", []) from None

    def _ways(self, peer: int, place: int) -> int:
        """Connections of a link; copies are to take a small part of it."""
        return self._streams[peer] if place != COPIES else 1

    def leave(self) -> None:
        """Say goodbye."""
        self._member.leave()
        self._door.close()

    def close(self) -> None:
        """After `leave`, and when all links are closed: wait until the store has what was said on them."""
        if self._lead is not None:
            self._lead.close()


def partners(cluster: int, present: Sequence[int]) -> list[int]:
    """Whom a cluster exchanges copies with: first who keeps its own, then who else gives it theirs.

    Clusters keep them in pairs, and a last odd one gives its own to the first. So few losses of two clusters at once
    cost both the original and the copy.

    Args:
        cluster: one of those present.
        present: their indices, ascending.
    """
    at, last = present.index(cluster), len(present) - 1
    if not last:
        return []
    odd = last % 2 == 0
    if odd and at == last:
        return [present[0]]
    return [present[at ^ 1], *((present[last],) if odd and at == 0 else ())]


def new_life() -> str:
    """What tells this start of a cluster from earlier ones."""
    return uuid.uuid4().hex


def join_fleet(
    membership: Membership,
    name: str,
    names: Sequence[str],
    facts: dict[str, Any],
    timeout_s: float,
    least: int = 0,
    adopted: Sequence[str] = (),
) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Wait until every cluster is there, and refuse the fleet when they do not run the same thing.

    Args:
        membership: of this cluster's first gateway.
        name: this cluster.
        names: all clusters of the topology, in order.
        facts: what must agree, by name (recipe, versions, tokenizer, data), as JSON-able values.
        timeout_s: longest wait.
        least: how many clusters may begin when it is over; 0 if all must be there.
        adopted: clusters whose experts others have taken over, as far as this one knows; nobody waits long for them.

    Returns:
        the clusters that begin, as others come later; and all that anybody of these knows to be adopted.

    Raises:
        FleetError: a cluster did not appear (named), or a fact differs (named, both values).
    """
    facts = json.loads(json.dumps(facts))
    heard = membership.hear(
        "facts",
        {**facts, _ADOPTED: [*adopted]},
        timeout_s,
        kept=True,
        least=least,
        spares=adopted,
        lacks="did not join",
        setting="fabric.join_timeout",
    )
    for other in (each for each in names if each in heard and each != name):
        for fact, mine in facts.items():
            if (theirs := heard[other].get(fact)) != mine:
                raise FleetError(f"clusters {name} and {other} differ in {fact}: {mine!r} against {theirs!r}")
    known = {each for said in heard.values() for each in said[_ADOPTED]}
    return tuple(each for each in names if each in heard), tuple(each for each in names if each in known)


def door_address(configured: str, coordinator: str) -> tuple[str, str]:
    """Where a gateway listens, and where others reach it; empty for the address that the coordinator is called from.

    That is the cluster's configured address if it has one of this machine's, else, as on the other hosts of a cluster,
    whatever leads to the coordinator. A name that this machine alone takes for a loopback address, as Debian does with
    a host's own, does not say where others reach it.
    """
    with contextlib.suppress(OSError):
        own = _resolve(configured) if configured else ""
        if own and not _is_loopback_here_only(configured, own):
            socket.create_server((own, 0)).close()
            return own, configured
    host = coordinator.rpartition(":")[0]
    try:
        towards = address_towards(_resolve(host))
    except OSError:
        return "", ""
    return ("", host) if _is_loopback_here_only(host, towards) else (towards, "")


def _resolve(name: str) -> str:
    return str(socket.getaddrinfo(name, None, socket.AF_INET, socket.SOCK_STREAM)[0][4][0])


def _is_loopback_here_only(name: str, address: str) -> bool:
    return address.startswith("127.") and name != "localhost" and not name.startswith("127.")
