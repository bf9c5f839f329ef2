"""A cluster that comes back while the others train takes part at once, and gets the trunk on the way.

Its experts serve everybody from its first step on: they do not need the trunk. It reads no data yet, so nothing comes
of what it computes with an old trunk; but it takes every optimizer step like the others, with the gradients that all
have summed. In each step another cluster sends it a window of the trunk, weights and moments as they were before that
step; from then on its own steps keep the window equal to the others', to the bit. So nothing is sent twice, and a
window is as large as a step has time for. It cuts no matrix that Muon moves, which takes all of it. Experts that
several clusters hold copies of come the same way.

This is for gradient strategies, where copies are always equal; see `arriving_apart.py` for the others.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass

import torch

from moe_fragment.checkpoint.canonical_state import trunk_checksum
from moe_fragment.fabric import FAILED, OK, Fabric, FleetError, Transfer, Verdict
from moe_fragment.fabric.collectives import hand_over
from moe_fragment.fabric.rails import Rail
from moe_fragment.fault_tolerance.live_state import Live
from moe_fragment.sync.canonical import CanonicalVector
from moe_fragment.sync.factory import FleetSync
from moe_fragment.sync.rail_vector import RailVector
from moe_fragment.sync.sharded_state import MOMENTS, ShardedState

_FIRST_PARTS, _FIRST_ELEMENTS = 4, 4 * 2**20
"""The first window is a fourth of the whole, or so many elements."""
_LEAST_ELEMENTS, _MOST_ELEMENTS = 2**16, 256 * 2**20
"""Of a later window."""
_SHARE = 0.5
"""Of a step's time that the next window is to take."""
_GROWTH = 4.0
_NUMBERS = 4
"""What a cluster says in each verdict: the domain, the first element that it lacks, how many it wants, a checksum."""


@dataclass(frozen=True)
class _Window:
    """Elements of one domain's canonical vector."""

    domain: int
    start: int
    size: int


class Arrivals:
    """One rank's part in it; every method is collective over the fleet unless it says otherwise.

    Args:
        fabric: of this rank.
        shards: of this rank's engine.
        sync: knows which clusters hold copies of what; a gradient strategy.
    """

    def __init__(self, fabric: Fabric, shards: ShardedState, sync: FleetSync) -> None:
        self._fabric, self._shards, self._sync = fabric, shards, sync
        self._sizes = [sum(domain.sizes.values()) for domain in sync.domains]
        self._end = _Window(len(self._sizes), 0, 0)
        """What comes next for a cluster that lacks nothing."""
        self._lacking: dict[int, _Window] = {}
        """What comes next for the others; the same on all."""
        self._next = self._end
        """The same for this cluster, if the step is committed."""
        self._proving: tuple[int, ...] = ()
        """Clusters that have just got all of it, so that all say what they have."""
        self._proof = 0
        self._coming: tuple[RailVector, torch.Tensor, Transfer[tuple[bool, float | None]] | None] | None
        self._coming = None
        self._began_s = 0.0

    def expect(self, newcomers: Sequence[int], live: Live) -> None:
        """They have just come, to clusters that are like this, and lack everything. No collective."""
        first = self._first(0)
        self._lacking = dict.fromkeys(newcomers, first)
        self._tell()
        if self._fabric.cluster in newcomers:
            self._next = first
            shared = {name for domain in self._sync.domains for name in domain.sizes}
            shards = [*self._shards.shards, *self._shards.mirrors]
            for flat in sorted({shard.flat for shard in shards if shard.name in shared}):
                step = torch.tensor(live.steps, dtype=torch.float32)
                self._shards.set_moments(flat, {**self._moments(flat), "step": step})

    def begin(self, step: int) -> None:
        """Start sending and receiving what is due in fleet step `step`, which has begun.

        Raises:
            FleetError: nobody who is left has the whole trunk.
        """
        self._began_s, self._coming = time.monotonic(), None
        self._lacking = {
            each: window for each, window in self._lacking.items() if each in self._fabric.present
        }
        self._tell()
        if self._proving:
            self._proof = trunk_checksum(self._shards, self._fabric) % 2**52
        for cluster, window in sorted(self._lacking.items()):
            donor = self._donor(cluster, window.domain)
            if donor is None and not window.domain:
                raise FleetError("all clusters that had the whole trunk are gone")
            if donor is not None and self._fabric.cluster in (donor, cluster):
                self._hand_over(donor, cluster, window, step)

    def end(self, *, hurries: bool = False) -> bool:
        """Take up what has come, before the step's verdict; whether it has.

        Args:
            hurries: nothing is computed meanwhile, so that a window may take any time.
        """
        window = self._lacking.get(self._fabric.cluster)
        if window is None:
            return True
        if self._coming is None:  # nobody else who is here has these experts
            self._next = self._first(window.domain + 1)
            return True
        vector, values, transfer = self._coming
        computed_s = time.monotonic() - self._began_s
        arrived, took_s = transfer.wait() if transfer is not None else (True, None)
        if not self._fabric.cluster_min(int(arrived)):
            return False
        for flats, part in zip(self._flats(), values.view(1 + len(MOMENTS), vector.size), strict=True):
            vector.distribute(part, flats)
        growth = _GROWTH
        if not hurries and took_s:
            growth = min(_GROWTH, max(1 / _GROWTH, _SHARE * computed_s / took_s))
        wanted = self._fabric.share(max(_LEAST_ELEMENTS, round(window.size * growth)))
        start = window.start + window.size
        left = self._sizes[window.domain] - start
        if left:
            self._next = self._window(window.domain, start, min(left, wanted, _MOST_ELEMENTS))
        else:
            self._next = self._first(window.domain + 1)
        return True

    def numbers(self) -> list[float]:
        """What the others have to know, at the end of what this cluster says in a verdict. No collective."""
        return [self._next.domain, self._next.start, self._next.size, self._proof]

    def hear(self, verdict: Verdict) -> None:
        """Learn what the others have said. No collective.

        Raises:
            FleetError: this cluster has got all of the trunk, and it is not what the others have.
        """
        if verdict.outcome == FAILED:
            return
        said = {cluster: verdict.values_CV[cluster][-_NUMBERS:] for cluster in verdict.present}
        before, proving, own = self._lacking, self._proving, self._fabric.cluster
        windows = {cluster: _Window(*map(int, numbers[:3])) for cluster, numbers in said.items()}
        self._lacking = {cluster: window for cluster, window in windows.items() if window != self._end}
        self._proving = tuple(cluster for cluster in before if windows.get(cluster) == self._end)
        self._proof = 0
        sure = [cluster for cluster in said if cluster not in before and cluster not in proving]
        if own in proving and sure and said[own][-1] != said[sure[0]][-1]:
            self._lacking[own] = self._first(0)  # so that nobody saves it
            self._tell()
            raise FleetError(f"the trunk that came is not that of cluster {self._fabric.names[sure[0]]}")
        self._tell()

    def finish(self, step: int, retries: int) -> None:
        """Give everybody all that is lacking, before the fleet saves and ends.

        Args:
            step: after which this happens.
            retries: how often a transfer that broke off is tried again.

        Raises:
            FleetError: it keeps breaking off.
        """
        came = bool(self._lacking) and self._fabric.cluster in self._lacking
        while self._lacking or self._proving:
            with self._fabric.meeting(step) as meeting:
                self.begin(step)
                verdict = meeting.decide(OK if self.end(hurries=True) else FAILED, self.numbers())
            self.hear(verdict)
            if verdict.outcome == FAILED:
                retries -= 1
                if retries < 0:
                    raise FleetError(
                        f"the trunk did not reach a cluster that came back: {self._fabric.cause()}"
                    )
        if came:
            self._shards.publish_masters()

    def _first(self, domain: int) -> _Window:
        """The first window of that domain, or of the next that this cluster has anything of."""
        for at, size in enumerate(self._sizes[domain:], start=domain):
            if size:
                return self._window(at, 0, min(math.ceil(size / _FIRST_PARTS), _FIRST_ELEMENTS))
        return self._end

    def _window(self, domain: int, start: int, size: int) -> _Window:
        """So many elements, and what is left of a matrix."""
        vector, end = CanonicalVector(self._sync.domains[domain].sizes), start + size
        for name, first in vector.starts.items():
            if first < end < first + vector.sizes[name] and self._shards.is_turned(name):
                end = first + vector.sizes[name]
        return _Window(domain, start, end - start)

    def _donor(self, cluster: int, domain: int) -> int | None:
        """Who gives it: the first after the cluster, so that several that come spread over the others."""
        holders = self._fabric.here(self._sync.domains[domain].among)
        able = [holder for holder in holders if holder not in self._lacking]
        return min(able, key=lambda holder: (holder - cluster) % self._fabric.clusters, default=None)

    def _hand_over(self, donor: int, cluster: int, window: _Window, step: int) -> None:
        vector = self._sync.window(self._sync.domains[window.domain], window.start, window.size)
        if self._fabric.cluster == donor:
            values = torch.cat([vector.collect(flats) for flats in self._flats()])
        else:
            values = torch.empty((1 + len(MOMENTS)) * vector.size)
        transfer = None
        if self._fabric.is_gateway:
            transfer = self._fabric.collective(_timed, values, donor, cluster, side_step=step)
        if self._fabric.cluster == cluster:
            self._coming = vector, values, transfer

    def _flats(self) -> list[list[torch.Tensor]]:
        """Flat buffers of this rank: weights, and both moments; zeros for the second that Muon has of no matrix."""
        masters = self._shards.masters()
        moments = [self._moments(flat) for flat in range(len(masters))]
        return [
            masters,
            *(
                [
                    held[kind] if kind in held else torch.zeros_like(master)
                    for held, master in zip(moments, masters, strict=True)
                ]
                for kind in MOMENTS
            ),
        ]

    def _moments(self, flat: int) -> dict[str, torch.Tensor]:
        """The optimizer's; zeros, as large as the weights, only where it has taken no step yet."""
        held, master = self._shards.moments(flat), self._shards.masters()[flat]
        return (
            {**held} if held else {kind: torch.zeros_like(master) for kind in self._shards.moment_kinds(flat)}
        )

    def _tell(self) -> None:
        self._fabric.arriving = tuple(sorted(self._lacking))


def _timed(rail: Rail, cluster: int, clusters: int, values: torch.Tensor, donor: int, receiver: int) -> float:
    """Seconds that it took."""
    began_s = time.monotonic()
    hand_over(rail, cluster, clusters, values, "heal", donor, receiver)
    return time.monotonic() - began_s
