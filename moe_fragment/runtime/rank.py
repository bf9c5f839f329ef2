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
    tensor_parallel_sizes: tuple[int, ...] = ()
    """Number of consecutive ranks that form a tensor-parallel group in each cluster. Empty means 1 everywhere."""

    @property
    def tensor_parallel_size(self) -> int:
        """Number of ranks in this rank's tensor-parallel group, which all read the same samples."""
        return self.tensor_parallel_sizes[self.cluster_index] if self.tensor_parallel_sizes else 1

    @property
    def is_first(self) -> bool:
        """Whether this is rank 0 of its cluster, which writes the cluster's logs and shared files."""
        return self.rank == 0

    @property
    def replicas(self) -> tuple[int, ...]:
        """The data-parallel size of each cluster."""
        groups = self.tensor_parallel_sizes or (1,) * len(self.sizes)
        return tuple(size // (self.stages * group) for size, group in zip(self.sizes, groups, strict=True))

    @property
    def replica(self) -> int:
        """The data-parallel rank within the cluster."""
        return self.rank // self.tensor_parallel_size % self.replicas[self.cluster_index]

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
