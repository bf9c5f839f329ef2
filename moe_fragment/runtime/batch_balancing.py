"""Gives faster clusters more of the global batch, so that all finish a step together (`train.shares: auto`).

Clusters exchange their compute time per sequence when they agree on whether to apply a step. All clusters therefore
derive the same batch split in the same step. The split changes only if that clearly shortens the step. After a change,
clusters discard their timings and measure again.
"""

from __future__ import annotations

import functools
import heapq
import statistics
from collections import deque
from collections.abc import Collection

from moe_fragment.checkpoint.progress import Progress
from moe_fragment.fabric import Fabric
from moe_fragment.prose import join_names
from moe_fragment.runtime.rank import RankInfo
from moe_fragment.settings.fleet import FleetConfig
from moe_fragment.topology import Topology

_MIN_STEPS = 4
"""Steps to time before reporting a speed: enough for a robust median, and fewer than most sync intervals."""
_CONFIRM_STEPS, _NOISE_LEVEL = 12, 0.25
"""A relative speed change below `_NOISE_LEVEL` may be noise, and is reported only after `_CONFIRM_STEPS` steps."""
_MIN_SAVING = 0.08
"""The batch is rebalanced only if that shortens a step by at least this fraction."""


class BatchBalancer:
    """Splits the global batch over clusters by measured speed. All ranks compute the same split."""

    def __init__(
        self, config: FleetConfig, topology: Topology, rank: RankInfo, fabric: Fabric, progress: Progress
    ) -> None:
        self._config, self._topology, self._rank = config, topology, rank
        self._fabric, self._progress = fabric, progress
        self._timings_s: deque[float] = deque(maxlen=_CONFIRM_STEPS)
        self._is_enabled = config.train.shares == "auto"

    def shares(self, readers: Collection[int] | None) -> tuple[int, ...]:
        """Return how many sequences each cluster trains on per step.

        `readers` holds the indices of the clusters that currently train on data. None means all clusters.
        """
        nominal = self._config.batches(self._topology, readers)
        paces = self._progress.paces
        active = [cluster for cluster in range(len(nominal)) if readers is None or cluster in readers]
        if (
            not self._is_enabled
            or sum(nominal) < len(active)
            or not all(self._topology.names[cluster] in paces for cluster in active)
        ):
            return nominal
        counts = split_by_speed(
            sum(nominal),
            tuple(paces[self._topology.names[cluster]] for cluster in active),
            tuple(self._rank.replicas[cluster] for cluster in active),
        )
        shares = dict(zip(active, counts, strict=True))
        return tuple(shares.get(cluster, 0) for cluster in range(len(nominal)))

    def record(self, compute_s: float) -> None:
        """Record this cluster's compute time for the last step, and update the speed that it reports to its peers."""
        if not self._is_enabled:
            return
        cluster = self._rank.cluster_index
        if share := self.shares(self._fabric.contributing)[cluster]:
            self._timings_s.append(compute_s / self._per_rank(cluster, share))
        if len(self._timings_s) < _MIN_STEPS:
            return
        known = self._progress.paces.get(self._topology.names[cluster], 0.0)
        recent = statistics.median([*self._timings_s][-_MIN_STEPS:])
        if abs(recent - known) < _NOISE_LEVEL * known:
            recent = statistics.median(self._timings_s) if len(self._timings_s) == _CONFIRM_STEPS else known
        self._fabric.sequence_time_s = recent

    def rebalance(self) -> str:
        """Adopt a faster batch split if there is one. Return a log message, or an empty string if nothing changed."""
        readers = self._fabric.contributing
        paces = {
            cluster: self._fabric.sequence_times_s[cluster]
            for cluster in readers
            if cluster < len(self._fabric.sequence_times_s)
        }
        if not self._is_enabled or len(readers) < 2 or len(paces) < len(readers) or not all(paces.values()):
            return ""
        before, progress = self.shares(readers), self._progress
        before_s = max(pace * self._per_rank(cluster, before[cluster]) for cluster, pace in paces.items())
        earlier = progress.paces
        progress.paces = earlier | {self._topology.names[index]: pace for index, pace in paces.items()}
        after = self.shares(readers)
        after_s = max(pace * self._per_rank(cluster, after[cluster]) for cluster, pace in paces.items())
        if after_s > before_s * (1 - _MIN_SAVING):
            progress.paces = earlier
            return ""
        self._timings_s.clear()
        self._fabric.sequence_time_s, self._fabric.sequence_times_s = 0.0, ()
        shares = join_names(f"{self._topology.names[index]} {after[index]}" for index in readers)
        return f"the batch was rebalanced by speed: {shares} sequences per step"

    def _per_rank(self, cluster: int, share: int) -> int:
        """Return the largest number of sequences that one rank of `cluster` processes.

        `share` is the cluster's total number of sequences, which is divided among its data-parallel ranks.
        """
        return -(-share // self._rank.replicas[cluster])


@functools.lru_cache(maxsize=64)
def split_by_speed(total: int, paces: tuple[float, ...], widths: tuple[int, ...]) -> tuple[int, ...]:
    """Divide `total` sequences among the clusters so that the step finishes as early as possible.

    Returns the number of sequences for each cluster. Every cluster gets at least one.

    Args:
        paces: for each cluster, the seconds that one rank needs per sequence.
        widths: the data-parallel size of each cluster.
    """
    counts = [1] * len(paces)

    def with_one_more(index: int) -> tuple[float, int]:
        return paces[index] * -(-(counts[index] + 1) // widths[index]), index  # ties go to the first cluster

    queue = [with_one_more(index) for index in range(len(paces))]
    heapq.heapify(queue)
    for _ in range(total - len(paces)):
        _, index = queue[0]
        counts[index] += 1
        heapq.heapreplace(queue, with_one_more(index))
    return tuple(counts)
