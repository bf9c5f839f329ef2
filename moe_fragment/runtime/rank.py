"""A rank's position in the fleet, and its part of the cluster's batch."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class RankInfo:
    """Identifies one rank: its cluster, its rank within that cluster, and the sizes of all clusters."""

    cluster: str
    cluster_index: int
    """Index of this rank's cluster in the topology."""
    rank: int
    """Rank within the cluster's process group."""
    sizes: tuple[int, ...]
    """Number of ranks in each cluster."""
    stages: int = 1
    """Number of pipeline stages in this cluster. Clusters can differ in it only in a cross-cluster pipeline."""

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0 of its cluster, which writes the cluster's logs and shared files."""
        return self.rank == 0

    @property
    def replicas(self) -> tuple[int, ...]:
        """The data-parallel size of each cluster."""
        return tuple(size // self.stages for size in self.sizes)

    @property
    def replica(self) -> int:
        """The data-parallel rank within the cluster."""
        return self.rank % self.replicas[self.cluster_index]

    def micro_batch_ranges(self, count: int, accumulation: int) -> list[tuple[int, int]]:
        """Split the cluster's `count` samples, and return the (start, end) of each of this rank's micro-batches.

        Every rank gets `accumulation` ranges, which may be empty. All stages of a pipeline get the same ranges.
        """
        replicas = self.replicas[self.cluster_index]
        num_slots = accumulation * replicas
        slots = [micro * replicas + self.replica for micro in range(accumulation)]
        return [(count * slot // num_slots, count * (slot + 1) // num_slots) for slot in slots]

    def max_micro_batch_size(self, count: int, accumulation: int) -> int:
        """Return the number of samples in this cluster's largest micro-batch, which is at least 1.

        The cluster's batch of `count` samples is split evenly among its data-parallel ranks. Each rank splits its part
        into `accumulation` micro-batches.
        """
        return max(1, -(-count // (accumulation * self.replicas[self.cluster_index])))
