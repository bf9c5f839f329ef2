"""Who reads how much of a batch, so that unequal clusters finish a step together: `train.shares: auto`.

Each cluster tells with every verdict how long it computes for a sequence. A verdict is the same everywhere, so that all
come to the same shares in the same step. They change when that makes a step clearly shorter, and what was measured
before is forgotten then: a cluster says nothing until it knows its new pace.
"""

from __future__ import annotations

import functools
import heapq
import statistics
from collections import deque
from collections.abc import Collection

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import Fabric
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Topology

_STEPS = 4
"""Measured before a cluster says how fast it is; their median does not mind a pause. Fewer than lie between
most merges, so that it can say so at the next one."""
_SURE, _PLAIN = 12, 0.25
"""Steps before it says so where it is not plainly faster or slower than was known: machines are never quite steady."""
_WORTH = 0.08
"""Part of a step that other shares have to save."""


class BatchBalancer:
    """Shares of one rank's fleet; everything is the same on all ranks.

    Args:
        config: the run.
        topology: its fleet.
        place: of this rank.
        fabric: carries what clusters say of their pace.
        position: has the paces that the present shares follow from.
    """

    def __init__(
        self, config: FleetConfig, topology: Topology, place: RankInfo, fabric: Fabric, position: Progress
    ) -> None:
        self._config, self._topology, self._place = config, topology, place
        self._fabric, self._position = fabric, position
        self._measured: deque[float] = deque(maxlen=_SURE)
        self._follows = config.train.shares == "auto"

    def shares(self, reading: Collection[int] | None) -> tuple[int, ...]:
        """Sequences that each cluster reads in a step; `reading` as of `Recipe.batches`."""
        usual = self._config.batches(self._topology, reading)
        paces = self._position.paces
        among = [cluster for cluster in range(len(usual)) if reading is None or cluster in reading]
        if (
            not self._follows
            or sum(usual) < len(among)
            or not all(self._topology.names[cluster] in paces for cluster in among)
        ):
            return usual
        found = spread(
            sum(usual),
            tuple(paces[self._topology.names[cluster]] for cluster in among),
            tuple(self._place.replicas[cluster] for cluster in among),
        )
        shares = dict(zip(among, found, strict=True))
        return tuple(shares.get(cluster, 0) for cluster in range(len(usual)))

    def measured(self, compute_s: float) -> None:
        """What this cluster computed in the last step, of which it has read its share."""
        if not self._follows:
            return
        own = self._place.index
        if share := self.shares(self._fabric.contributing)[own]:
            self._measured.append(compute_s / self._rounds(own, share))
        if len(self._measured) < _STEPS:
            return
        known = self._position.paces.get(self._topology.names[own], 0.0)
        lately = statistics.median([*self._measured][-_STEPS:])
        if abs(lately - known) < _PLAIN * known:
            lately = statistics.median(self._measured) if len(self._measured) == _SURE else known
        self._fabric.sequence_time_s = lately

    def follow(self) -> str:
        """Change the shares if that is worth it, after clusters may have decided together; returns what has changed."""
        reading = self._fabric.contributing
        paces = {
            cluster: self._fabric.sequence_times_s[cluster]
            for cluster in reading
            if cluster < len(self._fabric.sequence_times_s)
        }
        if not self._follows or len(reading) < 2 or len(paces) < len(reading) or not all(paces.values()):
            return ""
        before, position = self.shares(reading), self._position
        lasted_s = max(pace * self._rounds(cluster, before[cluster]) for cluster, pace in paces.items())
        earlier = position.paces
        position.paces = earlier | {self._topology.names[each]: pace for each, pace in paces.items()}
        after = self.shares(reading)
        lasts_s = max(pace * self._rounds(cluster, after[cluster]) for cluster, pace in paces.items())
        if lasts_s > lasted_s * (1 - _WORTH):
            position.paces = earlier
            return ""
        self._measured.clear()
        self._fabric.sequence_time_s, self._fabric.sequence_times_s = 0.0, ()
        shares = " and ".join(f"{self._topology.names[each]} {after[each]}" for each in reading)
        return f"clusters read by their pace from now on: {shares} sequences a step"

    def _rounds(self, cluster: int, share: int) -> int:
        """Sequences that its fullest rank computes one after another."""
        return -(-share // self._place.replicas[cluster])


@functools.lru_cache(maxsize=64)
def spread(total: int, paces: tuple[float, ...], widths: tuple[int, ...]) -> tuple[int, ...]:
    """So many sequences over clusters, at least one each, such that the last to finish finishes first.

    Args:
        total: to be read.
        paces: of each cluster, seconds for a sequence on one rank.
        widths: how many it computes at the same time.
    """
    found = [1] * len(paces)

    def with_one_more(at: int) -> tuple[float, int]:
        return paces[at] * -(-(found[at] + 1) // widths[at]), at  # of several, the first

    queue = [with_one_more(at) for at in range(len(paces))]
    heapq.heapify(queue)
    for _ in range(total - len(paces)):
        _, at = queue[0]
        found[at] += 1
        heapq.heapreplace(queue, with_one_more(at))
    return tuple(found)
