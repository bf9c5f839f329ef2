"""Where a rank is in the fleet, and which of its cluster's sequences are its own."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class RankInfo:
    """The place of one rank."""

    cluster: str
    index: int
    """Number of the cluster, in topology order."""
    rank: int
    """Number of the rank in its cluster."""
    sizes: tuple[int, ...]
    """Ranks of each cluster."""
    stages: int = 1
    """Stages of the pipeline in this cluster, which all others have too unless they are a chain; 1 for none."""

    @property
    def is_first(self) -> bool:
        """Whether this rank writes what its cluster writes once."""
        return self.rank == 0

    @property
    def replicas(self) -> tuple[int, ...]:
        """How many copies of the model each cluster has: its ranks, or a pipeline's width."""
        return tuple(size // self.stages for size in self.sizes)

    @property
    def replica(self) -> int:
        """Which of the cluster's copies of the model this rank is part of: those that read data of their own."""
        return self.rank % self.replicas[self.index]

    def shares(self, count: int, accumulation: int) -> list[tuple[int, int]]:
        """First and end of each of this rank's micro-batches among the cluster's sequences of a step.

        All ranks have as many, some of them empty if need be. Of a pipeline, all stages read the same.

        Args:
            count: sequences of the cluster in the step.
            accumulation: micro-batches of a rank.
        """
        replicas = self.replicas[self.index]
        cells = accumulation * replicas
        mine = [micro * replicas + self.replica for micro in range(accumulation)]
        return [(count * cell // cells, count * (cell + 1) // cells) for cell in mine]

    def largest_share(self, count: int, accumulation: int) -> int:
        """Sequences in the largest micro-batch of the cluster, at least 1."""
        return max(1, -(-count // (accumulation * self.replicas[self.index])))
