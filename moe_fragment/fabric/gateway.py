"""A rank's connections to the other clusters and to the coordinator."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from moe_fragment.coordination import FleetError, Quorum
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.byte_meter import ByteMeter
from moe_fragment.fabric.emulation import LinkEmulator
from moe_fragment.fabric.membership import BACKUP, MAIN, REPLICA, SIDE, Membership, backup_partners
from moe_fragment.fabric.rails import ExchangeError, Rail
from moe_fragment.fabric.roster import Roster


class Gateway:
    """Opens, aborts and closes this rank's links. Until `attach` is called, the rank is no gateway and has none."""

    def __init__(self, roster: Roster, meter: ByteMeter) -> None:
        self.meter = meter
        self.rail: Rail | None = None
        self.side: Rail | None = None
        self.member: Membership | None = None
        self.on_backup_links: Callable[[Mailbox, Sequence[int]], None] | None = None
        self.on_replica_links: Callable[[Mailbox], None] | None = None
        self.background_emulator: LinkEmulator | None = None
        self._roster = roster
        self._side_mailbox: Mailbox | None = None
        self._replica_mailbox: Mailbox | None = None
        self._keep: tuple[Any, ...] = ()

    def attach(self, rail: Rail, member: Membership, keep: tuple[Any, ...], side: Rail | None) -> None:
        """Take ownership of the rails, the registration with the coordinator, and the link emulators in `keep`."""
        self.rail = rail
        self.side = side
        self.member = member
        self._keep = keep

    @property
    def is_stable(self) -> bool:
        """Whether all links of the main rail are open and no cluster is waiting to join."""
        if self.rail is None or self.member is None:
            return True
        return self.rail.is_intact and not self.member.client.has_pending_joiner

    def wait_for_lease(self) -> ExchangeError | None:
        """Wait until this cluster can show that it still belongs to the fleet. If it cannot, return the error."""
        try:
            if self.member is not None:
                self.member.wait_for_lease()
        except FleetError as error:
            return ExchangeError(f"this cluster cannot confirm that it still belongs to the fleet: {error}")
        return None

    def require_side(self) -> Rail:
        """Return the side rail, which must exist."""
        assert self.side is not None, "this transfer needs a second set of links; use connect(side=True)"
        return self.side

    def open_links(self, quorum: Quorum, members: tuple[int, ...]) -> None:
        """Connect to the `members` of a new quorum, or raise PeerUnreachableError."""
        if self.member is None:
            return
        links = self.member.connect(quorum)
        for rail, kind in ((self.rail, MAIN), (self.side, SIDE)):
            if rail is not None:
                rail.stage_links(links[kind])
        if BACKUP in links:
            assert self.on_backup_links is not None
            mailbox = Mailbox(links[BACKUP], meter=self.meter, channel="heal")
            self.on_backup_links(mailbox, backup_partners(self._roster.cluster, members))
        if self.on_replica_links is not None:
            self._replica_mailbox = Mailbox(
                links[REPLICA], meter=self.meter, emulator=self.background_emulator
            )
            self.on_replica_links(self._replica_mailbox)

    def open_side_mailbox(self, step: int, channel: str, *, outlasts: bool) -> Mailbox:
        """Return a mailbox on the side rail's links. With `outlasts`, `hang_up_mailboxes` leaves it open."""
        side = self.require_side()
        side.begin_step(step)
        mailbox = Mailbox(side.links, meter=self.meter, channel=channel, emulator=side.emulator)
        self._side_mailbox = None if outlasts else mailbox
        return mailbox

    def hang_up_mailboxes(self) -> None:
        """Shut down the mailboxes that end with the current quorum."""
        for mailbox in filter(None, (self._side_mailbox, self._replica_mailbox)):
            mailbox.hang_up()

    def hang_up_side(self, why: str) -> None:
        """Shut down all links of the side rail, and wake any thread blocked on them."""
        if self.side is not None:
            for peer in self._roster.all_clusters:
                self.side.hang_up(peer, why)

    def abort_links(self, cluster: int, why: str) -> None:
        """Shut down the links to a lost cluster, or all links if `cluster` is this one. Thread-safe."""
        is_own = cluster == self._roster.cluster
        for rail in filter(None, (self.rail, self.side)):
            for peer in self._roster.all_clusters if is_own else (cluster,):
                rail.hang_up(peer, why)
        if self._replica_mailbox is not None:
            self._replica_mailbox.hang_up(None if is_own else cluster, why)

    def force_reconnect(self, cluster: int, why: str) -> None:
        """Shut down the main rail's link to `cluster`, unless the rail is already broken."""
        if self.rail is not None and self.rail.is_intact:
            self.rail.hang_up(cluster, why)

    def leave(self) -> None:
        """Abort all links and tell the coordinator that this cluster has left."""
        self.abort_links(self._roster.cluster, "this cluster has left")
        if self.member is not None:
            self.member.leave()

    def close(self) -> None:
        """Leave the fleet and close all links. No thread may still be using the rails."""
        if self.member is not None:
            self.member.leave()
        for rail in filter(None, (self.rail, self.side)):
            rail.close()
        if self.member is not None:
            self.member.close()
        for held in self._keep:
            if isinstance(held, LinkEmulator):
                held.close()
