"""A cluster that comes back where clusters train apart: it gets the global copies while the others train.

Between two merges global copies and their momentum stand still. So another cluster sends them then, a piece whenever
the newcomer asks for one. Before a merge both stop, and after it they go on where they were. The newcomer takes part in
all merges, with nothing of its own: that keeps what it has already got equal to the others', to the bit. With all of it
its own weights become the global copy, and it reads data from the next step on. Where that takes no time the others
wait for it: it would do nothing until the next merge.

Until then it serves its experts in every step. If tokens stay in their clusters nobody asks for them; then it takes no
steps, and goes as far as the cluster that sends to it.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sequence
from typing import Any

import torch

from moe_fragment.fabric import FAILED, OK, Fabric, FleetError
from moe_fragment.fabric.async_messages import Mailbox
from moe_fragment.fabric.rails import ExchangeError
from moe_fragment.fault_tolerance.live_state import Live
from moe_fragment.sync.diloco_state import RoundFragment
from moe_fragment.sync.factory import FleetSync
from moe_fragment.sync.sharded_state import ShardedState

_FIRST_ELEMENTS, _MOST_ELEMENTS = 2**18, 2**24
"""Of a piece."""
_PIECE_S = 0.5
"""What a piece is to take: the others wait so long at most before they merge."""
_BEAT_S = 5.0
"""Longest time without an answer for one who wants nothing any more."""
_AT_ONCE_S = 1.0
"""How long they wait for it, and again when a domain has come."""
_ATTEMPTS = 4
"""To agree on who has everything, before it is given up."""


class ArrivalsApart:
    """One rank's part in it; every method is collective over the fleet unless it says otherwise.

    Args:
        fabric: of this rank.
        shards: of this rank's engine.
        sync: of a strategy with rounds and global copies.
    """

    def __init__(self, fabric: Fabric, shards: ShardedState, sync: FleetSync) -> None:
        self._fabric, self._shards, self._sync = fabric, shards, sync
        self._lacking: dict[int, int] = {}
        """The first domain of which a newcomer lacks something, by its index; the same on all."""
        self._end = len(sync.rounds)
        """That of a cluster that lacks nothing."""
        self._threads: list[threading.Thread] = []
        self._changed = threading.Condition()
        self._step = 0
        """That this cluster is at, or that the one which sends is at."""
        self._stops = self._hurries = self._ended = self._broken = False
        self._settled = True
        """Whether this gateway's newcomers, or itself as one, want nothing more before the next merge."""
        self._next = (self._end, 0, 0)
        """The first element that this gateway lacks: domain, fragment, offset."""
        for one in sync.rounds:
            one.before_meeting = self._pause

    def expect(self, newcomers: Sequence[int], live: Live) -> None:
        """They have just come, to clusters that are like this, and lack everything."""
        self._pause()
        self._lacking = dict.fromkeys(newcomers, 0)
        if self._fabric.cluster in newcomers:
            self._next = self._place(0, 0, 0)
            for one, numbers in zip(self._sync.rounds, live.rounds, strict=True):
                one.follow(numbers)
        self._step = live.step
        self._go_on()
        before: dict[int, int] = {}
        while self._lacking and self._lacking != before:
            before = self._lacking
            with self._changed:
                self._changed.wait_for(lambda: self._settled, timeout=_AT_ONCE_S)
            self._pause()
            self._agree(live.step)
            self._go_on()

    def after_step(self, step: int, *, merged: bool) -> None:
        """Go on, or be done.

        Args:
            step: that has just been taken.
            merged: whether the clusters have met to merge after it.

        Raises:
            FleetError: nobody has the global copies any more, or they came wrong.
        """
        self._tell(step)
        if self._lacking and not self._fabric.reading:
            raise FleetError("all clusters that had the whole trunk are gone")
        if self._lacking and merged and not self._sync.is_under_way:
            self._agree(step)
            self._go_on()

    def follow(self, step: int) -> None:
        """Wait until the cluster that sends has come as far; collective over this cluster only.

        Raises:
            FleetError: it is gone, and the others cannot know yet that another one is to send.
        """
        with self._changed:
            self._changed.wait_for(lambda: self._ended or self._step >= step)
            broken = self._broken
        if not self._fabric.cluster_min(int(not broken)):
            raise FleetError("the cluster that sent the trunk is gone")

    def finish(self, step: int, retries: int) -> None:
        """Give everybody all that is lacking, before the fleet saves and ends.

        Args:
            step: after which this happens.
            retries: how often it is tried again after it broke off.

        Raises:
            FleetError: it keeps breaking off.
        """
        while self._lacking:
            self._pause(hurries=True)
            broken = self._broken
            self._agree(step)
            if not self._lacking:
                break
            retries -= broken
            if retries < 0:
                raise FleetError("the trunk did not reach a cluster that came back")
            self._go_on()

    # -- between merges ----------------------------------------------------------------------------------------

    def _go_on(self) -> None:
        """Start sending and receiving."""
        self._fabric.arriving = tuple(sorted(self._lacking))
        self._stops = self._hurries = self._broken = False
        self._settled = True
        own, givers = self._fabric.cluster, {}
        if self._next[0] < self._lacking.get(own, 0):  # nobody is here who had what comes between
            self._next = self._place(self._lacking[own], 0, 0)
        for cluster, domain in self._lacking.items():
            giver = self._giver(cluster, domain)
            if giver is None:
                raise FleetError("all clusters that had the whole trunk are gone")
            givers[cluster] = giver
        self._ended = not self._fabric.is_gateway or own not in givers
        if not self._fabric.is_gateway or own not in {*givers, *givers.values()}:
            return
        self._settled = False
        mailbox = self._fabric.mailbox("heal", outlasts=True)
        if own in givers:
            self._start(self._take, mailbox, givers[own])
        for cluster, giver in givers.items():
            if own == giver:
                self._start(self._give, mailbox, cluster)

    def _start(self, act: Any, mailbox: Mailbox, peer: int) -> None:
        def run() -> None:
            broken = False
            try:
                act(mailbox, peer)
            except ExchangeError:
                broken = True
            with self._changed:
                self._ended, self._broken = True, broken
                self._changed.notify_all()

        self._threads.append(threading.Thread(target=run, name=f"arriving-{peer}", daemon=True))
        self._threads[-1].start()

    def _pause(self, *, hurries: bool = False) -> None:
        """Stop that, at once or when all has come. No collective."""
        with self._changed:
            self._stops, self._hurries = True, hurries
            self._changed.notify_all()
        for thread in self._threads:
            thread.join()
        self._threads = []

    def _tell(self, step: int) -> None:
        with self._changed:
            self._step = max(self._step, step)
            self._changed.notify_all()

    def _agree(self, step: int) -> None:
        """Learn what each newcomer lacks now. One that lacks nothing is like the others from here on."""
        fabric, own = self._fabric, self._fabric.cluster_min(self._next[0])
        for _ in range(_ATTEMPTS):
            with fabric.meeting(step) as meeting:
                verdict = meeting.decide(OK, [float(own)])
                said = {at: int(verdict.values_CV[at][0]) for at in fabric.here([*self._lacking])}
                whole = [at for at, domain in said.items() if self._next_given(at, domain) == self._end]
                if whole and verdict.outcome != FAILED:
                    digest = self._sync.rounds[0].digest()
                    verdict = meeting.decide(OK, [float(digest >> 32), float(digest & 0xFFFFFFFF)])
            if verdict.outcome != FAILED:
                break
        else:
            raise FleetError(f"the clusters could not agree on who has the trunk: {fabric.cause()}")
        sure = next((cluster for cluster in verdict.present if cluster not in self._lacking), None)
        equal = [
            cluster
            for cluster in whole
            if sure is not None and verdict.values_CV[cluster] == verdict.values_CV[sure]
        ]
        self._lacking = {  # one whose copies are wrong has none, and ends
            cluster: 0 if cluster in whole else self._next_given(cluster, domain)
            for cluster, domain in said.items()
            if cluster not in equal
        }
        fabric.arriving = tuple(sorted(self._lacking))
        if fabric.cluster in equal:
            masters = self._shards.masters()
            for fragment in (fragment for one in self._sync.rounds for fragment in one.fragments):
                fragment.vector.distribute(fragment.outer, masters)
            self._shards.publish_masters()
        elif fabric.cluster in whole:
            raise FleetError("the trunk that came is not that of the other clusters")

    def _next_given(self, cluster: int, domain: int) -> int:
        """The first domain from this one on that anybody can send to the cluster."""
        return next(
            (at for at in range(domain, self._end) if self._giver(cluster, at) is not None), self._end
        )

    def _giver(self, cluster: int, domain: int) -> int | None:
        """Who sends it to the cluster: the first after it, so that several that come spread over the others."""
        able = [
            holder
            for holder in self._fabric.here(self._sync.rounds[domain].among)
            if holder not in self._lacking
        ]
        return min(able, key=lambda holder: (holder - cluster) % self._fabric.clusters, default=None)

    def _give(self, mailbox: Mailbox, cluster: int) -> None:
        """Answer one newcomer until there is to be a merge."""
        said = -1
        while True:
            domain, at, offset, size = mailbox.receive(cluster).view(torch.int64).tolist()
            with self._changed:
                if not size:
                    self._settle()
                    self._changed.wait_for(lambda: self._stops or self._step > said, timeout=_BEAT_S)  # noqa: B023
                stops, said = self._stops and not (size and self._hurries), self._step
            answer = [torch.tensor([stops, said]).view(torch.float32)]
            if size and not stops:
                fragment = self._sync.rounds[domain].fragments[at]
                answer += [part[offset : offset + size] for part in _parts(fragment)]
            mailbox.send(cluster, torch.cat(answer).view(torch.uint8))
            if stops:
                return

    def _take(self, mailbox: Mailbox, giver: int) -> None:
        """Ask for one piece after the other until there is to be a merge."""
        cluster = self._fabric.cluster
        domains = [at for at in range(self._end) if self._giver(cluster, at) == giver]
        wanted = _FIRST_ELEMENTS
        while True:
            domain, at, offset = self._next
            size = 0
            if domain in domains:
                fragment = self._sync.rounds[domain].fragments[at]
                size = min(wanted, fragment.outer.numel() - offset)
            else:
                with self._changed:
                    self._settle()
            began_s = time.monotonic()
            mailbox.send(giver, torch.tensor([domain, at, offset, size]).view(torch.uint8))
            answer = mailbox.receive(giver).view(torch.float32)
            stops, step = answer[:4].view(torch.int64).tolist()
            self._tell(step)
            if stops:
                return
            if domain not in domains:
                continue
            for part, values in zip(_parts(fragment), answer[4:].view(-1, size), strict=True):
                part[offset : offset + size] = values
            wanted = _size_for(wanted, time.monotonic() - began_s)
            self._next = self._place(domain, at, offset + size)

    def _settle(self) -> None:
        """Of several newcomers the first one counts."""
        self._settled = True
        self._changed.notify_all()

    def _place(self, domain: int, at: int, offset: int) -> tuple[int, int, int]:
        """The same place, where it is the end of something the beginning of what follows."""
        while domain < self._end:
            fragments = self._sync.rounds[domain].fragments
            if at == len(fragments):
                domain, at, offset = domain + 1, 0, 0
            elif offset == fragments[at].outer.numel():
                at, offset = at + 1, 0
            else:
                break
        return domain, at, offset


def _parts(fragment: RoundFragment) -> list[torch.Tensor]:
    return [fragment.outer] if fragment.velocity is None else [fragment.outer, fragment.velocity]


def _size_for(size: int, took_s: float) -> int:
    """Of the next piece, after one of this size."""
    factor = min(2.0, max(0.5, _PIECE_S / max(took_s, 1e-3)))
    return min(_MOST_ELEMENTS, max(_FIRST_ELEMENTS // 16, round(size * factor)))
